-- Takes over the vote of a holder that has handed its lock over. Nobody else's place in line is touched.
--
-- The 15th character of a holder id depends on whether the node pushes to its client, so both variants are tried.
--
-- group:  id, ttl ms, id of the previous holder
-- answer: {1, seq, ms left of the vote, 0}  granted
--         {0, ms left of the holder}        the previous holder does not have this vote
-- Upholds S9, S2, S4.

local function take_over(lock, queue, waiters, seq, id, ttl, before)
  local holder, left = holder_of(lock, waiters), redis.call('PTTL', lock)
  local has = prolong(lock, waiters, holder, id, ttl)
  if has then return { 1, count(seq, 0), has, 0 } end
  if left < 0 or is_shared(id) ~= is_shared(before) then return { 0, left } end
  for _, version in ipairs({ '4', '8' }) do
    local other = string.sub(before, 1, 14) .. version .. string.sub(before, 16)
    if holder == other or shared_end(waiters, holder, other) then
      -- The new holder may be queued here. ZREM goes first, so that the later writes succeed when memory is full.
      redis.call('ZREM', queue, id)
      redis.call('ZREM', waiters, id, other)
      give(lock, waiters, holder, id, ttl)
      return { 1, count(seq), ttl, 0 }
    end
  end
  return { 0, left }
end

for g = 0, #KEYS / 4 - 1 do
  local k, a = 4 * g, 5 + 3 * g
  local lock, queue, waiters, seq = KEYS[k + 1], KEYS[k + 2], KEYS[k + 3], KEYS[k + 4]
  answers[g + 2] = take_over(lock, queue, waiters, seq, ARGV[a + 1], tonumber(ARGV[a + 2]), ARGV[a + 3])
end
return answers
