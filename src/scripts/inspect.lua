-- Reports the holder and the waiters. Changes nothing.
--
-- KEYS, ARGV  as in common.lua; the one command has one argument:
--   most  how many readers, and how many waiters, to list at most
-- answer
--   {'report', clock in ms, value of the lock key or '', its PTTL, counter or 0, waiters in all, readers, line}
--   readers  {id, ms left of its vote} for each, the longest first
--   line     {id, number, ms at which its place ends} for each, in order

-- Another client's value may be of any length. Our own ids are always shorter than this.
local LONGEST_VALUE = 1024

local function list_readers(lock, most)
  local readers = {}
  for i, id in ipairs(redis.call('ZRANGEBYSCORE', lock.waiters, '-inf', -now - 1, 'LIMIT', 0, most)) do
    readers[i] = { id, -tonumber(redis.call('ZSCORE', lock.waiters, id)) - now }
  end
  return readers
end

local function list_line(lock, most)
  local line = {}
  for i, id in ipairs(redis.call('ZRANGE', lock.queue, 0, most - 1)) do
    local number, ends = redis.call('ZSCORE', lock.queue, id), redis.call('ZSCORE', lock.waiters, id)
    line[i] = { id, tonumber(number), tonumber(ends or 0) }
  end
  return line
end

local function inspect(lock, most)
  local holder = string.sub(redis.call('GET', lock.key) or '', 1, LONGEST_VALUE)
  local counter = tonumber(redis.call('GET', lock.counter) or 0) or 0
  local readers = holder == SHARED and list_readers(lock, most) or {}
  local left, waiting = redis.call('PTTL', lock.key), redis.call('ZCARD', lock.queue)
  return { 'report', now, holder, left, counter, waiting, readers, list_line(lock, most) }
end

return run_batch(inspect, 1)
