-- Tries each command that the other scripts require, so that a missing permission shows up on
-- connect and not halfway through taking a lock. Uses keys that cannot exist, and leaves nothing
-- behind.
--
-- KEYS:    two probe keys in one hash slot
-- ARGV[1]: the client's channel
-- reply:   the first command that the user may not run, followed by ' unknown' if the server lacks
--          it; or else 'unheard' if scripts do not see the client's subscription, as behind some
--          proxies (R4); or else ''

local calls = {
  { 'GET', KEYS[1] }, { 'SET', KEYS[1], '', 'XX', 'PX', 1 }, { 'PTTL', KEYS[1] }, { 'PEXPIRE', KEYS[1], 1 },
  { 'DEL', KEYS[1] }, { 'EXISTS', KEYS[1] }, { 'ZADD', KEYS[2], 'XX', 0, '' }, { 'ZREM', KEYS[2], '' },
  { 'ZCARD', KEYS[2] }, { 'ZRANGE', KEYS[2], 0, 0 }, { 'ZRANK', KEYS[2], '' },
  { 'ZRANGEBYSCORE', KEYS[2], 0, 0 }, { 'ZSCORE', KEYS[2], '' }, { 'ZREMRANGEBYSCORE', KEYS[2], 0, 0 }, { 'TIME' },
  { 'PUBLISH', ARGV[1], '' },
}
for _, call in ipairs(calls) do
  local reply = redis.pcall(unpack(call))
  local refusal = type(reply) == 'table' and reply.err
  -- Report only denied or renamed commands. A denied key or channel proves nothing about the user's
  -- own names.
  if refusal and (string.find(refusal, "can't run this command", 1, true)
    or string.find(refusal, 'no permissions to run', 1, true)) then return call[1] end
  if refusal and string.find(refusal, 'command called from', 1, true) then return call[1] .. ' unknown' end
end
return redis.pcall('PUBSUB', 'NUMSUB', ARGV[1])[2] == 0 and 'unheard' or ''
