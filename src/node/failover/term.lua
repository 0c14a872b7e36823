-- Maintains the term record of a replicated server: when the primary's term begins, when a look-up
-- last confirmed the primary, and which clients are members of the term. See member.rs.
--
-- The keys are replicated like any others and never expire, so a successor finds its predecessor's.
--
-- KEYS    record     a line of words: the VERSION, the TEXTS and the NUMBERS
--         ends       sorted set: member -> when its entry ends
--         serials    sorted set: member -> its serial, which counts the registrations of the term
--         refreshes  sorted set: member -> when it last prolonged its entry, on its own clock
--         awaited    sorted set: the predecessor's `refreshes`, less the members that have checked in
-- ARGV    the call's number; one of the actions 'inspect', 'join', 'refresh' and 'leave'; and then
--         pairs of a name and a value; see ARGUMENTS. All times are in milliseconds.
-- reply   {call, clock, {'term', name, value, name, value, ...}}; see `describe`
--         {call, clock, {'over'}} if the record belongs to another term
--         {call, clock, {'error', message}} if the server refuses writes
--         {call, clock, 'version'} if the record has another version; nothing is changed then
--
-- Upholds S9.

local RECORD, ENDS, SERIALS, REFRESHES, AWAITED = unpack(KEYS)

local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

-- Lua would write a large number with an exponent.
local function digits(number)
  return string.format('%.0f', number)
end

---- The arguments

local function flag()
  return true
end

-- How each argument is read. One that the caller leaves out is nil.
local ARGUMENTS = {
  term = tostring,        -- the id of the caller's term; for a join, the id to give a new term
  member = tostring,      -- the caller's id; for a join, its id in its last term
  attachments = tostring, -- the caller's latest reading of the replicas' comings and goings

  -- inspect and join
  run = tostring,         -- the server's run id
  replid = tostring,      -- the server's replication id
  former = tostring,      -- the replication id that the server followed, if it was a replica
  epoch = tonumber,       -- Sentinel's epoch, if the caller has sentinels
  is_cluster = flag,      -- the server is in a cluster
  delay = tonumber,       -- the takeover delay
  grace = tonumber,       -- the restart grace
  uptime = tonumber,      -- a lower bound on the server's uptime
  lone_votes = tonumber,  -- how long clients that took the server for a lone one may have votes

  -- refresh: look-ups
  route = tostring,         -- how the caller names the node
  confirmed = tonumber,     -- a look-up along that route began then or later, and led here
  primary_lease = tonumber, -- how long a look-up confirms the primary
  look_up_age = tonumber,   -- the age at which the next look-up is due
  look_up_gap = tonumber,   -- the least time between two look-ups

  -- refresh: membership
  sent = tonumber,        -- the caller's clock, if its entry is to be prolonged
  entry_ttl = tonumber,   -- how long an entry lasts
  register = flag,        -- the caller has not yet seen its entry
  vouched = tonumber,     -- the highest serial that the caller vouches for
  check_in = tostring,    -- the caller's id in its last term, once it has restored its votes
  max_counter = tonumber, -- with a check-in, the highest counter that the caller has seen
  objection = tostring,   -- the term's `recovery`, if the caller will not check in
}

local call = ARGV[1]
local action = ARGV[2]
local arg = {}
for i = 3, #ARGV, 2 do
  local name = ARGV[i]
  arg[name] = ARGUMENTS[name](ARGV[i + 1])
end

---- The record

-- Raise this whenever the format or the meaning of any of the keys changes.
local VERSION = '2'

-- Stands for a text that has no value.
local NONE = '-'

local TEXTS = {
  'id',          -- random, because a server can serve in several terms
  'run',         -- the primary's run id
  'replid',      -- the primary's replication id
  'epoch',       -- Sentinel's epoch
  'cause',       -- why the term began: 'start' or 'failover'
  'route',       -- how the client that made the latest look-up names the node
  'attachments', -- changes whenever a replica attaches or leaves
  'recovery',    -- 'awaiting' or 'early'; or why the term cannot open early: 'empty', 'unknown' or 'late'
}

