-- The short form of `release`: the final release of one request. Unless the request has the exclusive vote and no one
-- waits, the call continues in the general form.
--
-- ARGV:   id, 'start floor keep unheard' (read only when needed)
-- answer: 2, without the clock; a vote was released
-- Upholds S4, C3.

local KEYS, ARGV, redis = KEYS, ARGV, redis
if #ARGV == 2 then
  if redis.call('ZCARD', KEYS[2]) == 0 and redis.call('GET', KEYS[1]) == ARGV[1] then
    redis.call('DEL', KEYS[1])
    return 2
  end
  local start, floor, keep, unheard = string.match(ARGV[2], '(%d+) (%d+) (%d+) (%d+)')
  ARGV = { 0, start, floor, keep, unheard, ARGV[1] }
end

