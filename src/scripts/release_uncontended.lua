-- The short form of `release`: the final release of one request. Unless the request has the exclusive vote and no one
-- waits, the call continues in the general form.
--
-- ARGV:   id, 'start floor keep unheard' (read only when needed)
-- answer: 2, without the clock; a vote was released
-- Upholds S4, C3.

local KEYS, ARGV, redis = KEYS, ARGV, redis
if #ARGV == 2 then
  local holds = redis.call('GET', KEYS[1]) == ARGV[1]
  local head = holds and redis.call('ZPOPMIN', KEYS[2])
  if holds and not head[1] then
    redis.call('DEL', KEYS[1])
    return 2
  end
  local start, floor, keep, unheard = string.match(ARGV[2], '(%d+) (%d+) (%d+) (%d+)')
  -- `head` tells the general form that this request has the vote, and which waiter has been popped for it.
  ARGV = { 0, start, floor, keep, unheard, ARGV[1], head = head }
end

