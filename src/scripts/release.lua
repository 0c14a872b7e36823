-- Removes a request's vote or ticket.
--
-- In this form, a final release has no deadline (ARGV[1] is 0), because it is harmless however late it runs. If the
-- request may rejoin the line, the release has a deadline, so that it cannot remove a newer vote or ticket.
--
-- group:  id
-- answer: 2 a vote, 1 a ticket, 0 nothing was here
-- Upholds S4, C1, C3.

local function release(lock, queue, waiters, seq, id)
  local holder = ARGV.head and id or holder_of(lock, waiters)
  if holder == id then
    local head = ARGV.head or redis.call('ZPOPMIN', queue)
    ARGV.head = head[1] and head
    if not (head[1] and settle(lock, queue, waiters, seq, false)) then redis.call('DEL', lock) end
    return 2
  end
  local had = shared_end(waiters, holder, id) and 2 or redis.call('ZREM', queue, id)
  redis.call('ZREM', waiters, id)
  if had == 2 then holder = sync_shared_key(lock, waiters) end
  settle(lock, queue, waiters, seq, holder)
  return had
end

for g = 0, #KEYS / 4 - 1 do
  local k = 4 * g
  answers[g + 2] = release(KEYS[k + 1], KEYS[k + 2], KEYS[k + 3], KEYS[k + 4], ARGV[6 + g])
end
return answers
