-- Reports the holder and the waiters. Changes nothing.
--
-- KEYS: lock, queue, waiters, seq
-- ARGV[1] the maximum number of waiters, and of readers, to list
-- answer: {ms clock, holder or '', ms left of it, seq or 0, waiters in all, then id, number and ms clock
--          when the waiter ttl ends of each waiter in order}
-- While readers hold the lock, the holder is a list: the id and the ms left of each, the longest first.

-- Truncate the value, since another client's may be of any length. Our own ids are always shorter.
local holder = string.sub(redis.call('GET', KEYS[1]) or '', 1, 1024)
if holder == SHARED and last_end(KEYS[3]) > now then
  holder = redis.call('ZRANGEBYSCORE', KEYS[3], '-inf', -now - 1, 'WITHSCORES', 'LIMIT', 0, ARGV[1])
  for i = 2, #holder, 2 do holder[i] = -tonumber(holder[i]) - now end
end
local answer = { now, holder, redis.call('PTTL', KEYS[1]),
  tonumber(redis.call('GET', KEYS[4])) or 0, redis.call('ZCARD', KEYS[2]) }
local line = redis.call('ZRANGE', KEYS[2], 0, ARGV[1] - 1, 'WITHSCORES')
for i = 1, #line, 2 do
  answer[#answer + 1] = line[i]
  answer[#answer + 1] = tonumber(line[i + 1])
  answer[#answer + 1] = tonumber(redis.call('ZSCORE', KEYS[3], line[i])) or 0
end
return answer
