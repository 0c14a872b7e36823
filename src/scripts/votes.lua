-- The node's clock and the helpers for votes. The client prepends this to the scripts that read or change votes.
--
-- An exclusive vote is the lock key, with the holder id as its value. Shared votes go to ids that end in ':shared'.
-- While any shared vote exists, the lock key has the value 'redlock-fifo:shared', and expires with the longest one.
-- Each is a member of `waiters` with a negative score: minus the ms clock at which the vote ends.
-- Upholds S6.

local clock = ARGV.clock or redis.call('TIME')
local micros = clock[1] * 1000000 + clock[2]
local now = math.floor(micros / 1000)
local SHARED = 'redlock-fifo:shared'

local function is_shared(id) return string.sub(id, -7) == ':shared' end

-- When the longest shared vote ends.
local function last_end(waiters) return -tonumber(redis.call('ZRANGE', waiters, 0, 0, 'WITHSCORES')[2] or 0) end

-- The value of the lock key. If the list of readers was deleted, those readers may still be working. The key is then
-- treated as another client's, so that no script removes it early.
local function holder_of(lock, waiters)
  local holder = redis.call('GET', lock)
  if holder == SHARED and last_end(waiters) <= now then return 'unknown readers' end
  return holder
end

-- When the shared vote of `id` ends; false if it has none.
local function shared_end(waiters, holder, id)
  local ends = holder == SHARED and is_shared(id) and -tonumber(redis.call('ZSCORE', waiters, id) or 0)
  return ends and ends > now and ends
end

-- Removes the shared votes that have ended. If the lock key is free, that is all of them: votes from before a `DEL`
-- must not come back with the next reader.
local function drop_readers(waiters, holder) redis.call('ZREMRANGEBYSCORE', waiters, holder and -now or '-inf', -1) end

-- Makes the lock key expire with the longest shared vote, or deletes it if there is none. Returns its value.
local function sync_shared_key(lock, waiters)
  local ends = last_end(waiters)
  if ends <= now then
    redis.call('DEL', lock)
    drop_readers(waiters, false)
    return false
  end
  redis.call('SET', lock, SHARED, 'PXAT', ends)
  if redis.call('PTTL', waiters) <= ends - now then redis.call('PEXPIRE', waiters, ends - now + 1) end
  return SHARED
end

-- Makes the vote of `id` last for `span` ms at least. Returns the ms that it has left; false if `id` has no vote.
local function prolong(lock, waiters, holder, id, span)
  if holder == id then
    local left = span > 0 and redis.call('PTTL', lock) or 0
    if left < span then redis.call('PEXPIRE', lock, span) end
    return math.max(left, span)
  end
  local ends = shared_end(waiters, holder, id)
  if ends and ends < now + span then
    -- Start with a write that needs no memory, because Redis skips its memory check after the first write (L6).
    drop_readers(waiters, holder)
    redis.call('ZADD', waiters, -(now + span), id)
    sync_shared_key(lock, waiters)
  end
  return ends and math.max(ends - now, span)
end

