-- Reports the votes and the queue of a lock or a semaphore. Changes nothing.
--
-- KEYS    its first three keys; see common.lua
-- ARGV    call          the call's number
--         most          how many shared votes, and how many waiters, to list at most
--         is_semaphore  1 or 0
-- reply   {call, clock, {'report', the writer's id or '', its ms left, all waiters, shared, queued}}
--           shared  {id, ms left} for each shared vote, the longest first
--           queued  {id, ticket, ms left of its place} for each waiter, in order

local call = ARGV[1]
local most = tonumber(ARGV[2])
local is_semaphore = ARGV[3] == '1'
local lock = { key = KEYS[1], queue = KEYS[2], waiters = KEYS[3] }

-- Another client's value may be of any length. Our own ids are always shorter than this.
local owner = ''
if not is_semaphore then
  owner = string.sub(redis.call('GET', lock.key) or '', 1, 1024)
end

local shared = {}
if is_semaphore or owner == SHARED then
  for i, id in ipairs(shared_votes(lock, most)) do
    shared[i] = { id, shared_end(lock, id) - now }
  end
end

-- If the readers' list was deleted, their placeholder is reported as the writer.
if #shared > 0 then owner = '' end

local queued = {}
for i, id in ipairs(redis.call('ZRANGE', lock.queue, 0, most - 1)) do
  local ticket = tonumber(redis.call('ZSCORE', lock.queue, id))
  local place_left = math.max(expiry_of(lock, id) - now, 0)
  queued[i] = { id, ticket, place_left }
end

local left = redis.call('PTTL', lock.key)
local waiting = redis.call('ZCARD', lock.queue)
if left == -1 then
  return { call, now, { 'error', 'WRONGTYPE a key without an expiry is not a lock' } }
end
return { call, now, { 'report', owner, math.max(left, 0), waiting, shared, queued } }
