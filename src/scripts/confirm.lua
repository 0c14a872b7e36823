-- The commands of a holder (R7); batch.lua lists their arguments and replies.
--
--   confirm  Prolongs the vote. It never shortens a vote, and never creates one.
--   repair   The same, but restores the vote on a node that forgot it or gave it to a waiter.
--
-- Upholds S2, S4, L5, L6.

-- Puts the holder first in the queue, and prompts the requests that have votes. They learn that
-- they are outranked, and give the votes back (R2).
local function ask_back(lock, command)
  raise(lock, command.floor)
  keep_place(lock, command.id, 0, command.expiry)
  local owners = lock.owner == SHARED and shared_votes(lock, queue_budget()) or { lock.owner }
  budget = budget - #owners
  for _, owner in ipairs(owners) do push(lock, owner, 0, 0) end
  return waiting(lock, command, 0)
end

local function confirm(lock, command)
  local id, kind = command.id, lock.kind
  skip_memory_check(lock)
  if kind.prolong(lock, id, command.ttl) then return voted(lock, command) end
  if expiry_of(lock, REVOKED .. id) > now then return { 'revoked' } end
  if command.name == 'confirm' then return { 'gone' } end

  -- A reader joins the other readers even if a writer is waiting. A permit may overfill the node;
  -- the requests that have votes there but no permit then give their votes back.
  if kind == locks and not locks.has_room(lock, id) then return ask_back(lock, command) end
  remove_place(lock, id)
  count(lock, command.hint)
  kind.give(lock, id, command.ttl)
  return voted(lock, command)
end
