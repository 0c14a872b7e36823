-- Asks for the vote, or else for a place in line. Used for first rounds, for writing the agreed ticket number, for
-- keep-alives and for give-backs.
--
-- KEYS, ARGV  as in common.lua; each command has these arguments:
--   id
--   number      the ticket number, or '' for a new request
--   ttl         ms; the length of a vote that a new request gets at once
--   room        the length at which the line refuses new requests, or '' for no limit
--   gives_back  1 to give back the vote first. A request without a number gives back its place too, and gets nothing.
-- answer
--   {'voted', counter, ms left of the vote, 1 if an earlier waiter is in line here or else 0}
--   {'waiting', number, waiters ahead, ms at which the place ends, PTTL of what is in the way, counter}
--   {'full', waiters, PTTL of the lock key}  the line is full, or this was a give-back without a number
--
-- Upholds F1, F2, F3, F4, F5, S4, S7, C2.

-- Whether the head of the queue comes before the ticket `number` of `id`. Ties are broken as in a sorted set, by the
-- bytes of the ids; Lua's `<` would use the server's locale.
local function is_outranked(lock, id, number)
  local head, score = unpack(redis.call('ZRANGE', lock.queue, 0, 0, 'WITHSCORES'))
  if not head then return false end
  if tonumber(score) ~= number then return tonumber(score) < number end
  for i = 1, math.min(#head, #id) do
    local theirs, ours = string.byte(head, i), string.byte(id, i)
    if theirs ~= ours then return theirs < ours end
  end
  return #head < #id
end

-- The ms until whatever blocks `id` expires, unless it is renewed. A reader that could join the current readers is
-- blocked by the head of the queue, which may be dead (F3).
local function blocked_for(lock, holder, id)
  local left = redis.call('PTTL', lock.key)
  if holder ~= SHARED or not is_reader(id) then return left end
  local head = redis.call('ZRANGE', lock.queue, 0, 0)[1]
  local ends = tonumber(redis.call('ZSCORE', lock.waiters, head) or 0)
  return math.min(left, math.max(ends - now, 0))
end

-- Gives a new request the vote for its full ttl. No one may be waiting (F4).
local function admit(lock, holder, id, ttl)
  -- This write fails when memory is full. Writers fail then too, and would starve if readers could still join.
  if holder then redis.call('SET', lock.key, SHARED, 'XX', 'KEEPTTL') end
  -- A reader that joins others leaves the counter alone, so that all nodes agree in whatever order readers arrive.
  local counter = holder and count_to(lock, 0) or count(lock)
  give_vote(lock, holder, id, ttl)
  return { 'voted', counter, ttl, 0 }
end

-- Records a place with the given number, or else with the next one. If that place is first and the lock is open, the
-- request gets the vote for `span` ms.
local function stand_in_line(lock, holder, id, number, span)
  if number then skip_memory_check(lock) end
  local counter = number and count_to(lock, number) or count(lock)
  number = number or counter
  keep_place(lock, holder, id, number, waiter_ttl)
  holder = hand_off(lock, holder, id, span)
  if holder == id or shared_end(lock, holder, id) then return { 'voted', count_to(lock, 0), span, 0 } end
  local ahead = redis.call('ZRANK', lock.queue, id)
  return { 'waiting', number, ahead, now + waiter_ttl, blocked_for(lock, holder, id), counter }
end

local function enqueue(lock, id, number, ttl, room, gives_back)
  number, ttl, room, gives_back = tonumber(number), tonumber(ttl), tonumber(room), gives_back == '1'
  local holder, waiting = holder_of(lock), redis.call('ZCARD', lock.queue)
  if not holder and waiting == 0 and not number and not gives_back then return admit(lock, holder, id, ttl) end

  if gives_back then
    holder = select(2, remove_vote(lock, holder, id))
    if not number and remove_place(lock, id) then waiting = waiting - 1 end
  end
  -- A waiter's vote lasts no longer than its place would.
  local span = math.min(ttl, waiter_ttl)
  local left = prolong_vote(lock, holder, id, span)
  if left then
    return { 'voted', count_to(lock, number or 0), left, number and is_outranked(lock, id, number) and 1 or 0 }
  end

  if waiting > 0 then waiting = waiting - drop_dead_waiters(lock) end
  -- A first round that is sent again keeps the number that it already has.
  if not number and waiting > 0 then number = tonumber(redis.call('ZSCORE', lock.queue, id)) end
  if number then return stand_in_line(lock, holder, id, number, span) end

  -- A new request comes after those that are waiting, so serve them first (F4).
  if waiting > 0 and is_open(holder) then
    holder = hand_off(lock, holder)
    waiting = redis.call('ZCARD', lock.queue)
  end
  -- A give-back from outside the line leaves what it has freed to the next request (L1).
  if gives_back then return { 'full', waiting, redis.call('PTTL', lock.key) } end
  if waiting == 0 and is_open_to(holder, id) then return admit(lock, holder, id, ttl) end
  if room and waiting >= room then return { 'full', waiting, redis.call('PTTL', lock.key) } end
  return stand_in_line(lock, holder, id, nil, span)
end

return run_batch(enqueue, 5)
