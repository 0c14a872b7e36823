//! The number by which a call recognizes its own reply (S11).
//!
//! RESP matches replies to commands only by their order. If a server or a proxy adds, drops or
//! repeats one reply, every later call gets its neighbour's, and could take another request's vote
//! for its own. So each script gets a number as its first argument, and begins its reply with it.

use redis::{ErrorKind, RedisResult, Value};

use crate::runtime::Rng;

/// Identifies one `EVALSHA`. A call that is sent again gets a new number.
///
/// It is kept as the eight digits in base 64 that go on the wire, so neither side converts it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CallNumber(pub(super) [u8; 8]);

impl CallNumber {
    /// A random number. Counting would not tell apart the clients that share a supplied connection
    /// or a proxy.
    pub(in crate::node) fn draw() -> Self {
        // The six low bits of a uuid's last eight bytes are all random.
        let (_, low_half) = Rng.uuid().as_u64_pair();
        Self(low_half.to_be_bytes().map(|byte| b'0' + byte % 64))
    }

    /// Returns the rest of `reply` if it begins with this number, and fails otherwise.
    pub(crate) fn accept(self, reply: Value) -> RedisResult<Value> {
        if let Value::Array(mut values) = reply
            && matches!(values.first(), Some(Value::BulkString(echo)) if *echo == self.0)
        {
            values.remove(0);
            return Ok(Value::Array(values));
        }
        Err((ErrorKind::UnexpectedReturnType, "not this call's reply").into())
    }
}
