-- Tries each command that the other scripts require, so that a missing permission shows up on
-- connect and not halfway through taking a lock. Uses keys that cannot exist, and leaves nothing
-- behind.
--
-- KEYS:    two probe keys, which are in one hash slot only if all keys of the client are
-- ARGV[1]: the client's channel
-- reply:   the first command that the user may not run, followed by ' unknown' if the server lacks
--          it; or else 'unheard' if scripts cannot publish to the client, as behind some proxies
--          (R4); or else ''

local calls = {
  { 'GET', KEYS[1] }, { 'SET', KEYS[1], '', 'XX', 'PX', 1 }, { 'PTTL', KEYS[1] }, { 'PEXPIRE', KEYS[1], 1 },
  { 'DEL', KEYS[1] }, { 'EXISTS', KEYS[1] }, { 'ZADD', KEYS[2], 'XX', 0, '' }, { 'ZREM', KEYS[2], '' },
  { 'ZCARD', KEYS[2] }, { 'ZRANGE', KEYS[2], 0, 0 }, { 'ZRANK', KEYS[2], '' },
  { 'ZRANGEBYSCORE', KEYS[2], 0, 0, 'LIMIT', 0, 1 }, { 'ZSCORE', KEYS[2], '' },
  { 'ZREMRANGEBYSCORE', KEYS[2], 0, 0 }, { 'TIME' }, { 'SET', KEYS[1], '', 'XX', 'PXAT', 1, name = 'PXAT' },
}
-- A denied key proves nothing about the user's own names, and the other states may pass.
local EXCUSES = { 'key', 'OOM', 'READONLY', 'MISCONF', 'NOREPLICAS' }
for _, call in ipairs(calls) do
  local reply = redis.pcall(unpack(call))
  local refusal = type(reply) == 'table' and reply.err
  for _, excuse in ipairs(EXCUSES) do refusal = refusal and not string.find(refusal, excuse, 1, true) and refusal end
  if refusal then
    local is_denied = string.find(refusal, "can't run this command", 1, true) or string.find(refusal, 'no permissions', 1, true)
    return is_denied and call[1] or (call.name or call[1]) .. ' unknown'
  end
end
local receivers = redis.pcall('PUBLISH', ARGV[1], '')
local is_heard = type(receivers) == 'number' and receivers > 0 and redis.pcall('PUBSUB', 'NUMSUB', ARGV[1])[2] ~= 0
return is_heard and '' or 'unheard'
