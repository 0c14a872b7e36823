-- Prolongs a lease and raises the counter to its fencing token.
--
-- A lease is never shortened, and only a repair creates a vote. A repair restores the vote on a node that forgot it or
-- gave it to a waiter. If another request has the vote, the holder queues with number 0 to get it next (L5). That
-- request is prompted to poll, so that it gives the vote back at once. A ttl of 0 only checks the vote. The repair of a
-- shared lease joins the other readers, even if a writer is waiting.
--
-- group:  id, ttl ms, fencing token, 1 for a repair
-- answer: the counter if the lease stands; {ms left of the lock key} in line for a repair; 0 the vote is not here
-- Upholds S2, S4, L5.

local function extend(lock, queue, waiters, seq, id, ttl, token, repair)
  -- Since Redis 7, PEXPIRE can refuse to shorten a key's life, so the usual renewal needs no PTTL.
  local found = redis.REDIS_VERSION_NUM and ttl ~= '0' and redis.call('MGET', lock, seq)
  if found and found[1] == id and redis.call('PEXPIRE', lock, ttl, 'GT') == 1 then
    return count(seq, token, found[2])
  end
  ttl = tonumber(ttl)
  local holder = holder_of(lock, waiters)
  if prolong(lock, waiters, holder, id, ttl) then return count(seq, token) end
  if not repair then
    settle(lock, queue, waiters, seq, holder)
    return 0
  end
  -- A reader whose vote was taken away must wait until that has run out, as a writer must.
  if shared_end(waiters, holder, 'taken away:' .. id) then return { redis.call('PTTL', lock) } end
  -- The first write needs no memory, so that a lease is also repaired when that is full (L6).
  redis.call('ZREM', waiters, is_open(holder, id) and id or '')
  if not is_open(holder, id) then
    local waiting = redis.call('ZCARD', queue)
    redis.call('ZADD', queue, 0, id)
    keep_place(queue, waiters, holder, id, ttl, waiting)
    local others = holder == SHARED and redis.call('ZRANGEBYSCORE', waiters, '-inf', -now - 1, 'LIMIT', 0, line_budget())
    for _, other in ipairs(others or { holder }) do
      budget = budget - 1
      tell(other, 0, 0)
    end
    return { redis.call('PTTL', lock) }
  end
  redis.call('ZREM', queue, id)
  -- A lease may start on the vote of a late repair, and must not repeat a newer token (S2, S7).
  if not holder then count(seq) end
  give(lock, waiters, holder, id, ttl)
  return count(seq, token)
end

for g = 0, #KEYS / 4 - 1 do
  local k, a = 4 * g, 5 + 4 * g
  answers[g + 2] = extend(KEYS[k + 1], KEYS[k + 2], KEYS[k + 3], KEYS[k + 4], ARGV[a + 1],
    ARGV[a + 2], tonumber(ARGV[a + 3]), ARGV[a + 4] == '1')
end
return answers
