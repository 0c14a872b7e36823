-- The votes of a semaphore: shared votes with weights (S8). locks.lua has the same functions, and
-- describes them.
--
-- The key holds four numbers:
--   used    the weight of all votes
--   limit   the limit of the last request served
--   lapsed  the latest end of a vote that expired instead of being released
--   ends    the latest end of any vote
--
-- The key lasts until a minute after `ends`, and `waiters` lasts longer, so no vote vanishes
-- without lowering `used`.

local permits = {}

local function weight_and_limit(id)
  local weight, limit = string.match(id, ':(%d+)/(%d+)$')
  return tonumber(weight), tonumber(limit)
end

-- Takes the weight of `id` off the total.
local function lower_used(lock, id)
  local weight = weight_and_limit(id)
  lock.used = math.max(lock.used - weight, 0)
  lock.has_changed = true
end

-- Drops the votes that have run out, and notes when the last of them did.
local function drop_lapsed_votes(lock)
  local lapsed = redis.call('ZRANGEBYSCORE', lock.waiters, -now, -1, 'LIMIT', 0, -1)
  if #lapsed == 0 then return end

  -- The scores are negative, so the first vote is the one that ended last.
  lock.lapsed = math.max(lock.lapsed, -expiry_of(lock, lapsed[1]))
  for _, id in ipairs(lapsed) do
    lower_used(lock, id)
  end
  redis.call('ZREMRANGEBYSCORE', lock.waiters, -now, -1)
end

function permits.load(lock)
  local totals = redis.call('GET', lock.key) or '0 0 0 0'
  local used, limit, lapsed, ends = string.match(totals, '^(%d+) (%d+) (%d+) (%d+)$')
  if not used then error('WRONGTYPE this key is not a semaphore', 0) end

  lock.used = tonumber(used)
  lock.limit = tonumber(limit)
  lock.lapsed = tonumber(lapsed)
  lock.ends = tonumber(ends)
  drop_lapsed_votes(lock)
end

function permits.has_room(lock, id)
  local weight, limit = weight_and_limit(id)
  return lock.used + weight <= limit
end

-- Makes the vote of `id` end at the time `ends`.
local function set_end(lock, id, ends)
  redis.call('ZADD', lock.waiters, -ends, id)
  lock.ends = math.max(lock.ends, ends)
  lock.has_changed = true
end

function permits.give(lock, id, ttl)
  local weight, limit = weight_and_limit(id)
  set_end(lock, id, now + ttl)
  lock.used = lock.used + weight
  lock.limit = limit
end

function permits.prolong(lock, id, ttl)
  local ends = shared_end(lock, id)
  if not ends then return false end

  set_end(lock, id, math.max(ends, now + ttl))
  return true
end

function permits.remove(lock, id)
  if not shared_end(lock, id) then return false end

  redis.call('ZREM', lock.waiters, id)
  lower_used(lock, id)
  return true
end

function permits.time_left(lock)
  return math.max(last_shared_end(lock) - now, 0)
end

function permits.save(lock)
  if not lock.has_changed then return end

  -- A scan must learn of a lapse for a minute. After that, an unused semaphore needs no key.
  if lock.used == 0 and lock.lapsed <= now - MINUTE then
    redis.call('DEL', lock.key)
    return
  end

  local totals = string.format('%.0f %.0f %.0f %.0f', lock.used, lock.limit, lock.lapsed, lock.ends)
  local ends = math.max(lock.ends, now) + MINUTE
  set_until(lock.key, totals, ends)

  -- The extra minute allows for a slot move, which delays each key's expiry by a different amount.
  keep_until(lock.waiters, ends + MINUTE)
end

-- The functions that manage the votes of `id`.
local function kind_of(id)
  -- Looking for the slash is much cheaper than a match that fails.
  if string.find(id, '/', 1, true) and weight_and_limit(id) then return permits end
  return locks
end
