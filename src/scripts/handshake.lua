-- Tries each command that the other scripts require, so that a missing permission shows up on
-- connect and not halfway through taking a lock. Uses keys that cannot exist, and leaves nothing
-- behind.
--
-- KEYS    two probe keys, which are in one hash slot only if all keys of the client are
-- ARGV    the call's number, and the client's channel
-- reply   {call, finding}. The finding is the first command that the user may not run, followed by
--         ' unknown' if the server lacks it; or 'verbatim' if the server replicates whole
--         scripts, which then may not read the clock and write; or else 'unheard' if scripts cannot
--         publish to the client, as behind some proxies (R4); or else ''.

local key, set = KEYS[1], KEYS[2]
local call, channel = ARGV[1], ARGV[2]

local TRIALS = {
  { 'GET', key },
  { 'SET', key, '', 'XX', 'PX', 1 },
  { 'PTTL', key },
  { 'PEXPIRE', key, 1 },
  { 'PEXPIREAT', key, 1 },
  { 'DEL', key },
  { 'EXISTS', key },
  { 'ZADD', set, 'XX', 0, '' },
  { 'ZREM', set, '' },
  { 'ZCARD', set },
  { 'ZRANGE', set, 0, 0 },
  { 'ZRANK', set, '' },
  { 'ZRANGEBYSCORE', set, 0, 0, 'LIMIT', 0, 1 },
  { 'ZSCORE', set, '' },
  { 'ZREMRANGEBYSCORE', set, 0, 0 },
  { 'TIME' },
}

-- A denied key proves nothing about the user's own names, and the other states may pass.
local EXCUSES = { 'key', 'OOM', 'READONLY', 'MISCONF', 'NOREPLICAS' }

-- How servers of different versions say that the user may not run a command.
local DENIALS = { "can't run this command", 'no permissions to run' }

local function contains_any(text, phrases)
  for _, phrase in ipairs(phrases) do
    if string.find(text, phrase, 1, true) then return true end
  end
  return false
end

for _, trial in ipairs(TRIALS) do
  local reply = redis.pcall(unpack(trial))
  local refusal = type(reply) == 'table' and reply.err

  -- A denial may name the user, and a name such as 'valkey' must not pass for an excuse.
  local command = trial[1]
  if refusal and contains_any(refusal, DENIALS) then return { call, command } end

  if refusal and not contains_any(refusal, EXCUSES) then
    if string.find(refusal, 'non deterministic', 1, true) then return { call, 'verbatim' } end
    return { call, command .. ' unknown' }
  end
end

-- Some versions of Valkey tear a long push to the caller's own connection into an extra reply. This
-- one is longer than any real push, so the client finds that out now.
local receivers = redis.pcall('PUBLISH', channel, string.rep('-', 1024))
if type(receivers) ~= 'number' or receivers == 0 then return { call, 'unheard' } end

-- A handoff would take the client for dead if the server did not count it as a subscriber.
local subscribers = redis.pcall('PUBSUB', 'NUMSUB', channel)[2]
if subscribers == 0 then return { call, 'unheard' } end
return { call, '' }
