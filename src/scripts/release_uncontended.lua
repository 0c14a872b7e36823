-- The fast path for releasing a lock with no waiters. All other cases fall through to `release`, which has the same
-- KEYS and ARGV.
--
-- answer: 2 (a vote was released)
-- Upholds S4, C3.

if #KEYS == 4 and ARGV[1] == '0' and redis.call('ZCARD', KEYS[2]) == 0 and redis.call('GET', KEYS[1]) == ARGV[6] then
  redis.call('DEL', KEYS[1])
  return 2
end

