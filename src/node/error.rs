//! What a failed command means.
//!
//! Only the code of a server's error is kept. Old servers and proxies echo the arguments of a
//! refused command, which may include passwords.
//!
//! Redis gives some failures no code of their own, and redis-rs flattens some I/O errors to text.
//! This is the only module that reads such texts, and it turns each into a typed [`Cause`].

use std::error::Error;

use redis::{ErrorKind, RedisError, RedisResult, Value};

use crate::error::{Cause, Down, Role, WrongServer};

/// The longest error code that is passed on.
const MAX_CODE: usize = 32;

/// Classifies a failed call.
pub(super) fn failure(error: &RedisError) -> Cause {
    // A full server has no error code of its own, so only its text shows the cause.
    if is_full(error) {
        return Down::TooManyClients.into();
    }
    if let Some(code) = error.code() {
        return refusal(code, error.detail().unwrap_or_default());
    }

    // Without a code, the error comes from redis-rs instead of the server.
    match error.kind() {
        ErrorKind::AuthenticationFailed => WrongServer::NeedsAuthentication.into(),
        // The connection closed in the middle of a reply. redis-rs reports that as a malformed
        // reply.
        ErrorKind::Parse if error.to_string().contains("end of input") => Cause::Broken,
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType => Cause::Garbled,
        _ => io_failure(error),
    }
}

/// Classifies a failure in which no reply has arrived.
fn io_failure(error: &RedisError) -> Cause {
    if error.is_timeout() {
        return Cause::TimedOut;
    }
    if error.kind() == ErrorKind::Io {
        return Cause::Broken;
    }
    Down::Io(error.category().to_owned()).into()
}

/// Classifies a command that failed inside a script.
pub(super) fn in_script(message: &str) -> Cause {
    let message = without_location(message).unwrap_or(message);
    let code = message.split(' ').next().unwrap_or_default();
    match refusal(code, "") {
        Cause::Refused { code, .. } => Cause::Refused {
            code,
            is_echoed: true,
        },
        other => other,
    }
}

/// The rest of a `message` that begins with a source location. Redis 6 words some messages that
/// way: `@user_script: 12: -OOM command not allowed …`.
fn without_location(message: &str) -> Option<&str> {
    let (_line, rest) = message.strip_prefix("@user_script: ")?.split_once(": ")?;
    Some(rest.trim_start_matches('-'))
}

/// Why a connection could not be opened.
pub(super) fn no_connection(error: &RedisError) -> Cause {
    if error.is_connection_refusal() {
        return Cause::ConnectionRefused;
    }

    // redis-rs reports its own refused `SELECT` as `ERR`, so only the text shows the cause.
    let detail = error.detail().unwrap_or_default();
    if forbids_command(detail) && detail.contains("'select'") {
        return lacking("select");
    }
    if forbids_database(error) {
        return WrongServer::ForbiddenDatabase.into();
    }

    // The operating system's text is about an address and never contains the login, so it is safe
    // to show. A connection that the server has closed gets a more helpful message below.
    if error.is_io_error() && !is_closed(error) && !wants_certificate(error) {
        return Down::Io(error.to_string()).into();
    }

    in_handshake(error)
}

/// Classifies a failure of `command` in a handshake. Servers and proxies word "unknown command" in
/// many ways, but always use the code `ERR`. Transient failures have their own codes.
pub(super) fn missing(error: &RedisError, command: &str) -> Cause {
    match error.code() {
        Some("NOPERM") => lacking(command),
        Some("ERR") if !is_full(error) => unknown(command),
        _ => in_handshake(error),
    }
}

/// The reply to a `command` that a node must support.
pub(super) fn required(reply: RedisResult<Value>, command: &str) -> Result<Value, Cause> {
    reply.map_err(|error| missing(&error, command))
}

/// Like [`failure`], but a garbled reply in a handshake means that the server is not Redis.
pub(super) fn in_handshake(error: &RedisError) -> Cause {
    if wants_certificate(error) {
        return Down::NoClientCertificate.into();
    }

    match failure(error) {
        Cause::Garbled => not_redis(),
        Cause::Broken => Down::Closed.into(),
        other => other,
    }
}

