-- The short form of `release`: the final release of one request. Unless the request has the exclusive vote and no one
-- waits, the call continues in `release_contended`.
--
-- `deadline` only stands in for the clock; a late release still runs.
--
-- ARGV:   id, 'deadline start floor keep unheard listens' (read only when needed)
-- answer: 2, without the clock; a vote was released
-- Upholds S4, C3.

local KEYS, ARGV, redis = KEYS, ARGV, redis
local popped = #ARGV == 2 and redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('ZPOPMIN', KEYS[2])
if popped and not popped[1] then
  redis.call('DEL', KEYS[1])
  return 2
end

