-- Stores a semaphore's number of permits for a minute, so that clients can warn if they disagree.
--
-- KEYS: the counter key of `<semaphore>:redlock-fifo:permits`
-- ARGV[1] the number of permits
-- answer: {ms clock, the previous number or 0}

local clock = redis.call('TIME')
local before = redis.call('SET', KEYS[1], ARGV[1], 'PX', 60000, 'GET')
return { math.floor((clock[1] * 1000000 + clock[2]) / 1000), tonumber(before) or 0 }
