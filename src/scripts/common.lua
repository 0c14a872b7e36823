-- What the scripts share: a name's keys, and its queue. This file only defines functions.
--
-- A lock or a semaphore has these keys. Numbers are decimal, and times are ms on this node's clock.
--   key      a lock's plain Redlock key (locks.lua), or a semaphore's totals (permits.lua)
--   queue    sorted set: id -> ticket
--   waiters  sorted set: id -> its expiry, the time at which its place ends. A shared vote has a
--            negative score instead: minus the time at which the vote ends.
--   counter  its own counter, if it has one (counter.lua)
--
-- An id is <uuid>:<client>:<lease period>:<client name>:<unix ms>, followed by ':shared' for a
-- reader and by ':<weight>/<limit>' for a permit. The client's channel is 'redlock-fifo:<client>'.
--
-- The two lowest bits of an expiry are flags. 1 means that the client listens to its channel on
-- this node (R4). 2 means that the waiter was far from the front, so it seldom polls and must be
-- prompted (R13).
--
-- The sorted sets and the keys of shared votes get absolute expiries, because a replica of Redis 6
-- would count a duration on its own clock. Moving a hash slot still shifts expiries, so each renewal
-- checks or sets them again.
--
-- Redis skips its memory check once a script has written. Whatever keeps an existing lease or place
-- alive therefore begins with a write that needs no memory, so that it still works on a full
-- server (L6, F2).

local MINUTE = 60000

-- A whole number as text. Lua's own conversion keeps only 14 digits.
local function digits(number)
  return string.format('%.0f', number)
end

-- In `waiters`, this prefix and an id identify a lease that an operator has revoked.
local REVOKED = 'revoked:'

-- Reads the state of the keys from KEYS[first] on. `kind` is `locks` or `permits`: it manages their
-- votes.
local function open(first, kind, has_counter)
  local lock = {
    key = KEYS[first],
    queue = KEYS[first + 1],
    waiters = KEYS[first + 2],
    counter = has_counter and KEYS[first + 3],
    kind = kind,
    pushes = {},
  }
  kind.load(lock)
  return lock
end

-- A write that changes nothing and needs no memory; see the end of the header.
local function skip_memory_check(lock)
  redis.call('ZREM', lock.waiters, '')
end

-- Sets a string that expires at `ends`. Redis 6.0 lacks `PXAT`. `PX` makes the key expire even if
-- the second command is refused.
local function set_until(key, value, ends)
  redis.call('SET', key, value, 'PX', digits(math.max(ends - now, 1)))
  redis.call('PEXPIREAT', key, digits(ends))
end

-- Makes a sorted set last until `ends` or longer. Giving it twice the time saves the write on most
-- calls.
local function keep_until(set, ends)
  local left = math.max(ends - now, 100)
  if redis.call('PTTL', set) > left then return end

  -- Before Redis 7.2, the clock runs during a script. In a slow one, counting from `now` could
  -- shorten the set's life, or delete it.
  local clock = redis.call('TIME')
  local millis = clock[1] * 1000 + math.floor(clock[2] / 1000)
  redis.call('PEXPIREAT', set, digits(millis + 2 * left))
end

---- The counter (R8)

-- Raises the counter to `least` if it is lower, and returns it.
local function raise(lock, least)
  return raise_counter(lock.key, lock.counter, 0, least)
end

-- Advances the counter for a ticket or a vote. The hint is a little ahead of every node's clock, so
-- all nodes reach the same value.
local function count(lock, hint)
  return raise_counter(lock.key, lock.counter, 1, math.max(micros + 1, hint))
end

---- Shared votes, which readers and permits have

-- The score of `id` in `waiters`, or 0 if it has none. For a place, this is its expiry.
local function expiry_of(lock, id)
  return tonumber(redis.call('ZSCORE', lock.waiters, id) or 0)
end

-- When the shared vote of `id` ends; nil if it has none.
local function shared_end(lock, id)
  local ends = -expiry_of(lock, id)
  if ends > now then return ends end
  return nil
end

-- When the longest shared vote ends. If none is listed, the result is zero or less.
local function last_shared_end(lock)
  local _, lowest_score = unpack(redis.call('ZRANGE', lock.waiters, 0, 0, 'WITHSCORES'))
  return -tonumber(lowest_score or 0)
end

-- The ids that have shared votes, the longest first. A negative `most` lists all of them.
local function shared_votes(lock, most)
  return redis.call('ZRANGEBYSCORE', lock.waiters, '-inf', -now - 1, 'LIMIT', 0, most)
end

---- The queue (F1, F2, F3)

