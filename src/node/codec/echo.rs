//! The number by which a call recognizes its own reply (S11).
//!
//! RESP matches replies to commands only by their order. If a server or a proxy adds, drops or
//! repeats one reply, every later call gets its neighbour's, and could take another request's vote
//! for its own. So each script gets a number as its first argument, and begins its reply with it.

use redis::{ErrorKind, RedisResult, Value};

use super::value::{digits, text};
use crate::runtime::Rng;

/// Identifies one `EVALSHA`. A call that is sent again gets a new number.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CallNumber(pub(super) u64);

impl CallNumber {
    /// A random number. Counting would not tell apart the clients that share a supplied connection
    /// or a proxy.
    pub(in crate::node) fn draw() -> Self {
        // The last six bytes of a uuid are all random.
        let (_, low_half) = Rng.uuid().as_u64_pair();
        Self(low_half & 0xffff_ffff_ffff)
    }

    /// Returns the rest of `reply` if it begins with this number, and fails otherwise.
    pub(crate) fn accept(self, reply: Value) -> RedisResult<Value> {
        if let Value::Array(mut values) = reply
            && values.first().and_then(text).and_then(digits) == Some(self.0)
        {
            values.remove(0);
            return Ok(Value::Array(values));
        }
        Err((ErrorKind::UnexpectedReturnType, "not this call's reply").into())
    }
}
