-- Records or refreshes a ticket. Used for first rounds, writing the agreed number, keep-alives and give-backs.
--
-- A request with a ticket number keeps its place (F1, C2). A new request gets the vote if no holder or waiter blocks it
-- (F4), or else the next number if there is room. A give-back without a number acquires nothing.
--
-- ARGV[6] waiter_ttl  ms                                                   (F2, F3)
-- group:  id, number ('' if new), ttl ms, room (most waiters; '' unlimited), 1 to give back first
-- answer: the counter                                                       granted for the full ttl
--         {1, seq, ms left of the vote, 1 if an earlier waiter is here}      granted
--         {2, number, waiters ahead, ms clock when the waiter ttl ends, ms left of the holder, seq}  waiting
--         {waiters, ms left of the holder}                                   full
-- The forms differ in more than one value, so that a single corrupt value cannot turn another answer into a vote.
-- Upholds F1, F2, F3, F4, F5, S4, S7.

local waiter_ttl = tonumber(ARGV[6])

-- Whether the head of the queue comes before a request. Ties are broken by comparing the ids bytewise.
local function is_outranked(queue, id, number)
  local head, first = unpack(redis.call('ZRANGE', queue, 0, 0, 'WITHSCORES'))
  if not head or tonumber(first) ~= number then return head and tonumber(first) < number end
  for i = 1, math.min(#head, #id) do
    local x, y = string.byte(head, i), string.byte(id, i)
    if x ~= y then return x < y end
  end
  return #head < #id
end

-- The ms until the request blocking `id` expires, unless renewed. A reader that could join the current readers is
-- blocked by the head of the queue, which may be dead (F3).
local function blocked_for(lock, queue, waiters, holder, id)
  local left = redis.call('PTTL', lock)
  if holder ~= SHARED or not is_shared(id) then return left end
  local ends = tonumber(redis.call('ZSCORE', waiters, redis.call('ZRANGE', queue, 0, 0)[1]) or 0)
  return math.min(left, math.max(ends - now, 0))
end

-- Returns the answer. If the request waits behind a writer that already had the vote, it also returns that writer.
local function enqueue(lock, queue, waiters, seq, id, number, ttl, room, gives_back)
  local waiting = ARGV.waiting or redis.call('ZCARD', queue)
  -- As in the short form, try `SET NX` first, which saves a `GET` if the lock is free.
  if waiting == 0 and not (ARGV.waiting or number or gives_back or is_shared(id)) then
    local set = redis.pcall('SET', lock, id, 'NX', 'PX', ttl)
    if set and set.ok then
      local counted, counter = pcall(count, seq)
      if counted then return counter end
      -- The counter is damaged. The code below fails on it again, but must not find a vote.
      redis.call('DEL', lock)
    end
  end
  local holder, own = holder_of(lock, waiters), math.min(ttl, waiter_ttl)
  if gives_back and holder == id then
    redis.call('DEL', lock)
    holder = false
  elseif gives_back and shared_end(waiters, holder, id) then
    redis.call('ZREM', waiters, id)
    holder = sync_shared_key(lock, waiters)
  end
  local left = prolong(lock, waiters, holder, id, own)
  if left then
    local outranked = number and is_outranked(queue, id, number)
    return { 1, count(seq, number or 0), left, outranked and 1 or 0 }
  end
  if gives_back and not number and redis.call('ZREM', queue, id) == 1 then
    redis.call('ZREM', waiters, id)
    waiting = waiting - 1
  end
  if waiting > 0 then waiting = waiting - drop_dead(queue, waiters) end
  -- A retried first round keeps the number it already has.
  if not number and is_open(holder) and waiting > 0 then number = tonumber(redis.call('ZSCORE', queue, id)) end
  if not number then
    if is_open(holder) and waiting > 0 then
      holder = settle(lock, queue, waiters, seq, holder)
      waiting = redis.call('ZCARD', queue)
    end
    -- The queue must be empty: a live waiter may be behind more dead ones than this call can drop (F4).
    if is_open(holder, id) and waiting == 0 and not gives_back then
      -- This write fails when memory is full. Writers fail then too, and would starve if readers could still join.
      if holder then redis.call('SET', lock, SHARED, 'XX', 'KEEPTTL') end
      -- A reader that joins others leaves the counter alone, so that all nodes agree in whatever order readers arrive.
      local counter = count(seq, holder and 0)
      give(lock, waiters, holder, id, ttl)
      return counter
    end
    -- A give-back from outside the line leaves the freed place to the next request (L1).
    if gives_back or room and waiting >= room and not redis.call('ZSCORE', queue, id) then
      return { waiting, redis.call('PTTL', lock) }
    end
  end
  -- Redis skips its memory check once a script has written. This no-op write lets a waiter keep its place when memory
  -- is full (F2).
  if number then redis.call('ZREM', waiters, '') end
  local counter, ahead = count(seq, number), waiting
  if number then
    redis.call('ZADD', queue, digits(number), id)
    ahead = nil
  elseif redis.call('ZADD', queue, 'NX', digits(counter), id) == 1 then
    number = counter
  else
    number, ahead = tonumber(redis.call('ZSCORE', queue, id)), nil
  end
  keep_place(queue, waiters, holder, id, waiter_ttl, waiting)
  local blocker = not is_open(holder) and holder
  holder = settle(lock, queue, waiters, seq, holder, id, own)
  if holder == id or shared_end(waiters, holder, id) then return { 1, count(seq, 0), own, 0 } end
  ahead = ahead or redis.call('ZRANK', queue, id)
  return { 2, number, ahead, now + waiter_ttl, blocked_for(lock, queue, waiters, holder, id), counter }, blocker
end

-- Caches each queue that this call has just refreshed behind an exclusive holder. Its holder, counter and expiry are
-- known and its dead waiters are gone, so each further keep-alive needs three commands instead of eleven.
local kept, waiter_end = {}, digits(now + waiter_ttl)

for g = 0, #KEYS / 4 - 1 do
  local k, a = 4 * g, 6 + 5 * g
  local queue, waiters = KEYS[k + 2], KEYS[k + 3]
  local id, number, gives_back, line = ARGV[a + 1], tonumber(ARGV[a + 2]), ARGV[a + 5] == '1', kept[queue]
  if line and number and number <= line.counter and id ~= line.holder then
    redis.call('ZADD', queue, ARGV[a + 2], id)
    redis.call('ZADD', waiters, waiter_end, id)
    answers[g + 2] = { 2, number, redis.call('ZRANK', queue, id), now + waiter_ttl, line.left, line.counter }
  else
    local answer, holder = enqueue(KEYS[k + 1], queue, waiters, KEYS[k + 4], id, number, ARGV[a + 3],
      tonumber(ARGV[a + 4]), gives_back)
    answers[g + 2] = answer
    kept[queue] = number and budget > 0 and holder and { holder = holder, left = answer[5], counter = answer[6] }
  end
end
return answers
