-- The fast path for a lock with no holder or waiters. This is by far the most frequent call, so it runs before anything
-- else is defined. All other cases fall through to `enqueue`, which has the same KEYS and ARGV.
--
-- answer: the counter; the vote is granted for the full ttl
-- Upholds F4, S2, S4.

if #KEYS == 4 and ARGV[8] == '' and ARGV[11] == '0' and ARGV[2] ~= '0' and string.sub(ARGV[7], -7) ~= ':shared'
  and redis.call('ZCARD', KEYS[2]) == 0 then
  local clock = redis.call('TIME')
  -- Use pcall, because running out of memory must not fail a request that already has the vote.
  local set = clock[1] * 1000 + clock[2] / 1000 < ARGV[1] + 1
    and redis.pcall('SET', KEYS[1], ARGV[7], 'NX', 'PX', ARGV[9])
  if set and set.ok then
    local seq = redis.call('INCR', KEYS[4])
    if seq >= tonumber(ARGV[3]) then return seq end
    local left = seq > 1 and redis.call('PTTL', KEYS[4]) or 0
    seq = math.max(seq, ARGV[2])
    redis.call('SET', KEYS[4], string.format('%.0f', seq), 'PX', math.max(ARGV[4], left))
    return seq
  end
end

