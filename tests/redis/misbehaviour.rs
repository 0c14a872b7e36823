//! The ways in which a server can be hostile or sick, for [`fake`](crate::fake).
//!
//! None of them gives a vote: an answer in the very form of a vote, with a number in every range, is one,
//! whoever sends it. What looks like one here has something wrong with it.

use std::sync::Arc;

use crate::fake::{Act, Call, Manner};

/// Every error that a server has reason to give, and some that none has.
const ERRORS: [&str; 22] = [
    "OOM command not allowed when used memory > 'maxmemory'.",
    "READONLY You can't write against a read only replica.",
    "LOADING Redis is loading the dataset in memory",
    "NOAUTH Authentication required.",
    "WRONGPASS invalid username-password pair",
    "NOPERM this user has no permissions to run the 'evalsha' command",
    "NOPERM No permissions to access a key",
    "NOSCRIPT No matching script. Please use EVAL.",
    "MOVED 3999 127.0.0.1:6381",
    "ASK 3999 127.0.0.1:6381",
    "CROSSSLOT Keys in request don't hash to the same slot",
    "CLUSTERDOWN The cluster is down",
    "TRYAGAIN Multiple keys request during rehashing of slot",
    "MASTERDOWN Link with MASTER is down",
    "NOREPLICAS Not enough good replicas to write.",
    "BUSY Redis is busy running a script.",
    "MISCONF Redis is configured to save RDB snapshots",
    "WRONGTYPE Operation against a key holding the wrong kind of value",
    "EXECABORT Transaction discarded because of previous errors.",
    "UNKILLABLE Sorry the script already executed write commands",
    "ERR unknown command",
    "",
];

/// Replies that no command of ours has.
const REPLIES: [&[u8]; 44] = [
    b"\x00\xff\x13\x37 garbage \xfe\r\n",
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n",
    b"\r\n\r\n\r\n",
    b"+OK\r\n",
    b"+\r\n",
    b"$-1\r\n",
    b"$0\r\n\r\n",
    b"$3\r\n\xff\xfe\xfd\r\n",
    b"$-7\r\n",
    b"$99999999999999999999\r\n",
    b"$9223372036854775807\r\nx",
    b"$10\r\nhalf",
    b"*-1\r\n",
    b"*0\r\n",
    b"*-7\r\n",
    b"*2\r\n:1\r\n",
    b"*99999999999999999999\r\n",
    b"*9223372036854775807\r\n:1\r\n",
    b":1\r\n",
    b":-1\r\n",
    b":9223372036854775807\r\n",
    b":-9223372036854775808\r\n",
    b":99999999999999999999999\r\n",
    b":one\r\n",
    b":\r\n",
    b"_\r\n",
    b"#t\r\n",
    b",1.5\r\n",
    b",nan\r\n",
    b",inf\r\n",
    b"(3492890328409238509324850943850943825024385\r\n",
    b"=9\r\ntxt:hello\r\n",
    b"!21\r\nSYNTAX invalid syntax\r\n",
    b"%1\r\n+a\r\n:1\r\n",
    b"%9223372036854775807\r\n",
    b"~1\r\n:1\r\n",
    b"|1\r\n+ttl\r\n:3600\r\n",
    b">0\r\n",
    b">-1\r\n",
    b">1\r\n:1\r\n",
    b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nr\r\n",
    b">3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:1\r\n",
    b">3\r\n$11\r\nunsubscribe\r\n$-1\r\n:0\r\n",
    b"+OK\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n",
];

/// All of them, each with a name.
pub(crate) fn all() -> Vec<(String, Manner)> {
    let mut all: Vec<(String, Manner)> = Vec::new();
    for error in ERRORS {
        all.push((format!("-{error}"), says(format!("-{error}\r\n").into_bytes())));
    }
    for reply in REPLIES {
        all.push((String::from_utf8_lossy(reply).into_owned(), says(reply.to_vec())));
    }
    all.extend(slow_or_broken());
    all
}

/// Half a vote, or none, and then nothing; and an end in the middle of everything.
fn slow_or_broken() -> Vec<(String, Manner)> {
    let half = |call: &Call| {
        let vote = vote(call);
        vote[..vote.len() / 2].to_vec()
    };
    let named = |name: &str, manner: Manner| (name.to_owned(), manner);
    vec![
        named("hangs", requests(|_| vec![Act::Hang])),
        named("closes", requests(|_| vec![Act::Close])),
        named(
            "half a vote, then nothing",
            requests(move |call| vec![Act::Send(half(call)), Act::Hang]),
        ),
        named(
            "half a vote, then the end",
            requests(move |call| vec![Act::Send(half(call)), Act::Close]),
        ),
        named("one byte a second", requests(|call| vec![Act::Drip(vote(call))])),
        named(
            "hangs at every second connection, half-way through the handshake",
            Arc::new(|call| {
                let relapsed = call.connection > 0 && call.words[0] == "TIME";
                (relapsed || call.is_request()).then(|| vec![Act::Hang])
            }),
        ),
        named(
            "an error without an end in sight",
            says(format!("-ERR {}\r\n", "x".repeat(1 << 16)).into_bytes()),
        ),
        named("brackets without end", says(b"*1\r\n".repeat(1000))),
        named(
            "knows no script ever",
            Arc::new(|call| {
                call.is_request()
                    .then(|| vec![Act::Send(b"-NOSCRIPT No matching script.\r\n".to_vec())])
            }),
        ),
    ]
}

/// Answers each request with the same bytes.
fn says(bytes: Vec<u8>) -> Manner {
    requests(move |_| vec![Act::Send(bytes.clone())])
}

/// Spoils the requests and shakes hands as it should.
pub(crate) fn requests(answer: impl Fn(&Call) -> Vec<Act> + Send + Sync + 'static) -> Manner {
    Arc::new(move |call| call.is_request().then(|| answer(call)))
}

/// What would be a vote.
fn vote(call: &Call) -> Vec<u8> {
    call.envelope("*4\r\n+voted\r\n:5\r\n:9000\r\n:0\r\n")
}
