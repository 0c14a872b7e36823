-- The short form of `enqueue`: the first request for one exclusive lock. This is by far the most frequent call, so it
-- runs before anything else is defined. Unless the lock is free, the call continues in the general form.
--
-- ARGV:   id, ttl ms, deadline, floor, 'start keep unheard waiter_ttl room' (read only when needed)
-- answer: the counter, without the clock; the vote is granted for the full ttl
-- Upholds F4, S2, S4.

local KEYS, ARGV, redis = KEYS, ARGV, redis
if #ARGV == 5 then
  local waiting, clock, seq = redis.call('ZCARD', KEYS[2]), nil, nil
  if waiting == 0 then
    clock = redis.call('TIME')
    -- Use pcall, because running out of memory must not fail a request that already has the vote.
    local set = clock[1] * 1000 + clock[2] / 1000 < ARGV[3] + 1
      and redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
    seq = set and set.ok and redis.call('INCR', KEYS[4])
    -- As in `count`, only a counter between the floor and the start keeps its expiry.
    if seq and seq >= tonumber(ARGV[4]) and seq <= tonumber(string.match(ARGV[5], '%d+')) then return seq end
  end
  local start, keep, unheard, waiter_ttl, room = string.match(ARGV[5], '(%d+) (%d+) (%d+) (%d+) ?(%d*)')
  if seq then
    local left = seq > 1 and redis.call('PTTL', KEYS[4]) or 0
    seq = math.max(seq, start)
    keep = keep + math.ceil((seq - start) / 1000)
    redis.call('SET', KEYS[4], string.format('%.0f', seq), 'PX', math.max(keep, left))
    return seq
  end
  ARGV = { ARGV[3], start, ARGV[4], keep, unheard, waiter_ttl, ARGV[1], '', ARGV[2], room, '0' }
  -- The general form need not read these again.
  ARGV.waiting, ARGV.clock = waiting, clock
end