/// The error for a server that lacks `command`.
pub(super) fn unknown(command: &str) -> Cause {
    if command == "sentinel|myid" {
        return unsupported("the sentinel is too old (sentinels need version 6.2 or later)");
    }
    if command.starts_with("sentinel|") {
        return unsupported(
            "the server is not a sentinel (check the port, usually 26379; if you have no \
             sentinels, use a redis:// URL)",
        );
    }

    match command {
        "cluster|slots" => unsupported("the server is not part of a cluster (use a redis:// URL)"),
        "script|load" | "evalsha" => unsupported("the server does not support Lua scripts"),
        _ => unsupported(format!(
            "the server, or a proxy in front of it, does not support `{command}`"
        )),
    }
}

/// Whether the server refuses `AUTH` only because it has no password.
pub(super) fn has_no_password(error: &RedisError) -> bool {
    error
        .detail()
        .is_some_and(|detail| detail.contains("without any password configured"))
}

/// The error for a failed `AUTH`. Some proxies report a wrong password as a plain `ERR`.
pub(super) fn in_login(error: RedisError) -> RedisError {
    if error.code() == Some("ERR") && !is_full(&error) {
        return (ErrorKind::AuthenticationFailed, "the password was refused").into();
    }
    error
}

/// Whether the user is denied the command itself, rather than a key or channel.
pub(super) fn is_forbidden(error: &RedisError) -> bool {
    error.code() == Some("NOPERM") && error.detail().is_some_and(forbids_command)
}

/// Whether the user is denied the database, as is possible from Valkey 9.1 on.
pub(super) fn forbids_database(error: &RedisError) -> bool {
    error
        .detail()
        .is_some_and(|detail| detail.contains("permissions to access database"))
}

/// Whether the server refuses a script because its keys are on several shards. Proxies put this
/// code after `ERR`.
pub(super) fn spans_shards(error: &RedisError) -> bool {
    error.to_string().to_ascii_uppercase().contains("CROSSSLOT")
}

/// Whether the server refuses `HELLO` or `SUBSCRIBE` for good, so that the client must do without
/// pushes, and poll. A timeout, a broken connection and an error such as `BUSY` may pass, and must
/// not leave the client polling for a whole session.
pub(super) fn refuses_pushes(error: &RedisError) -> bool {
    if error.kind() == ErrorKind::RESP3NotSupported {
        return true;
    }

    // A refused `SELECT` says nothing about pushes, but redis-rs reports it as `ERR` too. That
    // error, however, lacks the server's reply as its source.
    let is_from_server = error.source().is_some();
    // A proxy may reply to `HELLO` with `NOAUTH` even if the password is right.
    let is_refusal = matches!(error.code(), Some("ERR" | "NOPERM" | "NOPROTO" | "NOAUTH"));

    is_from_server && is_refusal && !is_full(error)
}

/// The error for a user without permission to run the command `right`.
pub(super) fn lacking(right: &str) -> Cause {
    WrongServer::MissingRights(right.to_owned()).into()
}

/// The error for a server that cannot be a node.
pub(super) fn unsupported(reason: impl Into<String>) -> Cause {
    WrongServer::Unsupported(reason.into()).into()
}

pub(super) fn not_redis() -> Cause {
    unsupported("this is not a Redis server")
}

/// Adds the role and the address of the server that failed to `cause`. A [`WrongServer`] keeps its
/// type, so that requests still fail on it at once. Any other cause becomes an outage, which
/// requests wait through.
pub(super) fn at(role: Role, server: &str, cause: Cause) -> Cause {
    let server = server.to_owned();

    if let Cause::WrongServer(problem) = cause {
        let problem = Box::new(problem);
        return Cause::from(WrongServer::At {
            role,
            server,
            problem,
        });
    }

    let cause = Box::new(cause);
    Cause::from(Down::At {
        role,
        server,
        cause,
    })
}

/// Classifies a server's error reply, which consists of a `code` and its `detail`.
fn refusal(code: &str, detail: &str) -> Cause {
    match code {
        "NOAUTH" | "WRONGPASS" => WrongServer::NeedsAuthentication.into(),
        // Callers load a missing script and retry before they come here. If the script is still
        // missing, the two commands must have reached different servers.
        "NOSCRIPT" => WrongServer::SeveralServers.into(),
        "ERR" if detail.starts_with("DB index is out of range") => {
            unsupported("the server has no such database")
        }
        "ERR" if detail.starts_with("SELECT is not allowed in cluster mode") => {
            unsupported("a cluster has only database 0 (remove the number from the URL)")
        }
        // The server's text is not passed on, so name the command that every call for a lock uses.
        "NOPERM" if forbids_command(detail) => lacking("evalsha"),
        "WRONGTYPE" => Cause::NotALock,
        _ => Cause::Refused {
            code: sanitized(code).to_owned(),
            is_echoed: false,
        },
    }
}

