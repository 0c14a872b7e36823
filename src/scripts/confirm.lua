-- The commands of a holder (R7); batch.lua lists their arguments and replies.
--
--   confirm  Prolongs the vote. It never shortens a vote, and never creates one.
--   repair   The same, but restores the vote on a node that forgot it or gave it to a waiter.
--
-- Upholds S2, S4, L5, L6.

-- The ticket of a holder that waits for its vote. It comes before all others.
local REPAIR_TICKET = 0

-- Puts the holder first in the queue, and prompts the requests that have votes. They learn that
-- they are outranked, and give the votes back (R2).
local function ask_back(lock, command)
  raise(lock, command.floor)
  keep_place(lock, command.id, REPAIR_TICKET, command.expiry)

  local owners = { lock.owner }
  if lock.owner == SHARED then
    owners = shared_votes(lock, queue_budget())
  end
  budget = budget - #owners
  for _, owner in ipairs(owners) do
    prompt(lock, owner)
  end

  return waiting(lock, command, REPAIR_TICKET)
end

-- Gives the holder its vote again, ahead of the queue. A reader joins the other readers even if a
-- writer is waiting.
local function repair(lock, command)
  -- A permit may overfill the node. The requests that have votes there but no permit then give
  -- their votes back.
  if lock.kind == locks and not locks.has_room(lock, command.id) then
    return ask_back(lock, command)
  end

  remove_place(lock, command.id)
  count(lock, command.hint)
  lock.kind.give(lock, command.id, command.ttl)
  return voted(lock, command)
end

local function confirm(lock, command)
  skip_memory_check(lock)
  if lock.kind.prolong(lock, command.id, command.ttl) then return voted(lock, command) end

  -- The vote is gone. If an operator has taken it away, it must not be repaired.
  if expiry_of(lock, REVOKED .. command.id) > now then return { 'revoked' } end
  if command.name == 'repair' then return repair(lock, command) end
  return { 'gone' }
end
