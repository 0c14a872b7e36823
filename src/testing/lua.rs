//! Runs the crate's scripts in the Lua 5.1 that Redis embeds.
//!
//! The scripts keep no state in Lua, so all nodes on a thread share one interpreter. Values are
//! converted as Redis converts them (redis.io, "Lua API reference").

use mlua::{Function, Lua, Variadic};
use redis::Value;

use super::{
    resp::{Response, bulk, count},
    store::Outcome,
};
use crate::node::codec::Script;

/// Prepares an interpreter, and returns the function that runs one script in it.
const SANDBOX: &str = r#"
local command
redis = {
  pcall = function(...) return command(...) end,
  call = function(...)
    local reply = command(...)
    if type(reply) == 'table' and reply.err then error(reply.err, 0) end
    return reply
  end,
}
KEYS, ARGV = {}, {}
local function forbid(_, name) error('a script may not use the global variable ' .. name, 2) end
setmetatable(_G, { __index = forbid, __newindex = forbid })
return function(script, ...)
  command, KEYS, ARGV = ...
  return script()
end
"#;

thread_local! {
    static INTERPRETER: mlua::Result<Interpreter> = Interpreter::new();
}

/// A message that a script has published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) channel: String,
    pub(crate) payload: String,
}

/// Runs a script on a server whose clock reads `micros`. `call` is what follows the hash in
/// `EVALSHA`, and `denied` is a command that scripts may not call. `subscribers` returns how many
/// clients listen on a channel, and `access` runs a command on the keys.
pub(crate) fn run(
    script: Script,
    call: &[&str],
    micros: u64,
    denied: Option<&str>,
    subscribers: impl Fn(&str) -> usize,
    mut access: impl FnMut(&[&str]) -> Outcome,
) -> (Response, Vec<Message>) {
    let mut messages = Vec::new();
    let mut command = |words: &[&str]| match *words {
        [name, ..] if Some(name) == denied => {
            Err("ERR This Redis command is not allowed from script")
        }
        ["TIME"] => Ok(time(micros)),
        ["PUBSUB", "NUMSUB", channel] => Ok(Value::Array(vec![
            bulk(channel),
            count(subscribers(channel)),
        ])),
        ["PUBLISH", channel, payload] => {
            messages.push(Message {
                channel: channel.to_owned(),
                payload: payload.to_owned(),
            });
            Ok(count(subscribers(channel)))
        }
        _ => access(words),
    };
    let reply = INTERPRETER.with(|lua| {
        lua.as_ref()
            .map_err(Clone::clone)?
            .run(script, call, &mut command)
    });
    let message = |error| match error {
        mlua::Error::RuntimeError(message) => message,
        error => format!("ERR {error}"),
    };
    (reply.map_err(message), messages)
}

/// The reply to `TIME`.
pub(super) fn time(micros: u64) -> Value {
    Value::Array(vec![bulk(micros / 1_000_000), bulk(micros % 1_000_000)])
}

struct Interpreter {
    lua: Lua,
    sandbox: Function,
    /// In the order of [`Script::ALL`].
    scripts: Vec<Function>,
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new();
        let sandbox = lua.load(SANDBOX).eval()?;
        let compile = |script: Script| lua.load(script.code()).set_name("script").into_function();
        let scripts = Script::ALL
            .into_iter()
            .map(compile)
            .collect::<mlua::Result<_>>()?;
        Ok(Self {
            lua,
            sandbox,
            scripts,
        })
    }

    fn run(
        &self,
        script: Script,
        call: &[&str],
        command: &mut dyn FnMut(&[&str]) -> Outcome,
    ) -> mlua::Result<Value> {
        let split = call
            .split_first()
            .and_then(|(keys, rest)| rest.split_at_checked(keys.parse().ok()?));
        let (keys, args) = split.ok_or_else(|| mlua::Error::runtime("ERR bad number of keys"))?;
        let list = |words: &[&str]| self.lua.create_sequence_from(words.iter().copied());
        let (script, keys, args) = (&self.scripts[script as usize], list(keys)?, list(args)?);
        self.lua.scope(|scope| {
            let command = scope.create_function_mut(|lua, words: Variadic<mlua::Value>| {
                let words = words.iter().map(word).collect::<Result<Vec<_>, _>>()?;
                match command(&words.iter().map(String::as_str).collect::<Vec<_>>()) {
                    Ok(reply) => to_lua(lua, reply),
                    Err(message) => lua
                        .create_table_from([("err", message)])
                        .map(mlua::Value::Table),
                }
            })?;
            self.sandbox
                .call((script, command, keys, args))
                .map(from_lua)
        })
    }
}

/// An argument of `redis.call`. Numbers are formatted here, because Lua would round a counter to 14
/// digits.
fn word(value: &mlua::Value) -> mlua::Result<String> {
    match value {
        mlua::Value::String(text) => Ok(text.to_string_lossy()),
        mlua::Value::Integer(number) => Ok(number.to_string()),
        mlua::Value::Number(number) => Ok(number.to_string()),
        _ => Err(mlua::Error::runtime(
            "command arguments must be strings or numbers",
        )),
    }
}

/// A command's reply, as a script sees it.
fn to_lua(lua: &Lua, reply: Value) -> mlua::Result<mlua::Value> {
    Ok(match reply {
        Value::Int(number) => mlua::Value::Number(number as f64),
        Value::BulkString(bytes) => mlua::Value::String(lua.create_string(bytes)?),
        Value::Okay => mlua::Value::Table(lua.create_table_from([("ok", "OK")])?),
        Value::Array(values) => {
            let values: Result<Vec<_>, _> = values.into_iter().map(|it| to_lua(lua, it)).collect();
            mlua::Value::Table(lua.create_sequence_from(values?)?)
        }
        _ => mlua::Value::Boolean(false),
    })
}

/// A script's result, as a client sees it. Numbers are truncated, and a list ends at its first
/// `nil`.
fn from_lua(value: mlua::Value) -> Value {
    match value {
        mlua::Value::Boolean(true) => Value::Int(1),
        mlua::Value::Integer(number) => Value::Int(number as _),
        mlua::Value::Number(number) => Value::Int(number as i64),
        mlua::Value::String(text) => Value::BulkString(text.as_bytes().to_vec()),
        mlua::Value::Table(list) => Value::Array(
            list.sequence_values()
                .map_while(Result::ok)
                .map(from_lua)
                .collect(),
        ),
        _ => Value::Nil,
    }
}
