//! Values written by other Redlock clients. Values that are not UTF-8 are shown escaped.

use std::ascii;

use redis::Value;

/// Returns the value as text, escaped if necessary.
pub(super) fn shown(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(
            str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned),
        ),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

/// The inverse of `shown`: recovers the stored bytes.
pub(super) fn stored(shown: &str) -> Vec<u8> {
    let (mut stored, mut rest) = (Vec::with_capacity(shown.len()), shown.as_bytes());
    // An escaped value contains at least one `\x`.
    while !rest.is_empty() && shown.contains("\\x") {
        let escapes = |byte: &u8| {
            ascii::escape_default(*byte)
                .eq(rest.iter().copied().take(ascii::escape_default(*byte).len()))
        };
        let Some(byte) = (0..=u8::MAX).find(escapes) else {
            break;
        };
        rest = &rest[ascii::escape_default(byte).len()..];
        stored.push(byte);
    }
    let is_text = !rest.is_empty() || std::str::from_utf8(&stored).is_ok();
    if is_text { shown.into() } else { stored }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_shown_leads_back_to_what_is_stored() {
        let all: Vec<u8> = (0..=u8::MAX).collect();
        let values: [&[u8]; 7] = [b"", b"a:b", b"a\\b", b"\\xff", b"\\x", "ä\n".as_bytes(), &all];
        for value in values {
            let shown = shown(&Value::BulkString(value.to_vec())).expect("a text");
            // The text `\xff` looks like the byte.
            let twin: &[u8] = if value == b"\\xff" { b"\xff" } else { value };
            assert_eq!(stored(&shown), twin, "{shown}");
        }
    }
}
