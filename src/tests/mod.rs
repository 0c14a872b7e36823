//! The tests that need the inside of the crate. `tests/README.md` says what each family proves.

mod connections;
mod fidelity;
mod model;
mod model_of_failovers;
mod scripts;
mod simulation;

use redis::Value;

use crate::{
    node::codec::{self, CallNumber, Invocation, Script},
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
    run(
        invocation.script,
        &words(invocation),
        store,
        micros,
        subscribers,
    )
}

/// The words that follow the hash in `EVALSHA`.
fn words(invocation: &Invocation) -> Vec<String> {
    let call = invocation.encode("", None, CallNumber::default());
    codec::words(&call)
        .into_iter()
        .skip(2)
        .map(|word| String::from_utf8_lossy(word).into())
        .collect()
}

fn run(
    script: Script,
    words: &[String],
    store: &mut Store,
    micros: u64,
    subscribers: impl Fn(&str) -> usize,
) -> (Value, Vec<Message>) {
    let words = Vec::from_iter(words.iter().map(String::as_str));
    let access = |words: &[&str]| store.command((micros / 1000) as i64, words);
    let script = lua::Loaded {
        script,
        incarnation: 0,
    };
    let (reply, messages) = lua::run(script, &words, micros, None, subscribers, access);
    let result = CallNumber::default().accept(reply.expect("no script fails"));
    (result.expect("the call's number"), messages)
}
