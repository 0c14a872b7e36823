//! The tests that need the inside of the crate. `tests/README.md` says what each family proves.

mod connections;
mod fidelity;
mod model;
mod scripts;
mod simulation;

use redis::Value;

use crate::{
    node::codec::{self, Invocation},
    testing::{
        lua::{self, Message},
        store::Store,
    },
};

/// The value of a lock key while readers hold its votes.
const SHARED: &str = "redlock-fifo:shared";

/// Runs a script on the keys of a server whose clock reads `micros`, without a network.
fn invoke(
    invocation: &Invocation,
    store: &mut Store,
    micros: u64,
    subscribers: impl Fn(&str) -> usize,
) -> (Value, Vec<Message>) {
    let call = invocation.encode("", None);
    let words = codec::words(&call).into_iter().skip(2).map(str::from_utf8);
    let words: Vec<&str> = words.collect::<Result<_, _>>().expect("text");
    let access = |words: &[&str]| store.command((micros / 1000) as i64, words);
    let (reply, messages) = lua::run(invocation.script, &words, micros, subscribers, access);
    (reply.expect("no script fails"), messages)
}
