-- Takes a vote away from one holder, and from nobody else.
--
-- Either deletes the vote, or replaces the holder's id with a placeholder for the remaining ttl. The placeholder keeps
-- the lock taken until the holder must have noticed (S1).
--
-- KEYS, ARGV  as in common.lua; the one command has these arguments:
--   id
--   at_once  1 to delete the vote
-- answer
--   {'vote'} if the holder had this node's vote, or else {'nothing'}

local function take_away(lock, id, at_once)
  at_once = at_once == '1'
  local holder = redis.call('GET', lock.key)
  local ends = shared_end(lock, holder, id)
  if ends then
    redis.call('ZREM', lock.waiters, id)
    local reader = string.gsub(id, '^' .. TAKEN_AWAY .. ':', '')
    if not at_once then redis.call('ZADD', lock.waiters, -ends, TAKEN_AWAY .. ':' .. reader) end
    sync_shared_key(lock)
    return { 'vote' }
  end

  -- A key without an expiry is not a lock, and belongs to another program.
  if holder ~= id or redis.call('PTTL', lock.key) < 0 then return { 'nothing' } end
  if at_once then
    redis.call('DEL', lock.key)
  else
    skip_memory_check(lock)
    redis.call('SET', lock.key, TAKEN_AWAY, 'XX', 'KEEPTTL')
  end
  return { 'vote' }
end

return run_batch(take_away, 2)
