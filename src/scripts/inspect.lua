-- Reports the votes and the queue of a lock or a semaphore. Changes nothing.
--
-- KEYS    its first three keys; see common.lua
-- ARGV    most          how many shared votes, and how many waiters, to list at most
--         is_semaphore  1 or 0
-- reply   {clock, {'report', the writer's id or '', its ms left, waiters in all, shared, queued}}
--           shared  {id, ms left} for each shared vote, the longest first
--           queued  {id, ticket, ms left of its place} for each waiter, in order

local most, is_semaphore = tonumber(ARGV[1]), ARGV[2] == '1'
local lock = { key = KEYS[1], queue = KEYS[2], waiters = KEYS[3] }

-- Another client's value may be of any length. Our own ids are always shorter than this.
local owner = is_semaphore and '' or string.sub(redis.call('GET', lock.key) or '', 1, 1024)

local shared = {}
for i, id in ipairs((is_semaphore or owner == SHARED) and shared_votes(lock, most) or {}) do
  shared[i] = { id, shared_end(lock, id) - now }
end

local queued = {}
for i, id in ipairs(redis.call('ZRANGE', lock.queue, 0, most - 1)) do
  queued[i] = { id, tonumber(redis.call('ZSCORE', lock.queue, id)), math.max(expiry_of(lock, id) - now, 0) }
end

local left, waiting = redis.call('PTTL', lock.key), redis.call('ZCARD', lock.queue)
if left == -1 then return { now, { 'error', 'WRONGTYPE a key without an expiry is not a lock' } } end
return { now, { 'report', #shared > 0 and '' or owner, math.max(left, 0), waiting, shared, queued } }
