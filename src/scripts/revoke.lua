-- Revokes the vote of one holder, and no other vote.
--
-- Either deletes the vote, or gives the rest of it to a placeholder. The placeholder keeps the lock
-- taken until the holder must have noticed (S1). An entry in `waiters` reports the revocation to
-- the holder, and keeps it from repairing the vote. A push prompts the holder to look.
--
-- KEYS    the first three keys of the lock or semaphore; see common.lua
-- ARGV    call          the call's number
--         id            the holder's id, or SHARED for all readers
--         at_once       1 to delete the vote
--         is_semaphore  1 or 0
-- reply   {call, clock, 1 if the holder had this node's vote or else 0}

local call = ARGV[1]
local id = ARGV[2]
local at_once = ARGV[3] == '1'
local is_semaphore = ARGV[4] == '1'

local lock = open(1, is_semaphore and permits or locks)
local is_shared_vote = is_semaphore or (lock.owner == SHARED and id ~= SHARED)

-- The ms left of the holder's vote; zero or less if it has none.
local function vote_left()
  if is_shared_vote then return (shared_end(lock, id) or now) - now end
  if lock.owner ~= id then return 0 end

  -- This is negative for a key without an expiry, which belongs to another program.
  return redis.call('PTTL', lock.key)
end

-- Gives the vote to a placeholder until `ends`.
local function leave_placeholder(ends)
  if not is_shared_vote then
    redis.call('SET', lock.key, PLACEHOLDER, 'XX', 'KEEPTTL')
    return
  end

  -- The placeholder of a shared vote keeps the id, which has the weight. It may be revoked again.
  local original_id = string.gsub(id, '^' .. PLACEHOLDER .. ':', '')
  local placeholder = PLACEHOLDER .. ':' .. original_id
  redis.call('ZADD', lock.waiters, -ends, placeholder)
  if placeholder ~= id then
    redis.call('ZREM', lock.waiters, id)
  end
end

-- Leaves a note for the holder that outlasts its vote, and prompts it to look.
local function tell_holder(ends)
  redis.call('ZADD', lock.waiters, ends + MINUTE, REVOKED .. id)
  keep_until(lock.waiters, ends + MINUTE)
  prompt(lock, id)
end

local left = vote_left()
local has_vote = left > 0
if has_vote then
  skip_memory_check(lock)
  if at_once then
    lock.kind.remove(lock, id)
  else
    leave_placeholder(now + left)
  end
  if is_holder_id(id) then tell_holder(now + left) end
end

close(lock)
return { call, now, has_vote and 1 or 0 }
