-- The rest of the short form of `enqueue`. It starts the counter of a free lock, or joins a line that has an exclusive
-- holder, room and no dead waiters. In every other case, the call continues in the general form.
--
-- answer: as in `enqueue_uncontended` for a free lock; otherwise as in the general form
-- Upholds F1, S2, S4.

if #ARGV == 5 then
  local lock, queue, waiters, seq, id = KEYS[1], KEYS[2], KEYS[3], KEYS[4], ARGV[1]
  local start, keep, unheard, span, room = string.match(ARGV[5], '(%d+) (%d+) (%d+) (%d+) ?(%d*)')
  if granted then return raise(seq, granted, nil, start + 0, ARGV[4] + 0, keep) end
  local now = clock[1] * 1000 + math.floor(clock[2] / 1000)
  local holder = now <= ARGV[3] + 0 and redis.call('GET', lock)
  if holder and holder ~= id and holder ~= 'redlock-fifo:shared' and waiting < (tonumber(room) or math.huge)
    and (waiting == 0 or not redis.call('ZRANGEBYSCORE', waiters, '0', digits(now), 'LIMIT', '0', '1')[1]) then
    local counter = raise(seq, redis.call('INCR', seq), nil, start + 0, ARGV[4] + 0, keep)
    local number, ahead, ends = counter, waiting, now + span
    if redis.call('ZADD', queue, 'NX', digits(counter), id) == 0 then
      number, ahead = tonumber(redis.call('ZSCORE', queue, id)), redis.call('ZRANK', queue, id)
    end
    redis.call('ZADD', waiters, digits(ends), id)
    keep_line(queue, waiters, false, ends - now, waiting)
    return { now, { 2, number, ahead, ends, redis.call('PTTL', lock), counter } }
  end
  ARGV = { ARGV[3], start, ARGV[4], keep, unheard, span, id, '', ARGV[2], room, '0' }
  -- The general form need not read these again.
  ARGV.waiting, ARGV.clock = waiting, clock
end

