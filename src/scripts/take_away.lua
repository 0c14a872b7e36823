-- Takes a lock away from one holder, and from nobody else.
--
-- Either deletes the key, or replaces the holder id with a placeholder for the remaining ttl. The placeholder keeps the
-- lock taken until the holder must have noticed (S1). A reader's shared vote is handled in the same way.
--
-- KEYS: lock, waiters
-- ARGV[1] holder id
-- ARGV[2] 1 to delete the key
-- answer: {ms clock, 1 if the holder had this node's vote}

local ends = shared_end(KEYS[2], redis.call('GET', KEYS[1]), ARGV[1])
if ends then
  redis.call('ZREM', KEYS[2], ARGV[1])
  local reader = string.gsub(ARGV[1], '^taken away:', '')
  if ARGV[2] ~= '1' then redis.call('ZADD', KEYS[2], -ends, 'taken away:' .. reader) end
  sync_shared_key(KEYS[1], KEYS[2])
  return { now, 1 }
end
-- A key without an expiry is not a lock, and belongs to another program.
local left = redis.call('PTTL', KEYS[1])
if redis.call('GET', KEYS[1]) ~= ARGV[1] or left < 0 then return { now, 0 } end
if ARGV[2] == '1' then
  redis.call('DEL', KEYS[1])
else
  -- Redis skips its memory check once a script has written, so this no-op lets the SET succeed when memory is full.
  redis.call('PEXPIRE', KEYS[1], left)
  redis.call('SET', KEYS[1], 'taken away', 'XX', 'KEEPTTL')
end
return { now, 1 }
