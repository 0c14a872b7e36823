-- The votes of a lock: one writer, or any number of readers (S1, S6). permits.lua has the same
-- functions.
--
-- The key is a plain Redlock key. Its value is the writer's id, or SHARED while readers have votes.
-- In that case the key expires with the longest of their votes, so that a writer or a plain
-- `SET NX` finds it taken.

local SHARED = 'redlock-fifo:shared'

-- The owner of a key whose value is SHARED, although no reader is listed.
local UNKNOWN_READERS = 'unknown readers'

-- Stands in for the rest of a vote that was revoked.
local PLACEHOLDER = 'taken away'

local locks = {}

local function is_reader(id)
  return string.sub(id, -7) == ':shared'
end

-- Whether `value` has the form of this crate's ids.
local function is_holder_id(value)
  return string.find(value, '^[%x-]+:%x+:%d+:')
end

-- Whether another program has written this value of a lock's key.
local function is_foreign(owner)
  if not owner or is_holder_id(owner) then return false end
  return owner ~= SHARED and owner ~= UNKNOWN_READERS and owner ~= PLACEHOLDER
end

-- Reads the lock's `owner`, which is false if the key is free.
function locks.load(lock)
  lock.owner = redis.call('GET', lock.key)

  -- Readers whose list was deleted may still be working, so nothing may remove the key early.
  if lock.owner == SHARED and last_shared_end(lock) <= 0 then
    lock.owner = UNKNOWN_READERS
  end
end

-- Whether `id` could have a vote beside the present ones.
function locks.has_room(lock, id)
  return not lock.owner or (lock.owner == SHARED and is_reader(id))
end

-- Gives `id` a vote for `ttl` ms. There must be room for it.
function locks.give(lock, id, ttl)
  if not is_reader(id) then
    lock.owner = id
    redis.call('SET', lock.key, id, 'PX', digits(ttl))
    return
  end

  -- Drop the readers' votes that have ended. If the key was free, all earlier votes are void: those
  -- from before a `DEL` must not come back.
  local void_from = lock.owner and -now or '-inf'
  redis.call('ZREMRANGEBYSCORE', lock.waiters, void_from, -1)

  redis.call('ZADD', lock.waiters, -(now + ttl), id)
  lock.owner = SHARED
  lock.has_changed = true
end

-- Makes the vote of `id` last for at least `ttl` ms. Returns whether it has a vote.
function locks.prolong(lock, id, ttl)
  if lock.owner == id then
    if redis.call('PTTL', lock.key) < ttl then
      redis.call('PEXPIRE', lock.key, digits(ttl))
    end
    return true
  end

  local ends = lock.owner == SHARED and shared_end(lock, id)
  if not ends then return false end

  -- Even a vote that is long enough is stored again, since the keys may end sooner (common.lua).
  locks.give(lock, id, math.max(ends - now, ttl))
  return true
end

local function free_key(lock)
  redis.call('DEL', lock.key)
  lock.owner = false
end

-- Removes the vote of `id`, and no other (S4). Returns whether it had one.
function locks.remove(lock, id)
  if lock.owner == id then
    free_key(lock)
    return true
  end
  if lock.owner ~= SHARED or not shared_end(lock, id) then return false end

  redis.call('ZREM', lock.waiters, id)
  lock.has_changed = true

  -- The last reader frees the key, and drops the votes that have ended.
  if last_shared_end(lock) <= now then
    redis.call('ZREMRANGEBYSCORE', lock.waiters, '-inf', -1)
    free_key(lock)
  end
  return true
end

-- The ms until the present votes end, unless they are renewed.
function locks.time_left(lock)
  local left = redis.call('PTTL', lock.key)
  if left == -1 then error('WRONGTYPE a key without an expiry is not a lock', 0) end
  return math.max(left, 0)
end

-- Stores what the other functions have left unwritten: the key's expiry, if readers have changed it.
function locks.save(lock)
  if lock.owner ~= SHARED or not lock.has_changed then return end

  local ends = last_shared_end(lock)
  set_until(lock.key, SHARED, ends)
  keep_until(lock.waiters, ends)
end
