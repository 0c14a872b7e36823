-- Prolongs a holder's vote, and raises the counter to its fencing token. A vote is never shortened.
--
-- Only a repair creates a vote. It restores the vote on a node that forgot it or gave it to a waiter.
--
-- KEYS, ARGV  as in common.lua; each command has these arguments:
--   id
--   ttl        ms; 0 only checks the vote
--   token      the fencing token
--   is_repair  1 for a repair
-- answer
--   {'stands', counter}
--   {'in line', PTTL of the lock key}  another request has the vote, and the repair is first in line for it; or
--                                      the reader was revoked
--   {'gone'}                           the vote is not here
--
-- Upholds S2, S4, L5.

-- Puts the holder first in line, with number 0, and prompts the requests that have votes. They learn that they are
-- outranked, and give the votes back (L5).
local function ask_back(lock, holder, id, ttl)
  skip_memory_check(lock)
  keep_place(lock, holder, id, 0, ttl)
  local others = { holder }
  if holder == SHARED then
    others = redis.call('ZRANGEBYSCORE', lock.waiters, '-inf', -now - 1, 'LIMIT', 0, line_budget())
  end
  budget = budget - #others
  for _, other in ipairs(others) do prompt(other) end
  return { 'in line', redis.call('PTTL', lock.key) }
end

local function extend(lock, id, ttl, token, is_repair)
  ttl, token, is_repair = tonumber(ttl), tonumber(token), is_repair == '1'
  local holder = holder_of(lock)
  if prolong_vote(lock, holder, id, ttl) then return { 'stands', count_to(lock, token) } end
  if not is_repair then
    hand_off(lock, holder)
    return { 'gone' }
  end

  -- A reader whose vote was taken away must wait until that vote has run out, as a writer must.
  if shared_end(lock, holder, TAKEN_AWAY .. ':' .. id) then return { 'in line', redis.call('PTTL', lock.key) } end
  -- A reader joins the other readers even if a writer is waiting.
  if not is_open_to(holder, id) then return ask_back(lock, holder, id, ttl) end
  remove_place(lock, id)
  -- A lease may start on the vote of a late repair, and must not repeat a newer token (S2, S7).
  if not holder then count(lock) end
  give_vote(lock, holder, id, ttl)
  return { 'stands', count_to(lock, token) }
end

return run_batch(extend, 4)
