-- Removes a request's vote or place, and passes the lock on.
--
-- The release of a request that has ended has no deadline, because it is harmless however late it runs. If the request
-- may rejoin the line, the release has a deadline, so that it cannot remove a newer vote or place.
--
-- KEYS, ARGV  as in common.lua; each command has one argument:
--   id
-- answer
--   {'vote'}, {'ticket'} or {'nothing'}: what the request had here
--
-- Upholds S4, C1, C3.

local function release(lock, id)
  local had_vote, holder = remove_vote(lock, holder_of(lock), id)
  local had_place = not had_vote and remove_place(lock, id)
  hand_off(lock, holder)
  return { had_vote and 'vote' or had_place and 'ticket' or 'nothing' }
end

return run_batch(release, 1)
