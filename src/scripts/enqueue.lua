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

-- The name under which a try for a lock sees what blocks it. Another client's value may be of any
-- length.
local function name_of(owner) return owner and string.sub(owner, 1, 64) or 'a queue' end

-- Whether the head of the queue comes before the ticket `ticket` of `id`. Ties are broken as in a
-- sorted set, by the bytes of the ids; Lua's `<` would use the server's locale.
local function is_behind_head(lock, id, ticket)
  local head, score = unpack(redis.call('ZRANGE', lock.queue, 0, 0, 'WITHSCORES'))
  if not head then return false end
  if tonumber(score) ~= ticket then return tonumber(score) < ticket end
  for i = 1, math.min(#head, #id) do
    local theirs, ours = string.byte(head, i), string.byte(id, i)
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

-- The counter is raised to the clock, which after a grace is above every token that the node has
-- forgotten (R8).
local function voted(lock, command, is_outranked, owners)
  local counter = raise(lock, math.max(command.floor, micros))
  return (is_outranked or owners) and { 'voted', counter, is_outranked and 1 or 0, owners or 0 } or counter
end

-- The reply to a request that already had the vote.
local function still_voted(lock, command)
  local is_outranked = command.ticket and is_behind_head(lock, command.id, command.ticket)
  if lock.kind ~= permits then return voted(lock, command, is_outranked) end
  -- A vote that lapsed during the scan may be a holder's, so the list would prove nothing. The node
  -- forgets a lapse after a minute.
  local may_list = command.since and math.max(lock.lapsed, now - MINUTE) <= command.since
  return voted(lock, command, is_outranked or lock.used > lock.limit, may_list and list_votes(lock, command))
end

-- The reply to a request that has a place. If there is room for it, it is blocked by the head of
-- the queue, which may be dead (F3).
local function waiting(lock, command, ticket)
  local ahead, blocked_for = redis.call('ZRANK', lock.queue, command.id), lock.kind.time_left(lock)
  if lock.kind.has_room(lock, command.id) then
    blocked_for = math.min(blocked_for, math.max(expiry_of(lock, head_of(lock)) - now, 0))
  end
  if command.name ~= 'try' then return { 'waiting', ticket, ahead, blocked_for, 0, {} } end
  if lock.kind == locks then
    return { 'waiting', ticket, ahead, blocked_for, { name_of(lock.owner) }, {} }
  end
  local earlier = ahead > 0 and redis.call('ZRANGE', lock.queue, 0, math.min(ahead, MOST_LISTED) - 1) or {}
  return { 'waiting', ticket, ahead, blocked_for, list_votes(lock, command), earlier }
end

local function enqueue(lock, command)
  local id, ticket, kind = command.id, command.ticket, lock.kind
  if ticket then skip_memory_check(lock) end
  if command.name == 'give back' then kind.remove(lock, id) end
  if kind.prolong(lock, id, command.ttl) then return still_voted(lock, command) end

  local has_queue = head_of(lock)
  if has_queue then
    drop_ended_places(lock)
    -- A first round that is sent again keeps the ticket that it already has.
    ticket = ticket or tonumber(redis.call('ZSCORE', lock.queue, id))
  end
  if not ticket then
    -- A new request comes after those that are waiting, so serve them first (F4).
    if has_queue then
      hand_off(lock, command.hint)
      has_queue = head_of(lock)
    end
    ticket = count(lock, command.hint)
    if not has_queue and kind.has_room(lock, id) then
      kind.give(lock, id, command.ttl)
      return voted(lock, command)
    end
    if command.name == 'try' and kind == locks then
      return { 'refused', ticket, kind.time_left(lock), { name_of(not has_queue and lock.owner) } }
    end
  end

  raise(lock, command.floor)
  keep_place(lock, id, ticket, command.expiry)
  if hand_off(lock, command.hint, id) then return voted(lock, command) end
  return waiting(lock, command, ticket)
end
