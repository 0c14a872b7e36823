-- The commands of a request that is not yet the holder; batch.lua lists their arguments and
-- replies.
--
--   enqueue    Requests the vote, or else a place in the queue. This is the first round, the
--              write-back of the agreed ticket, the keep-alive, and with `since` a permit's scan.
--   try        The same, but a refusal reports what blocks the request. A lock's first round gets
--              no place (R11).
--   give back  Removes the request's vote, and then enqueues (R2).
--
-- Upholds F1, F2, F3, F4, F5, F7, S4, S7, S8.

-- The maximum number of earlier waiters in the reply to a try for permits.
local MOST_LISTED = 64

-- Takes the place of a list that a reply does not have.
local NO_LIST = 0

-- The name under which a try for a lock sees what blocks it: the `owner` of the vote, or else the
-- queue. Another client's value may be of any length.
local function name_of(owner)
  if not owner then return 'a queue' end
  return string.sub(owner, 1, 64)
end

-- Whether the head of the queue comes before the ticket `ticket` of `id`.
local function is_behind_head(lock, id, ticket)
  local head, score = unpack(redis.call('ZRANGE', lock.queue, 0, 0, 'WITHSCORES'))
  if not head then return false end
  if tonumber(score) ~= ticket then return tonumber(score) < ticket end

  -- Ties are broken as in a sorted set, by the bytes of the ids. Lua's `<` would use the server's
  -- locale.
  for i = 1, math.min(#head, #id) do
    local theirs = string.byte(head, i)
    local ours = string.byte(id, i)
    if theirs ~= ours then return theirs < ours end
  end
  return #head < #id
end

-- For each semaphore, the index of the reply in this call that lists its votes.
local listed_by = {}

-- The ids that have a semaphore's votes. A list can be long, so later replies of the call refer to
-- the first.
local function list_votes(lock, command)
  if listed_by[lock.key] then return listed_by[lock.key] end

  listed_by[lock.key] = command.index
  return shared_votes(lock, -1)
end

-- The reply to a request that has the vote.
local function voted(lock, command, is_outranked, owners)
  -- After a grace, the clock is above every token that the node has forgotten (R8).
  local counter = raise(lock, math.max(command.floor, micros))

  if not is_outranked and not owners then return counter end
  return { 'voted', counter, is_outranked and 1 or 0, owners or NO_LIST }
end

-- The reply to a request that already had the vote. It may have been outranked since (R2).
local function still_voted(lock, command)
  local is_outranked = command.ticket and is_behind_head(lock, command.id, command.ticket)
  if lock.kind == locks then return voted(lock, command, is_outranked) end

  -- A vote that lapsed during the scan may be a holder's, so the list would prove nothing. The node
  -- forgets a lapse after a minute.
  local owners
  if command.since and math.max(lock.lapsed, now - MINUTE) <= command.since then
    owners = list_votes(lock, command)
  end

  local is_overfull = lock.used > lock.limit
  return voted(lock, command, is_outranked or is_overfull, owners)
end

-- The reply to a request that has a place.
local function waiting(lock, command, ticket)
  local ahead = redis.call('ZRANK', lock.queue, command.id)

  -- If there is room for the request, it is blocked by the head of the queue, which may be
  -- dead (F3).
  local blocked_for = lock.kind.time_left(lock)
  if lock.kind.has_room(lock, command.id) then
    local head_left = math.max(expiry_of(lock, head_of(lock)) - now, 0)
    blocked_for = math.min(blocked_for, head_left)
  end

  -- Only a try needs to know who is in its way (R11).
  local owners = NO_LIST
  local earlier = {}
  if command.name == 'try' and lock.kind == locks then
    owners = { name_of(lock.owner) }
  elseif command.name == 'try' then
    if ahead > 0 then
      earlier = redis.call('ZRANGE', lock.queue, 0, math.min(ahead, MOST_LISTED) - 1)
    end
    owners = list_votes(lock, command)
  end

  return { 'waiting', ticket, ahead, blocked_for, owners, earlier }
end

-- Gives a request its place with `ticket`, and serves the queue, which may give it the vote.
local function take_place(lock, command, ticket)
  raise(lock, command.floor)
  keep_place(lock, command.id, ticket, command.expiry)

  local is_served = hand_off(lock, command.hint, command.id)
  if is_served then return voted(lock, command) end
  return waiting(lock, command, ticket)
end

-- Handles a request that has no ticket yet.
local function first_round(lock, command, has_queue)
  -- A new request comes after those that are waiting, so serve them first (F4).
  if has_queue then
    hand_off(lock, command.hint)
    has_queue = head_of(lock)
  end

  local ticket = count(lock, command.hint)
  if not has_queue and lock.kind.has_room(lock, command.id) then
    lock.kind.give(lock, command.id, command.ttl)
    return voted(lock, command)
  end

  if command.name == 'try' and lock.kind == locks then
    local in_the_way = name_of(not has_queue and lock.owner)
    return { 'refused', ticket, locks.time_left(lock), { in_the_way } }
  end
  return take_place(lock, command, ticket)
end

local function enqueue(lock, command)
  local ticket = command.ticket
  if ticket then skip_memory_check(lock) end

  if command.name == 'give back' then lock.kind.remove(lock, command.id) end
  if lock.kind.prolong(lock, command.id, command.ttl) then return still_voted(lock, command) end

  local has_queue = head_of(lock)
  if has_queue then
    drop_ended_places(lock)
    -- A first round that is sent again keeps the ticket that it already has.
    ticket = ticket or tonumber(redis.call('ZSCORE', lock.queue, command.id))
  end

  if ticket then return take_place(lock, command, ticket) end
  return first_round(lock, command, has_queue)
end
