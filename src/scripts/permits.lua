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

local function lower_used(lock, id)
  lock.used, lock.has_changed = math.max(lock.used - weight_and_limit(id), 0), true
end

function permits.load(lock)
  local totals = redis.call('GET', lock.key) or '0 0 0 0'
  local used, limit, lapsed, ends = string.match(totals, '^(%d+) (%d+) (%d+) (%d+)$')
  if not used then error('WRONGTYPE this key is not a semaphore', 0) end
  lock.used, lock.limit, lock.lapsed, lock.ends = tonumber(used), tonumber(limit), tonumber(lapsed), tonumber(ends)
  local ended = redis.call('ZRANGEBYSCORE', lock.waiters, -now, -1, 'LIMIT', 0, -1)
  if #ended == 0 then return end
  lock.lapsed = math.max(lock.lapsed, -expiry_of(lock, ended[1]))
  for _, id in ipairs(ended) do lower_used(lock, id) end
  redis.call('ZREMRANGEBYSCORE', lock.waiters, -now, -1)
end

function permits.has_room(lock, id)
  local weight, limit = weight_and_limit(id)
  return lock.used + weight <= limit
end

local function set_end(lock, id, ends)
  redis.call('ZADD', lock.waiters, -ends, id)
  lock.ends, lock.has_changed = math.max(lock.ends, ends), true
end

function permits.give(lock, id, ttl)
  local weight, limit = weight_and_limit(id)
  set_end(lock, id, now + ttl)
  lock.used, lock.limit = lock.used + weight, limit
end

function permits.prolong(lock, id, ttl)
  local ends = shared_end(lock, id)
  if ends and ends < now + ttl then set_end(lock, id, now + ttl) end
  return ends
end

function permits.remove(lock, id)
  if not shared_end(lock, id) then return false end
  redis.call('ZREM', lock.waiters, id)
  lower_used(lock, id)
  return true
end

function permits.time_left(lock) return math.max(last_shared_end(lock) - now, 0) end

function permits.save(lock)
  if not lock.has_changed then return end
  if lock.used == 0 and lock.lapsed <= now - MINUTE then return redis.call('DEL', lock.key) end
  local totals = string.format('%.0f %.0f %.0f %.0f', lock.used, lock.limit, lock.lapsed, lock.ends)
  local ends = math.max(lock.ends, now) + MINUTE
  redis.call('SET', lock.key, totals, 'PXAT', digits(ends))
  keep_until(lock.waiters, ends + 1000)
end

-- The functions that manage the votes of `id`. Looking for the slash is much cheaper than a match
-- that fails.
local function kind_of(id) return string.find(id, '/', 1, true) and weight_and_limit(id) and permits or locks end
