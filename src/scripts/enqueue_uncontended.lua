-- The short form of `enqueue`: the first request for one exclusive lock. This is by far the most frequent call, so it
-- runs before anything else is defined. It returns at once if the lock is free and its counter is current. Otherwise,
-- the call continues in `enqueue_contended`.
--
-- ARGV:   id, ttl ms, deadline, floor, 'start keep unheard waiter_ttl room' (read only when needed)
-- answer: the counter, without the clock; the vote is granted for the full ttl
-- Upholds F4, S2, S4.

local KEYS, ARGV, redis = KEYS, ARGV, redis
local waiting, clock, granted
if #ARGV == 5 then
  waiting, clock = redis.call('ZCARD', KEYS[2]), redis.call('TIME')
  -- Use pcall, because running out of memory must not fail a request that already has the vote.
  local set = waiting == 0 and clock[1] * 1000 + clock[2] / 1000 < ARGV[3] + 1
    and redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
  granted = set and set.ok and redis.call('INCR', KEYS[4])
  -- As in `raise`, only a counter between the floor and the start keeps its expiry.
  if granted and granted >= ARGV[4] + 0 and granted <= string.match(ARGV[5], '%d+') + 0 then return granted end
end

