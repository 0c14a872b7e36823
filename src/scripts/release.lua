-- The command `release`: removes a request's vote or place, and passes the lock on. With a ttl,
-- the vote stays for that long instead. batch.lua lists the arguments and replies.
--
-- Upholds S4, C1, C3.

local function release(lock, command)
  local had_vote = lock.kind.remove(lock, command.id)
  if had_vote and command.ttl then
    lock.kind.give(lock, command.id, command.ttl)
    -- No script runs when the vote expires, so the first waiter must learn when to poll.
    prompt_head(lock)
  end

  -- A request that has neither may have been revoked, and needs that note no longer.
  local was_found = had_vote or remove_place(lock, command.id)
  if not was_found then
    redis.call('ZREM', lock.waiters, REVOKED .. command.id)
  end

  hand_off(lock, command.hint)
  return was_found and 1 or 0
end
