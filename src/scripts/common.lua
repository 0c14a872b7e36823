-- What the scripts share. The client puts this file in front of `enqueue`, `extend`, `release`, `inspect` and
-- `take_away`. It reads the arguments and the clock, and defines functions; only the script after it acts.
--
-- A call carries a batch of commands of one kind. Numbers are decimal, and times are on this node's clock.
--
-- KEYS    four for each command:
--           key      the lock key, a plain Redlock key. Its value is the id that has this node's vote, or SHARED.
--           queue    sorted set: id -> ticket number
--           waiters  sorted set: id -> the ms at which its place ends. A reader with a vote has a negative score
--                    instead: minus the ms at which the vote ends.
--           counter  the source of ticket numbers and fencing tokens
-- ARGV    six values for the whole call, then the arguments of each command as its script lists them:
--           deadline    ms; a later call does nothing (S4). 0 means that there is none.
--           start       us; a counter's first value (S2). 0 means this node's clock.
--           floor       us; a counter below it is old, and starts again (S2)
--           keep        ms; the lifetime of a new counter
--           unheard     ms; how long a vote lasts if its push had no subscriber (F3)
--           waiter_ttl  ms; how long a place lasts without a keep-alive (F2, F3)
-- answer  {clock in ms, one answer for each command}, or only {clock} after the deadline. Each command's answer is a
--         list that begins with a word. A command that fails answers {'error', message}, and the others still run.
-- pushes  '<ms at which the place ends> <counter> <id>' on the waiter's channel announces a vote. '0 0 <id>' prompts
--         the waiter to poll.
--
-- An id is <uuid>:push-<client>:<client name>:<unix ms>, followed by ':shared' for a reader. The client listens on the
-- channel 'redlock-fifo:<client>'. On a node where it cannot listen, its ids say 'poll' instead of 'push'.
--
-- Redis skips its memory check once a script has written. Whatever keeps an existing lease or place alive therefore
-- begins with a write that needs no memory, so that it still works on a full server (L6, F2).

local deadline, start, floor = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local keep, unheard, waiter_ttl = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local CALL_ARGUMENTS = 6

local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)
if start == 0 then start = micros end

-- The value of the lock key while readers have this node's votes. The key expires with the longest of them (S6).
local SHARED = 'redlock-fifo:shared'
local READER_SUFFIX = ':shared'

-- What stands in for a holder whose vote an operator has taken away. A reader's id follows after a colon.
local TAKEN_AWAY = 'taken away'

-- The longest waiter ttl that a client accepts, in ms.
local LONGEST_PLACE = 3600000

-- Runs `command(lock, arguments...)` for each command of the batch. `width` is the number of its arguments.
local function run_batch(command, width)
  local answers = { now }
  if deadline > 0 and now > deadline then return answers end
  for i = 1, #KEYS / 4 do
    local key, queue, waiters, counter = unpack(KEYS, 4 * i - 3, 4 * i)
    local lock = { key = key, queue = queue, waiters = waiters, counter = counter }
    local last = CALL_ARGUMENTS + i * width
    local ok, answer = pcall(command, lock, unpack(ARGV, last - width + 1, last))
    -- Depending on the server, an error is a string or a table.
    answers[i + 1] = ok and answer or { 'error', type(answer) == 'table' and answer.err or answer }
  end
  return answers
end

-- A whole number as text. Lua's own conversion keeps only 14 digits, and a counter has 16.
local function digits(number) return string.format('%.0f', number) end

-- A write that changes nothing and needs no memory; see the end of the header.
local function skip_memory_check(lock) redis.call('ZREM', lock.waiters, '') end

---- The counter (S2)

-- Stores and returns the counter, which has just been read as `found` and must reach `least`. A counter that is
-- missing, old, or from an earlier server run starts again from the clock, which also renews its expiry. A counter
-- that is ahead of the clock is kept until the clock has passed it. Neither the value nor the expiry is ever lowered.
local function store_counter(lock, found, least)
  local value = math.max(found, least)
  if found <= 1 or found < floor then value = math.max(value, start) end
  if value == found and value <= start then return value end
  local ahead = math.max(0, math.ceil((value - start) / 1000))
  local left = digits(math.max(keep + ahead, redis.call('PTTL', lock.counter)))
  -- PEXPIRE needs no memory.
  redis.call('PEXPIRE', lock.counter, left)
  if value ~= found then redis.call('SET', lock.counter, digits(value), 'PX', left) end
  return value
end

-- Raises the counter by one, and returns it.
local function count(lock) return store_counter(lock, redis.call('INCR', lock.counter), 0) end

-- Raises the counter to `least` if it is lower, and returns it.
local function count_to(lock, least)
  return store_counter(lock, tonumber(redis.call('GET', lock.counter) or 0) or 0, least)
