-- Revokes the vote of one holder, and no other vote.
--
-- Either deletes the vote, or gives the rest of it to a placeholder. The placeholder keeps the lock
-- taken until the holder must have noticed (S1). An entry in `waiters` reports the revocation to
-- the holder, and keeps it from repairing the vote. A push prompts the holder to look.
--
-- KEYS    the first three keys of the lock or semaphore; see common.lua
-- ARGV    id            the holder's id, or SHARED for all readers
--         at_once       1 to delete the vote
--         is_semaphore  1 or 0
-- reply   {clock, 1 if the holder had this node's vote or else 0}

local id, at_once, is_semaphore = ARGV[1], ARGV[2] == '1', ARGV[3] == '1'
local lock = open(1, is_semaphore and permits or locks)
local is_shared = is_semaphore or lock.owner == SHARED and id ~= SHARED

-- A key without an expiry is not a lock, and belongs to another program.
local left = is_shared and (shared_end(lock, id) or 0) - now or lock.owner == id and redis.call('PTTL', lock.key) or 0
if left > 0 then
  skip_memory_check(lock)
  if at_once then
    lock.kind.remove(lock, id)
  elseif is_shared then
    local placeholder = PLACEHOLDER .. ':' .. string.gsub(id, '^' .. PLACEHOLDER .. ':', '')
    redis.call('ZADD', lock.waiters, -(now + left), placeholder)
    if placeholder ~= id then redis.call('ZREM', lock.waiters, id) end
  else
    redis.call('SET', lock.key, PLACEHOLDER, 'XX', 'KEEPTTL')
  end
  if string.find(id, '^[%x-]+:%x+:%d+:') then
    redis.call('ZADD', lock.waiters, now + left + MINUTE, REVOKED .. id)
    keep_until(lock.waiters, now + left + MINUTE)
    push(lock, id, 0, 0)
  end
end
close(lock)
return { now, left > 0 and 1 or 0 }
