-- The rest of the short form of `release`. Passes an exclusive vote to the next waiter, which must be a writer with a
-- subscribed client and a place that outlasts `deadline`. In every other case, the call continues in the general form.
--
-- The script does not read the clock. If it runs after `deadline`, the place may have expired, and the vote then
-- expires at once. The second waiter finds the lock free at its next keep-alive.
--
-- `listens` is 1 if the releasing client is subscribed to its own channel. A message for that channel is then returned
-- instead of published.
--
-- answer: 2, or the message; both come without the clock, and mean that a vote was released
-- Upholds S2, F1, F3.

if #ARGV == 2 then
  local lock, waiters, seq, id, head, counter = KEYS[1], KEYS[3], KEYS[4], ARGV[1], popped and popped[1], nil
  local deadline, start, floor, keep, unheard, listens = string.match(ARGV[2], '(%d+) (%d+) (%d+) (%d+) (%d+) (%d)')
  local ends = head and string.sub(head, 15, 15) == '8' and string.sub(head, -7) ~= ':shared'
    and tonumber(redis.call('ZSCORE', waiters, head) or 0)
  -- Our waiter ttls never exceed an hour. The general form shortens longer ones.
  if ends and ends - deadline >= 1 and ends - deadline <= 3600000 then
    counter, ends = raise(seq, redis.call('INCR', seq), nil, start + 0, floor + 0, keep), digits(ends)
    redis.call('SET', lock, head, 'PXAT', ends)
    local message, client = ends .. ' ' .. digits(counter) .. ' ' .. head, string.sub(head, 25, 36)
    local on = not (listens == '1' and client == string.sub(id, 25, 36)) and 'redlock-fifo:' .. client
    local heard = not on or (redis.pcall('PUBSUB', 'NUMSUB', on)[2] or 0) > 0 and redis.pcall('PUBLISH', on, message)
    if heard then
      redis.call('ZREM', waiters, head)
      return on and 2 or message
    end
  end
  -- `head` tells the general form that this request has the vote, and which waiter has been popped for it. That form
  -- overwrites the lock key, and reuses `counter` so that every node increments its counter only once.
  ARGV = { 0, start, floor, keep, unheard, id, head = popped, counter = counter }
end