/// Whether the server has reached its limit of clients.
fn is_full(error: &RedisError) -> bool {
    error.to_string().contains("max number of clients")
}

/// Whether the server has sent the TLS alert for a missing client certificate. TLS 1.2 has only a
/// general alert for that.
fn wants_certificate(error: &RedisError) -> bool {
    let text = error.to_string();
    text.contains("CertificateRequired") || text.contains("HandshakeFailure")
}

/// Whether the server accepted the connection, and then closed it.
fn is_closed(error: &RedisError) -> bool {
    let text = error.to_string().to_ascii_lowercase();
    let phrases = ["broken pipe", "reset by peer", "unexpected end"];
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn forbids_command(detail: &str) -> bool {
    detail.contains("permissions to run")
}

/// Returns `code` if it looks like an error code, and else `ERR`. The first word of a reply could
/// be anything, even an echoed password.
fn sanitized(code: &str) -> &str {
    let is_allowed = |byte: u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
    let is_code = (1..=MAX_CODE).contains(&code.len()) && code.bytes().all(is_allowed);
    if is_code { code } else { "ERR" }
}

#[cfg(test)]
mod tests {
    use std::io;

    use redis::parse_redis_value;

    use super::*;

    fn refused(line: &str) -> RedisError {
        let reply = parse_redis_value(format!("-{line}\r\n").as_bytes()).expect("an error reply");
        reply
            .extract_error()
            .map(|_: Value| ())
            .expect_err("an error")
    }

    #[test]
    fn a_refusal_is_known_by_its_code() {
        let wrong = Cause::WrongServer;
        let code = |code: &str| Cause::Refused {
            code: code.to_owned(),
            is_echoed: false,
        };
        let cases = [
            ("OOM command not allowed", code("OOM")),
            ("BUSY a script runs", code("BUSY")),
            ("WRONGTYPE Operation against", Cause::NotALock),
            (
                "NOAUTH Authentication required.",
                wrong(WrongServer::NeedsAuthentication),
            ),
            (
                "WRONGPASS invalid pair",
                wrong(WrongServer::NeedsAuthentication),
            ),
            ("READONLY You can't write", code("READONLY")),
            (
                "ERR DB index is out of range",
                unsupported("the server has no such database"),
            ),
            (
                "NOPERM this user has no permissions to run the 'evalsha' command",
                lacking("evalsha"),
            ),
            ("NOPERM No permissions to access a key", code("NOPERM")),
            ("MOVED 1 a:1", code("MOVED")),
        ];
        for (line, expected) in cases {
            assert_eq!(failure(&refused(line)), expected, "{line}");
        }
    }

    #[test]
    fn only_a_lasting_refusal_rules_out_pushes() {
        for line in [
            "ERR unknown command",
            "NOPERM no access",
            "NOPROTO unsupported",
            "NOAUTH no",
        ] {
            assert!(refuses_pushes(&refused(line)), "{line}");
        }
        for line in [
            "BUSY a script runs",
            "LOADING the dataset",
            "WRONGPASS invalid pair",
        ] {
            assert!(!refuses_pushes(&refused(line)), "{line}");
        }
    }

    #[test]
    fn errors_omit_text_that_the_server_echoes() {
        let long = format!("{} x", "A".repeat(33));
        for line in [
            "hunter2",
            "hunter2 x",
            "ERR unknown command 'AUTH' 'hunter2'",
            "é x",
            &long,
        ] {
            let error = failure(&refused(line));
            assert_eq!(
                error,
                Cause::Refused {
                    code: "ERR".to_owned(),
                    is_echoed: false
                },
                "{line}"
            );
        }
    }

    #[test]
    fn an_unreachable_address_reports_the_os_error() {
        let error = RedisError::from(io::Error::from(io::ErrorKind::ConnectionRefused));
        assert_eq!(failure(&error), Cause::Broken);
        assert_eq!(no_connection(&error), Cause::ConnectionRefused);
    }
}