end

---- Votes (S1, S6)

local function is_reader(id) return string.sub(id, -#READER_SUFFIX) == READER_SUFFIX end

-- When the longest shared vote ends.
local function last_shared_end(lock)
  return -tonumber(redis.call('ZRANGE', lock.waiters, 0, 0, 'WITHSCORES')[2] or 0)
end

-- The value of the lock key, or false if it is free. If the list of readers was deleted, those readers may still be
-- working. The key is then treated as another client's, so that no script removes it early.
local function holder_of(lock)
  local holder = redis.call('GET', lock.key)
  if holder == SHARED and last_shared_end(lock) <= now then return 'unknown readers' end
  return holder
end

-- Whether `holder` leaves room for a vote for `id`.
local function is_open_to(holder, id) return not holder or holder == SHARED and is_reader(id) end

-- Whether `holder` leaves room for any vote.
local function is_open(holder) return not holder or holder == SHARED end

-- When the shared vote of `id` ends; false if it has none.
local function shared_end(lock, holder, id)
  local ends = holder == SHARED and is_reader(id) and -tonumber(redis.call('ZSCORE', lock.waiters, id) or 0)
  return ends and ends > now and ends
end

-- Removes the shared votes that have ended. If the lock key is free, that is all of them: votes from before a `DEL`
-- must not come back with the next reader.
local function drop_ended_readers(lock, holder)
  redis.call('ZREMRANGEBYSCORE', lock.waiters, holder and -now or '-inf', -1)
end

-- Makes the lock key expire with the longest shared vote, or deletes it if there is none. Returns the new holder.
local function sync_shared_key(lock)
  local ends = last_shared_end(lock)
  if ends <= now then
    redis.call('DEL', lock.key)
    drop_ended_readers(lock, false)
    return false
  end
  redis.call('SET', lock.key, SHARED, 'PXAT', digits(ends))
  if redis.call('PTTL', lock.waiters) <= ends - now then
    redis.call('PEXPIRE', lock.waiters, digits(ends - now + 1))
  end
  return SHARED
end

-- Gives a writer, or any number of readers, votes for `spans[id]` ms. The lock must be open to them, or theirs already.
-- Returns the new holder.
local function give_votes(lock, holder, ids, spans)
  local first = ids[1]
  if not is_reader(first) then
    redis.call('SET', lock.key, first, 'PX', digits(spans[first]))
    return first
  end
  drop_ended_readers(lock, holder)
  for _, id in ipairs(ids) do redis.call('ZADD', lock.waiters, -(now + spans[id]), id) end
  return sync_shared_key(lock)
end

local function give_vote(lock, holder, id, span) return give_votes(lock, holder, { id }, { [id] = span }) end

-- Makes the vote of `id` last for at least `span` ms. Returns the ms that it has left; false if `id` has no vote.
local function prolong_vote(lock, holder, id, span)
  if holder == id then
    local left = span > 0 and redis.call('PTTL', lock.key) or 0
    if left < span then redis.call('PEXPIRE', lock.key, digits(span)) end
    return math.max(left, span)
  end
  local ends = shared_end(lock, holder, id)
  if not ends then return false end
  if ends < now + span then give_vote(lock, holder, id, span) end
  return math.max(ends - now, span)
end

-- Removes the vote of `id`, and no other (S4). Returns whether there was one, and the new holder.
local function remove_vote(lock, holder, id)
  if holder == id then
    redis.call('DEL', lock.key)
    return true, false
  end
  if not shared_end(lock, holder, id) then return false, holder end
  redis.call('ZREM', lock.waiters, id)
  return true, sync_shared_key(lock)
end

---- The line (F1, F2, F3)

-- How many more waiters this call may examine. Long lines of dead waiters must not block the server, so the rest is
-- left to later calls.
local budget = 1000

-- The budget for one line. Each line gets a minimum, however much the earlier lines of the batch have used.
local function line_budget() return math.max(budget, 64) end

-- Gives `id` the place `number` for `span` ms.
local function keep_place(lock, holder, id, number, span)
  redis.call('ZADD', lock.queue, number, id)
  redis.call('ZADD', lock.waiters, now + span, id)
  -- Both keys must outlast the place. Giving them twice as long saves this on most keep-alives.
  if redis.call('PTTL', lock.queue) < span or redis.call('PTTL', lock.waiters) < span then
    local for_readers = holder == SHARED and redis.call('PTTL', lock.waiters) or 0
    redis.call('PEXPIRE', lock.queue, digits(2 * span))
    redis.call('PEXPIRE', lock.waiters, digits(math.max(2 * span, for_readers)))
  end
end

-- Removes the place of `id`. Returns whether it had one.
local function remove_place(lock, id)
  redis.call('ZREM', lock.waiters, id)
  return redis.call('ZREM', lock.queue, id) == 1
end

-- Drops the places that have ended, all together (F3). Returns how many there were.
local function drop_dead_waiters(lock)
  local dead = redis.call('ZRANGEBYSCORE', lock.waiters, 0, now, 'LIMIT', 0, line_budget())
  if #dead == 0 then return 0 end
  budget = budget - #dead
  redis.call('ZREM', lock.waiters, unpack(dead))
  return redis.call('ZREM', lock.queue, unpack(dead))
end

---- The handoff (F1, F3, F5)

-- The channel of the client that made `id`; nil if that client polls.
local function channel_of(id)
  local client = string.match(id, '^[%x-]+:push%-(%x+):')
  return client and 'redlock-fifo:' .. client
end

-- Pushes a message to a waiter. Returns false only if its client should be listening and is not. PUBLISH also counts
-- pattern subscribers, which are not waiters, so its count is used only if the user may not run PUBSUB NUMSUB.
local function push(id, ends, counter)
  local channel = channel_of(id)
  if not channel then return true end
  local listeners = redis.pcall('PUBLISH', channel, digits(ends) .. ' ' .. digits(counter) .. ' ' .. id)
  return listeners ~= 0 and redis.pcall('PUBSUB', 'NUMSUB', channel)[2] ~= 0
end

local function prompt(id) return push(id, 0, 0) end

-- Called when the client of `deaf` was not listening, so its process is probably gone. Makes that client's places end
-- with its shortened vote, and does the same for later clients until one listens. All dead processes together thus
-- cause the delay only once (F3). A live process that missed its push polls before then, and keeps its places.
local function cut_places_short(lock, deaf)
  local is_deaf, found_listener = { [channel_of(deaf)] = true }, false
  local line = redis.call('ZRANGE', lock.queue, 0, line_budget() - 1)
  budget = budget - #line
  for _, id in ipairs(line) do
    local channel = channel_of(id)
    if channel and not is_deaf[channel] and not found_listener then
      found_listener = prompt(id)
      is_deaf[channel] = not found_listener
    end
    if is_deaf[channel] then redis.call('ZADD', lock.waiters, 'XX', 'LT', now + unheard, id) end
  end
end

-- The queues in which this call has run out of budget while admitting readers. It admits no more of them.
local has_more_readers = {}

-- Dequeues the next writer, or all readers up to the next writer. Returns their ids, and when each one's place ends.
local function dequeue(lock, holder)
  local stop_at, turn, ends = budget - line_budget(), {}, {}
  while budget > stop_at do
    budget = budget - 1
    local head = redis.call('ZRANGE', lock.queue, 0, 0)[1]
    if not head then break end
    ends[head] = tonumber(redis.call('ZSCORE', lock.waiters, head) or 0)
    if ends[head] <= now then
      remove_place(lock, head)
      drop_dead_waiters(lock)
    elseif is_open_to(holder, head) then
      remove_place(lock, head)
      turn[#turn + 1] = head
      if not is_reader(head) then break end
      holder = SHARED
    else
      break
    end
  end
  has_more_readers[lock.queue] = holder == SHARED and budget <= stop_at
  return turn, ends
end

-- If the lock is open, gives the next waiters votes for the rest of their places, and tells them. If `caller` is among
-- them, its vote lasts `caller_span` ms and is not pushed. Returns the new holder.
local function hand_off(lock, holder, caller, caller_span)
  if not is_open(holder) then return holder end
  if holder == SHARED and has_more_readers[lock.queue] then return holder end
  local turn, ends = dequeue(lock, holder)
  if #turn == 0 then return holder end
  local counter, spans = count(lock), {}
  for _, id in ipairs(turn) do
    spans[id] = id == caller and caller_span or math.min(ends[id] - now, LONGEST_PLACE)
  end
  -- A script that fails is not rolled back, so the votes are stored before they are announced.
  holder = give_votes(lock, holder, turn, spans)
  local deaf = nil
  for _, id in ipairs(turn) do
    if id ~= caller and not push(id, ends[id], counter) then
      deaf, spans[id] = id, math.min(spans[id], unheard)
    end
  end
  if deaf then give_votes(lock, holder, turn, spans) end
  -- The next waiter's own call admits the readers that this one had no budget for.
  local next_waiter = has_more_readers[lock.queue] and redis.call('ZRANGE', lock.queue, 0, 0)[1]
  if next_waiter and not prompt(next_waiter) then deaf = next_waiter end
  if deaf then cut_places_short(lock, deaf) end
  return holder
end
