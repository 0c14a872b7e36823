-- Code shared by `enqueue`, `extend` and `release`. The client prepends it to each of them.
--
-- Every call starts with the same values:
--   ARGV[1] deadline  ms of this node's clock after which nothing is done; 0: none   (S4)
--   ARGV[2] start     us; a counter's initial value; 0: this node's own clock        (S2)
--   ARGV[3] floor     us; a counter below it is old, and starts again                (S2)
--   ARGV[4] keep      ms; the lifetime of a new counter
--   ARGV[5] unheard   ms; how long a vote lasts if its push had no subscriber        (F3)
-- followed by one group of values for each group of four KEYS: lock, queue, waiters, seq.
-- The answer is an array: this node's clock in ms, then one answer per group. A late call returns only the clock.

if tonumber(ARGV[1]) > 0 and now > tonumber(ARGV[1]) then return { now } end
local answers = { now }
local start, floor, keep, unheard = tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5])
if start == 0 then start = micros end

-- How many more waiters this call may examine or drop. Long lines of dead waiters must not block the server, so any
-- remaining work is left to later calls.
local budget = 1000

-- The budget for one line. Each line gets a minimum, however much the earlier lines used.
local function line_budget() return math.max(budget, 64) end

-- Raises the counter to `least`, or by one if `least` is nil. `known` is its value, if that has been read already.
local function count(key, least, known)
  local seq = least and (tonumber(known or redis.call('GET', key) or 0) or 0) or redis.call('INCR', key)
  return raise(key, seq, least, start, floor, keep)
end

-- Drops expired waiters together (F3). Returns how many were removed from the queue.
local function drop_dead(queue, waiters)
  local dead = redis.call('ZRANGEBYSCORE', waiters, 0, now, 'LIMIT', 0, line_budget())
  budget = budget - #dead
  if #dead == 0 then return 0 end
  redis.call('ZREM', waiters, unpack(dead))
  return redis.call('ZREM', queue, unpack(dead))
end

-- Keeps a request's place for `span` ms. `waiting` is the queue length before the request was added.
local function keep_place(queue, waiters, holder, id, span, waiting)
  redis.call('ZADD', waiters, digits(now + span), id)
  keep_line(queue, waiters, holder == SHARED, span, waiting)
end

-- The channel of a waiter's process; false if the waiter polls. An id is <uuid>:<client name>:<unix ms>.
local function channel(id)
  return string.sub(id, 15, 15) == '8' and 'redlock-fifo:' .. string.sub(id, 25, 36)
end

-- Pushes a vote to a waiter; zeros prompt it to poll instead. Returns the subscriber count, or false if the waiter has
-- no channel. PUBLISH also counts pattern subscribers, which are not waiters (F3), so its count is used only if the
-- user may not run PUBSUB NUMSUB.
local function tell(id, ends, counter)
  local on = channel(id)
  if not on then return false end
  local heard = redis.pcall('PUBLISH', on, string.format('%.0f %.0f %s', ends, counter, id))
  if type(heard) == 'number' and heard > 0 then
    return redis.pcall('PUBSUB', 'NUMSUB', on)[2] or heard
  end
  return heard
end

-- Called when the push to `head` had no subscriber, so its process is probably gone. Makes that process's places expire
-- with the shortened vote, and does the same for later processes until one is listening. All dead processes together
-- thus cause the delay only once (F3). The listening process is prompted to poll. A live process that missed its push
-- polls before the expiry, and keeps its places.
local function cut_short(queue, waiters, head)
  local deaf, heard = { [channel(head)] = true }, false
  local line = redis.call('ZRANGE', queue, 0, line_budget() - 1)
  budget = budget - #line
  for _, next in ipairs(line) do
    local on = channel(next)
    if on and deaf[on] == nil and not heard then
      heard = tell(next, 0, 0) ~= 0
      deaf[on] = not heard
    end
    if deaf[on] then redis.call('ZADD', waiters, 'XX', 'LT', now + unheard, next) end
  end
end

-- Whether the lock key allows a vote for `id`, or for some request if `id` is nil.
local function is_open(holder, id) return not holder or holder == SHARED and (not id or is_shared(id)) end

-- Gives `id` a vote for `span` ms. The lock key must be open to it.
local function give(lock, waiters, holder, id, span)
  if not is_shared(id) then return redis.call('SET', lock, id, 'PX', span) end
  drop_readers(waiters, holder)
  redis.call('ZADD', waiters, -(now + span), id)
  sync_shared_key(lock, waiters)
end

-- The queues for which this call has used up its budget for admitting readers.
local spent = {}

-- Dequeues the next writer, or all readers up to the next writer. Returns their ids, and a map from each id to the end
-- of its waiter ttl.
local function next_in_line(queue, waiters, holder)
  local least, turn, ends = budget - line_budget(), {}, {}
  while budget > least do
    budget = budget - 1
    local head = (ARGV.head or holder and redis.call('ZRANGE', queue, 0, 0) or redis.call('ZPOPMIN', queue))[1]
    ARGV.head = nil
    if not head then break end
    ends[head] = tonumber(redis.call('ZSCORE', waiters, head) or 0)
    if ends[head] > now and not is_open(holder, head) then break end
    if holder then redis.call('ZREM', queue, head) end
    if ends[head] <= now then
      redis.call('ZREM', waiters, head)
      drop_dead(queue, waiters)
    else
      turn[#turn + 1], holder = head, SHARED
      if not is_shared(head) then break end
    end
  end
  spent[queue] = holder and budget <= least
  return turn, ends
end

-- Grants votes to the next waiters for the rest of their waiter ttls, and notifies them. If `caller` is among them, its
-- vote lasts `own` ms and is not pushed. `holder` is the value of the lock key, or false if the key is free or being
-- released. Returns the new value.
local function settle(lock, queue, waiters, seq, holder, caller, own)
  if not is_open(holder) or holder and spent[queue] then return holder end
  local turn, ends = next_in_line(queue, waiters, holder)
  local head, deaf = turn[1], nil
  if not head then return holder end
  local counter, shared = ARGV.counter or count(seq), is_shared(head)
  -- Our waiter ttls never exceed an hour, so cap foreign entries in the queue at that too.
  local function span(id) return id == caller and own or math.min(ends[id] - now, 3600000) end
  if shared then
    drop_readers(waiters, holder)
    for _, id in ipairs(turn) do redis.call('ZADD', waiters, -(now + span(id)), id) end
    sync_shared_key(lock, waiters)
  else
    redis.call('ZREM', waiters, head)
    redis.call('SET', lock, head, 'PX', span(head))
  end
  for _, id in ipairs(turn) do
    if id ~= caller and tell(id, ends[id], counter) == 0 then
      deaf = id
      local short = math.min(span(id), unheard)
      if shared then redis.call('ZADD', waiters, -(now + short), id) else redis.call('PEXPIRE', lock, short) end
    end
  end
  -- If the budget ran out, prompt the next waiter to poll, so that its call admits more readers.
  local next = shared and spent[queue] and redis.call('ZRANGE', queue, 0, 0)[1]
  if next and tell(next, 0, 0) == 0 then deaf = next end
  if deaf then cut_short(queue, waiters, deaf) end
  if deaf and shared then return sync_shared_key(lock, waiters) end
  return shared and SHARED or head
end
