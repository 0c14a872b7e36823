//! The server's side of RESP, the Redis protocol.

use redis::Value;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// A command's result, or the message of its error reply.
pub(crate) type Response = Result<Value, String>;

const LINE_END: &[u8] = b"\r\n";

/// Reads the words of the next command; `None` at the end of the stream.
pub(super) async fn read_command(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<Vec<String>> {
    let word_count = read_length(stream).await?;

    let mut words = Vec::new();
    for _ in 0..word_count {
        let length = read_length(stream).await?;
        let mut word = vec![0; length + LINE_END.len()];
        stream.read_exact(&mut word).await.ok()?;

        word.truncate(length);
        words.push(String::from_utf8(word).ok()?);
    }
    Some(words)
}

/// Reads a line such as `*3` or `$5`.
async fn read_length(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<usize> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;

    let digits = line.get(1..)?.trim_end();
    digits.parse().ok()
}

/// The bytes that a server sends for `reply`.
pub(crate) fn encode(reply: &Response) -> Vec<u8> {
    let mut bytes = Vec::new();
    match reply {
        Ok(value) => write_value(&mut bytes, value),
        Err(message) => write_line(&mut bytes, b'-', message.replace('\n', " ")),
    }
    bytes
}

/// Appends `value`. The types that no memory node sends are written as nil.
fn write_value(bytes: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Okay => write_line(bytes, b'+', "OK"),
        Value::SimpleString(text) => write_line(bytes, b'+', text),
        Value::Int(number) => write_line(bytes, b':', number),
        Value::BulkString(text) => {
            write_line(bytes, b'$', text.len());
            bytes.extend_from_slice(text);
            bytes.extend_from_slice(LINE_END);
        }
        Value::Array(values) => {
            write_line(bytes, b'*', values.len());
            for value in values {
                write_value(bytes, value);
            }
        }
        Value::Push { kind, data } => {
            // The kind is the push's first element.
            write_line(bytes, b'>', data.len() + 1);
            write_value(bytes, &bulk(kind));
            for value in data {
                write_value(bytes, value);
            }
        }
        _ => write_line(bytes, b'$', -1),
    }
}

fn write_line(bytes: &mut Vec<u8>, kind: u8, text: impl ToString) {
    bytes.push(kind);
    bytes.extend_from_slice(text.to_string().as_bytes());
    bytes.extend_from_slice(LINE_END);
}

pub(crate) fn bulk(text: impl ToString) -> Value {
    Value::BulkString(text.to_string().into_bytes())
}

pub(super) fn count(count: usize) -> Value {
    Value::Int(count as i64)
}
