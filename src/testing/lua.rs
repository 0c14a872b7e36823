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
-- Some compatible servers have Lua 5.4, where these two do not convert strings to numbers.
for _, name in ipairs({ 'max', 'min' }) do
  local original = math[name]
  math[name] = function(a, b, ...)
    assert(type(a) == 'number' and type(b) == 'number', 'math.max and math.min need numbers')
    return original(a, b, ...)
  end
end
KEYS, ARGV = {}, {}
local function forbid(_, name) error('a script may not use the global variable ' .. name, 2) end
setmetatable(_G, { __index = forbid, __newindex = forbid })
return function(script, incarnation, ...)
  command, KEYS, ARGV = ...
  return script(incarnation)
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

/// A script that a client has loaded, and the value that it has given to `INCARNATION`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loaded {
    pub(crate) script: Script,
    pub(crate) incarnation: u64,
}

impl Loaded {
    /// Recognizes the `source` of one of the crate's scripts.
    pub(super) fn parse(source: &str) -> Option<Self> {
        let rest = source.strip_prefix("local INCARNATION = '")?;
        let (incarnation, code) = rest.split_once("'\n")?;
        let script = Script::ALL
            .into_iter()
            .find(|script| script.code() == code)?;
        let incarnation = incarnation.parse().ok()?;
        Some(Self {
            script,
            incarnation,
        })
    }
}

/// Runs a script on a server whose clock reads `micros`. `call` is what follows the hash in
/// `EVALSHA`, and `denied` is a command that scripts may not call. `subscribers` returns how many
/// clients listen on a channel, and `access` runs a command on the keys.
pub(crate) fn run(
    loaded: Loaded,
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
        ["PUBSUB", "NUMSUB", channel] => {
            let listeners = count(subscribers(channel));
            Ok(Value::Array(vec![bulk(channel), listeners]))
        }
        ["PUBLISH", channel, payload] => {
            messages.push(Message {
                channel: channel.to_owned(),
                payload: payload.to_owned(),
            });
            Ok(count(subscribers(channel)))
        }
        _ => access(words),
    };

    let outcome = INTERPRETER.with(|interpreter| match interpreter {
        Ok(interpreter) => interpreter.run(loaded, call, &mut command),
        Err(error) => Err(error.clone()),
    });
    (outcome.map_err(error_reply), messages)
}

/// The message of the error reply for a script that has failed.
fn error_reply(error: mlua::Error) -> String {
    match error {
        // `redis.call` raises the failed command's own reply, which begins with a code.
        mlua::Error::RuntimeError(message) => message,
        error => format!("ERR {error}"),
    }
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
    /// Sets up the sandbox, and compiles all scripts.
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new();
        let sandbox = lua.load(SANDBOX).eval()?;

        let mut scripts = Vec::new();
        for script in Script::ALL {
            // One compiled copy serves all servers, so it takes the incarnation as an argument.
            let source = format!("local INCARNATION = ...\n{}", script.code());
            let chunk = lua.load(source).set_name("script");
            scripts.push(chunk.into_function()?);
        }

        Ok(Self {
            lua,
            sandbox,
            scripts,
        })
    }

    /// Runs a script with the keys and arguments in `call`. `command` runs its Redis commands.
    fn run(
        &self,
        loaded: Loaded,
        call: &[&str],
        command: &mut dyn FnMut(&[&str]) -> Outcome,
    ) -> mlua::Result<Value> {
        let Some((keys, args)) = split_call(call) else {
            return Err(mlua::Error::runtime("ERR bad number of keys"));
        };
        let keys = self.lua.create_sequence_from(keys.iter().copied())?;
        let args = self.lua.create_sequence_from(args.iter().copied())?;
        let script = &self.scripts[loaded.script as usize];
        let incarnation = loaded.incarnation.to_string();

        // `command` borrows a server, so Lua may use it only within a scope.
        self.lua.scope(|scope| {
            let pcall = scope.create_function_mut(|lua, words| pcall(lua, words, command))?;
            let result = self
                .sandbox
                .call((script, incarnation, pcall, keys, args))?;
            Ok(from_lua(result))
        })
    }
}

/// Splits the words after the hash in `EVALSHA` into the keys and the arguments.
fn split_call<'a>(call: &'a [&'a str]) -> Option<(&'a [&'a str], &'a [&'a str])> {
    let (key_count, rest) = call.split_first()?;
    let key_count = key_count.parse().ok()?;
    rest.split_at_checked(key_count)
}

/// `redis.pcall`: runs a command, and returns an error reply as a table with the field `err`.
fn pcall(
    lua: &Lua,
    arguments: Variadic<mlua::Value>,
    command: &mut dyn FnMut(&[&str]) -> Outcome,
) -> mlua::Result<mlua::Value> {
    let words: Vec<String> = arguments.iter().map(word).collect::<Result<_, _>>()?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    match command(&words) {
        Ok(reply) => to_lua(lua, reply),
        Err(message) => {
            let table = lua.create_table_from([("err", message)])?;
            Ok(mlua::Value::Table(table))
        }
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
    let value = match reply {
        Value::Int(number) => mlua::Value::Number(number as f64),
        Value::BulkString(bytes) => mlua::Value::String(lua.create_string(bytes)?),
        Value::Okay => mlua::Value::Table(lua.create_table_from([("ok", "OK")])?),
        Value::Array(replies) => {
            let mut values = Vec::with_capacity(replies.len());
            for reply in replies {
                values.push(to_lua(lua, reply)?);
            }
            mlua::Value::Table(lua.create_sequence_from(values)?)
        }
        // Redis turns a nil reply into `false`.
        _ => mlua::Value::Boolean(false),
    };
    Ok(value)
}

/// A script's result, as a client sees it. Numbers are truncated, and a list ends at its first
/// `nil`.
fn from_lua(value: mlua::Value) -> Value {
    match value {
        mlua::Value::Boolean(true) => Value::Int(1),
        mlua::Value::Integer(number) => Value::Int(number as _),
        mlua::Value::Number(number) => Value::Int(number as i64),
        mlua::Value::String(text) => Value::BulkString(text.as_bytes().to_vec()),
        mlua::Value::Table(list) => {
            let values = list.sequence_values().map_while(Result::ok);
            Value::Array(values.map(from_lua).collect())
        }
        _ => Value::Nil,
    }
}