-- How many more waiters this call may examine. Long queues must not block the server, so later
-- calls do the rest.
local budget = 1000

-- The budget for one queue. Each queue gets a minimum, however much the earlier queues of the batch
-- have used.
local function queue_budget()
  return math.max(budget, 64)
end

-- The id of the first waiter; nil if the queue is empty.
local function head_of(lock)
  return redis.call('ZRANGE', lock.queue, 0, 0)[1]
end

-- Gives `id` a place until `expiry`, or renews its place.
local function keep_place(lock, id, ticket, expiry)
  redis.call('ZADD', lock.queue, ticket, id)
  redis.call('ZADD', lock.waiters, expiry, id)
  keep_until(lock.queue, expiry)
  keep_until(lock.waiters, expiry)
end

-- Removes the place of `id`. Returns whether it had one.
local function remove_place(lock, id)
  redis.call('ZREM', lock.waiters, id)
  return redis.call('ZREM', lock.queue, id) == 1
end

-- Drops the places that have ended, all together (F3).
local function drop_ended_places(lock)
  local ended = redis.call('ZRANGEBYSCORE', lock.waiters, 0, now, 'LIMIT', 0, queue_budget())
  if #ended == 0 then return end

  budget = budget - #ended
  redis.call('ZREM', lock.waiters, unpack(ended))
  redis.call('ZREM', lock.queue, unpack(ended))
end

---- The handoff (R3, R4)

local function channel_of(id)
  local client = string.match(id, '^[%x-]+:(%x+):')
  return 'redlock-fifo:' .. (client or '')
end

local function lease_period_of(id)
  return tonumber(string.match(id, '^[%x-]+:%x+:(%d+):'))
end

-- Queues a message to the client of `id`: its place with this expiry has got a vote. The client
-- that loads the script defines INCARNATION, which names the server that it is meant for. It is 0
-- in revoke.lua, whose pushes only prompt.
local function push(lock, id, expiry, counter)
  local text = INCARNATION .. ' ' .. digits(expiry) .. ' ' .. digits(counter) .. ' ' .. id
  lock.pushes[#lock.pushes + 1] = { channel = channel_of(id), text = text }
end

-- Queues a message that grants nothing, and only makes the request `id` query the node.
local function prompt(lock, id)
  push(lock, id, 0, 0)
end

local function prompt_head(lock)
  local head = head_of(lock)
  if head then prompt(lock, head) end
end

local function is_far(expiry)
  return expiry % 4 >= 2
end

-- Whether a waiter's place has ended, or its client no longer listens.
local function has_gone(id, expiry)
  if expiry <= now then return true end

  local has_listened = expiry % 2 == 1
  if not has_listened then return false end

  -- PUBLISH would also count pattern subscribers. If the user may not count subscribers, the reply
  -- has no count, and the waiter stays.
  local subscribers = redis.pcall('PUBSUB', 'NUMSUB', channel_of(id))[2]
  return subscribers == 0
end

-- Serves the queue in order while there is room: each waiter gets a vote for its lease period, and
-- a push. It never skips a waiter that is still present (F1). `caller` gets no push, and counts as
-- present. Returns whether `caller` was served.
local function hand_off(lock, hint, caller)
  local counter
  local has_served_caller = false

  for _ = 1, queue_budget() do
    local head = head_of(lock)
    if not head then return has_served_caller end
    local expiry = expiry_of(lock, head)

    if not lock.kind.has_room(lock, head) then
      -- The first waiter must learn that it is first, because it polls in case the holder
      -- dies (L2).
      if is_far(expiry) and head ~= caller then prompt(lock, head) end
      return has_served_caller
    end

    budget = budget - 1
    remove_place(lock, head)

    if head == caller or not has_gone(head, expiry) then
      -- Waiters that are served together share one step of the counter.
      counter = counter or count(lock, hint)
      lock.kind.give(lock, head, lease_period_of(head))

      if head == caller then
        has_served_caller = true
      elseif is_far(expiry) then
        -- A far expiry may have been used twice, so it cannot announce a vote (R3).
        push(lock, head, 0, counter)
      else
        push(lock, head, expiry, counter)
      end
    end
  end

  -- The budget is used up. The next waiter's own call continues the handoff.
  prompt_head(lock)
  return has_served_caller
end

-- Stores what has changed, and then publishes. A script that fails is not rolled back, so the order
-- matters.
local function close(lock)
  lock.kind.save(lock)
  for _, message in ipairs(lock.pushes) do
    redis.pcall('PUBLISH', message.channel, message.text)
  end
end