-- A time of 0 means long ago. Serials begin at 1.
local NUMBERS = {
  'begins',      -- the end of the takeover delay
  'opens',       -- the end of the grace
  'listed',      -- from then on, every client that has a valid vote is a member
  'complete',    -- 1 once the term is open and past `listed`; only then may a successor open early
  'confirmed',   -- the start of the latest look-up that led a client to this primary
  'delegated',   -- when a client was last told to make a look-up
  'serial',      -- the highest serial given
  'admitted',    -- the highest serial admitted
  'inherited',   -- the predecessor's `serial`, in the copy that this server has
  'max_counter', -- the highest counter that a member has seen in earlier terms, in microseconds
  'reattached',  -- when `attachments` last changed in a complete term
}

local stored = redis.call('GET', RECORD)

-- The stored record, or nil. Of another version's record, only the version is read.
local function read()
  if not stored then return nil end

  local next_word = string.gmatch(stored, '%S+')
  local term = { version = next_word() }
  if term.version ~= VERSION then return term end

  for _, field in ipairs(TEXTS) do
    term[field] = next_word()
  end
  for _, field in ipairs(NUMBERS) do
    term[field] = tonumber(next_word())
  end
  return term
end

-- Stores the record if it has changed. Most refreshes change nothing, and so cost no replication.
local function write(term)
  local words = { VERSION }
  for _, field in ipairs(TEXTS) do
    words[#words + 1] = term[field]
  end
  for _, field in ipairs(NUMBERS) do
    words[#words + 1] = digits(term[field])
  end

  local text = table.concat(words, ' ')
  if text ~= stored then
    redis.call('SET', RECORD, text)
  end
end

-- Removes a member's entry.
local function remove(member)
  for _, set in ipairs({ ENDS, SERIALS, REFRESHES }) do
    redis.call('ZREM', set, member)
  end
end

---- Beginning a term

-- Why a term must begin; nil if the record is this primary's.
local function cause_of_term(previous)
  local was_promoted = arg.former ~= nil

  -- Without a record, only the server and the sentinels can show that there was a predecessor.
  if not previous then
    local was_elected = arg.epoch ~= nil and arg.epoch > 0
    if was_promoted or was_elected then return 'failover' end
    return 'start'
  end

  if previous.run ~= arg.run then return 'failover' end
  if arg.epoch and digits(arg.epoch) ~= previous.epoch then return 'failover' end

  -- The replication id also changes when a lone server gets a replica, and that is no failover.
  if was_promoted and previous.replid ~= arg.replid then return 'failover' end
  return nil
end

-- Whether a new term can await its predecessor's members. Returns its `recovery`.
local function recovery_from(previous)
  if not previous then return 'unknown' end

  -- The rules of admission cover only copies made by replication or by moving a hash slot.
  local is_heir = previous.replid == arg.former or previous.replid == arg.replid or arg.is_cluster
  if not is_heir then return 'unknown' end

  local lists_all_clients = previous.complete == 1 and previous.confirmed >= previous.listed
  if not lists_all_clients then return 'unknown' end

  if redis.call('ZCARD', REFRESHES) == 0 then return 'empty' end
  return 'awaiting'
end

-- The record of a term that begins now for `cause`.
local function new_term(previous, cause)
  local serves_since = now
  local listed = 0
  if cause == 'start' then
    -- A server that shows no predecessor may have had one until it started. Since then, clients may
    -- have used it as a lone server.
    serves_since = math.max(now - arg.uptime, 0)
    listed = now + arg.lone_votes
  end
  local begins = serves_since + arg.delay

  return {
    id = arg.term,
    run = arg.run,
    replid = arg.replid,
    epoch = arg.epoch and digits(arg.epoch) or NONE,
    cause = cause,
    route = NONE,
    attachments = arg.attachments,
    recovery = recovery_from(previous),

    begins = begins,
    opens = begins + arg.grace,
    listed = listed,
    complete = 0,
    confirmed = now,
    delegated = 0,
    serial = 0,
    admitted = 0,
    inherited = previous and previous.serial or 0,
    max_counter = previous and previous.max_counter or 0,
    reattached = 0,
  }
end

-- Empties the list of members. If the new `term` awaits them, they become the awaited ones.
local function inherit_members(term)
  local members_and_scores = {}
  if term.recovery == 'awaiting' then
    members_and_scores = redis.call('ZRANGE', REFRESHES, 0, -1, 'WITHSCORES')
  end

  for _, set in ipairs({ ENDS, SERIALS, REFRESHES, AWAITED }) do
    redis.call('DEL', set)
  end
  for i = 1, #members_and_scores, 2 do
    redis.call('ZADD', AWAITED, members_and_scores[i + 1], members_and_scores[i])
  end
end

---- Members

-- Prolongs the caller's entry if it asks for that, and then removes the entries that have ended.
-- Returns the caller's serial, or nil if it has no entry.
local function prolong(term)
  local serial = tonumber(redis.call('ZSCORE', SERIALS, arg.member))
  if not arg.sent then return serial end

  if not serial and arg.register then
    term.serial = term.serial + 1
    serial = term.serial
    redis.call('ZADD', SERIALS, serial, arg.member)
  end
  if serial then
    redis.call('ZADD', ENDS, digits(now + arg.entry_ttl), arg.member)
    redis.call('ZADD', REFRESHES, digits(arg.sent), arg.member)
  end

  local ended = redis.call('ZRANGEBYSCORE', ENDS, '-inf', now - 1, 'LIMIT', 0, -1)
  for _, member in ipairs(ended) do
    remove(member)
  end
  return serial
end

-- Admits the members without which no successor can open early. Only those may count votes.
-- `serial` is the caller's.
local function admit(term, serial)
  -- No successor opens early from an incomplete record.
  if term.complete == 0 then
    term.admitted = term.serial
  end
  if not serial or term.admitted == term.serial then return end

  -- A copy that lacks the oldest member lists only members that are gone, and they never check in.
  local oldest_and_score = redis.call('ZRANGE', SERIALS, 0, 0, 'WITHSCORES')
  term.admitted = math.max(term.admitted, tonumber(oldest_and_score[2]))

  -- A member that vouches for a serial does not check in with a copy that lacks it.
  term.admitted = math.max(term.admitted, arg.vouched)
end

-- Records the caller's check-in or objection, and opens the term early once nobody is awaited.
local function open(term)
  if arg.check_in then
    redis.call('ZREM', AWAITED, arg.check_in)
    term.max_counter = math.max(term.max_counter, arg.max_counter)
  end
  if arg.objection and term.recovery == 'awaiting' then
    term.recovery = arg.objection
  end

  -- New counters begin at the clock, so the clock must be above the old tokens (S2).
  local is_closed = term.recovery == 'awaiting' and now < term.opens
  local is_above_old_tokens = micros > term.max_counter
  if is_closed and is_above_old_tokens and redis.call('ZCARD', AWAITED) == 0 then
    term.recovery = 'early'
    term.opens = now
  end

  if now >= term.opens and now >= term.listed then
    term.complete = 1
  end
end

---- Look-ups

-- A time in the future was recorded before the clock was set back. Keeping it would confirm the
-- primary until the clock catches up, so it counts as long ago.
local function unless_future(moment)
  if moment > now then return 0 end
  return moment
end

-- The start of the latest look-up that speaks for the caller: its own, or the recorded one.
local function confirmed(term)
  local own = unless_future(arg.confirmed or 0)

  -- Another name for the node may lead to another server.
  if term.route ~= arg.route then return own end
  return math.max(own, unless_future(term.confirmed))
end

-- Gives the next look-up to the caller if one is due, and no other client has just got it. Returns
-- whether the caller has got it.
local function delegate(term)
  local is_due = now >= confirmed(term) + arg.look_up_age
  local is_taken = now < unless_future(term.delegated) + arg.look_up_gap
  if not is_due or is_taken then return false end

  term.delegated = now
  return true
end

---- The reply

-- The reply that describes `term`. An action adds to it with `put`.
local function describe(term)
  local reply = { 'term' }
  local function put(name, value)
    reply[#reply + 1] = name
    reply[#reply + 1] = value
  end

  -- A term that `inspect` has only imagined has no id, and would await the present members.
  local awaited_set = REFRESHES
  if term.id then
    put('id', term.id)
    awaited_set = AWAITED
  end

  put('cause', term.cause)
  put('begins', term.begins)
  put('confirmed', confirmed(term))
  put('inherited', term.inherited)
  put('reattached', term.reattached)
  put('recovery', term.recovery)
  if term.recovery == 'awaiting' then
    put('awaited', redis.call('ZRANGE', awaited_set, 0, 4))
  end
  if term.serial > term.admitted then
    put('newcomer', term.serial)
  end

  return reply, put
end

---- The actions

-- Describes the primary's term, or the one that a join would begin now. Changes nothing.
local function inspect(previous)
  local cause = cause_of_term(previous)
  local term = cause and new_term(previous, cause) or previous
  return (describe(term))
end

-- Begins a term if the primary is new. Replies also with `refreshed`, the caller's score among the
-- awaited members, if it is one of them.
local function join(previous)
  local term = previous
  local cause = cause_of_term(previous)
  if cause then
    term = new_term(previous, cause)
    inherit_members(term)
  elseif term.replid ~= arg.replid then
    -- The server has been without replicas, so clients may have used it as a lone server.
    term.replid = arg.replid
    term.listed = now + arg.lone_votes
  end
  write(term)

  local reply, put = describe(term)
  local refreshed = arg.member and tonumber(redis.call('ZSCORE', AWAITED, arg.member))
  if refreshed then
    put('refreshed', refreshed)
  end
  return reply
end

-- Shares the caller's look-up, and keeps the caller a member. Returns the state of its entry, or
-- nil if no recent look-up confirms the primary.
local function keep_member(term)
  -- A primary that may have been replaced must not change its members.
  local latest = confirmed(term)
  if now >= latest + arg.primary_lease then return nil end

  if latest > unless_future(term.confirmed) then
    term.confirmed = latest
    term.route = arg.route
  end
  if term.attachments ~= arg.attachments and term.complete == 1 then
    term.reattached = now
  end
  term.attachments = arg.attachments

  local serial = prolong(term)
  admit(term, serial)
  open(term)

  if not serial then return 'missing' end
  if serial > term.admitted then return 'registered' end
  return 'admitted'
end

-- A member's regular call. Replies also with
--   entry               'admitted', 'registered' or 'missing'
--   must_look_up        1, if it is the caller's turn to make the next look-up
--   steady_attachments  for a member that is not admitted: the recorded attachments, if they have
--                       not changed for an `entry_ttl`
local function refresh(term)
  local entry = keep_member(term)
  local must_look_up = delegate(term)
  write(term)

  local reply, put = describe(term)
  if entry then
    put('entry', entry)
  end
  if must_look_up then
    put('must_look_up', 1)
  end
  if entry == 'registered' and now > term.reattached + arg.entry_ttl then
    put('steady_attachments', term.attachments)
  end
  return reply
end

-- Removes the entry of the caller, which has no valid vote.
local function leave(term)
  remove(arg.member)
  return (describe(term))
end

local function run_action()
  local term = read()
  if term and term.version ~= VERSION then return 'version' end
  if action == 'inspect' then return inspect(term) end

  local is_callers_term = term ~= nil and term.id == arg.term
  if action ~= 'join' and not is_callers_term then return { 'over' } end

  -- This write changes nothing, and shows whether the server refuses writes. A full server lets a
  -- script go on writing if its first write needs no memory.
  local outcome = redis.pcall('ZREM', AWAITED, '')
  if type(outcome) == 'table' then return { 'error', outcome.err } end

  if action == 'join' then return join(term) end
  if action == 'refresh' then return refresh(term) end
  return leave(term)
end

return { call, now, run_action() }
