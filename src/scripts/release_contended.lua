-- The rest of the short form of `release`. It passes an exclusive vote to the next waiter, if that waiter is a live
-- writer and its client is subscribed. In every other case, the call continues in the general form.
--
-- `listens` is 1 if the releasing client is subscribed to its own channel. A message for that channel is then returned
-- instead of published.
--
-- answer: 2, or the message; both come without the clock, and mean that a vote was released
-- Upholds S2, F1, F3.

if #ARGV == 2 then
  local lock, waiters, seq, id, head, clock = KEYS[1], KEYS[3], KEYS[4], ARGV[1], popped and popped[1], nil
  local start, floor, keep, unheard, listens = string.match(ARGV[2], '(%d+) (%d+) (%d+) (%d+) (%d)')
  if head and start ~= '0' and string.sub(head, 15, 15) == '8' and string.sub(head, -7) ~= ':shared' then
    clock = redis.call('TIME')
    local ends, client = tonumber(redis.call('ZSCORE', waiters, head) or 0), string.sub(head, 25, 36)
    local left = ends - clock[1] * 1000 - math.floor(clock[2] / 1000)
    local on = not (listens == '1' and client == string.sub(id, 25, 36)) and 'redlock-fifo:' .. client
    if left >= 1 and left <= 3600000 and (not on or (redis.pcall('PUBSUB', 'NUMSUB', on)[2] or 0) > 0) then
      local counter = raise(seq, redis.call('INCR', seq), nil, start + 0, floor + 0, keep)
      redis.call('ZREM', waiters, head)
      redis.call('SET', lock, head, 'PX', digits(left))
      local message = digits(ends) .. ' ' .. digits(counter) .. ' ' .. head
      if not on then return message end
      redis.pcall('PUBLISH', on, message)
      return 2
    end
  end
  -- `head` tells the general form that this request has the vote, and which waiter has been popped for it.
  ARGV = { 0, start, floor, keep, unheard, id, head = popped, clock = clock }
end

