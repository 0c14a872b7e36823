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
-- ARGV    an action, and then pairs of a name and a value; see each action. Times are in ms.
-- reply   {clock, {'term', id, cause, begins, confirmed, looks_up, newcomer, inherited, entry,
--                  refreshed, attachments, reattached, recovery, {the first awaited members}}}
--           confirmed    the latest look-up along the caller's route
--           looks_up     1 if it is the caller's turn to make the next look-up
--           newcomer     the highest serial if that is not admitted yet, or else 0
--           entry        'admitted', 'registered' or 'missing'; 'unknown' except after a full refresh
--           refreshed    after a join, the score of `member` in `awaited`; or 0
--           attachments  the recorded ones if they have not changed for `entry_ttl`, or else ''
--         {clock, {'over'}} if the record belongs to another term
--         {clock, {'error', message}} if the server refuses writes
--         {clock, 'version'} if the record has another version; nothing is changed then
--
-- Upholds S9.

local RECORD, ENDS, SERIALS, REFRESHES, AWAITED = unpack(KEYS)

-- Raise this whenever the format or the meaning of any of the keys changes.
local VERSION = '2'

local TEXTS = {
  'id',       -- random, because a server can serve in several terms
  'run', 'replid', 'epoch', -- the primary: its run id, its replication id, and Sentinel's epoch
  'cause',    -- why the term began: 'start' or 'failover'
  'route',    -- how the client that made the latest look-up names the node
  'attachments', -- changes whenever a replica attaches or leaves
  'recovery', -- 'awaiting' or 'early'; or why the term cannot open early: 'empty', 'unknown' or 'late'
}
local NUMBERS = {
  'begins',    -- the end of the takeover delay
  'opens',     -- the end of the grace
  'listed',    -- from then on, every client that has a valid vote is a member
  'complete',  -- 1 once the term is open and past `listed`; only then may a successor open early
  'confirmed', -- the start of the latest look-up that led a client to this primary
  'delegated', -- when a client was last told to make a look-up
  'serial', 'admitted', -- the highest serial given, and the highest admitted
  'inherited', -- the predecessor's `serial`, in the copy that this server has
  'max_counter', -- the highest counter that a member has seen in earlier terms, in microseconds
  'reattached', -- when `attachments` last changed in a complete term
}

local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

local action, arg = ARGV[1], {}
for i = 2, #ARGV, 2 do arg[ARGV[i]] = ARGV[i + 1] end

local function digits(number) return string.format('%.0f', number) end

local stored = redis.call('GET', RECORD)

local function read()
  if not stored then return nil end
  local word = string.gmatch(stored, '%S+')
  local term = { version = word() }
  if term.version ~= VERSION then return term end
  for _, field in ipairs(TEXTS) do term[field] = word() end
  for _, field in ipairs(NUMBERS) do term[field] = tonumber(word()) end
  return term
end

local function write(term)
  local words = { VERSION }
  for _, field in ipairs(TEXTS) do words[#words + 1] = term[field] end
  for _, field in ipairs(NUMBERS) do words[#words + 1] = digits(term[field]) end
  local text = table.concat(words, ' ')
  if text ~= stored then redis.call('SET', RECORD, text) end
end

local function remove(member)
  for _, set in ipairs({ ENDS, SERIALS, REFRESHES }) do redis.call('ZREM', set, member) end
end

-- Why a term must begin; nil if the record is this primary's.
local function cause_of_term(previous)
  if not previous then return (arg.former or tonumber(arg.epoch or 0) > 0) and 'failover' or 'start' end
  local is_same = previous.run == arg.run and (arg.epoch or previous.epoch) == previous.epoch
  -- The replication id also changes when a lone server gets a replica.
  if not is_same or previous.replid ~= arg.replid and arg.former then return 'failover' end
  return nil
end

-- Whether a new term can await its predecessor's members. Returns its `recovery`.
local function recovery_from(previous)
  -- The rules of admission cover only copies made by replication or by moving a hash slot.
  local is_heir = previous and (previous.replid == arg.former or previous.replid == arg.replid or arg.cluster)
  if not is_heir or previous.complete == 0 or previous.confirmed < previous.listed then return 'unknown' end
  return redis.call('ZCARD', REFRESHES) > 0 and 'awaiting' or 'empty'
end

-- inspect: the primary's term, or the one that a join would begin now. Changes nothing.
--   term               the id for a new term
--   run, replid        the server's
--   former             the replication id that it followed as a replica, if it was one
--   epoch              Sentinel's, if the client has sentinels
--   cluster            present if the server is in a cluster
--   delay, grace       the takeover delay and the restart grace
--   uptime             a lower bound
--   attachments        the caller's latest reading of them
--   lone_votes         how long clients that took the server for a lone one may have valid votes
local function inspect(previous)
  local cause = cause_of_term(previous)
  if not cause then return previous end
  -- A server that shows no predecessor may have had one until it started.
  local begins = math.max(now - (cause == 'start' and arg.uptime or 0), 0) + arg.delay
  return {
    id = arg.term, run = arg.run, replid = arg.replid, epoch = arg.epoch or '-', cause = cause,
    recovery = recovery_from(previous), begins = begins, opens = begins + arg.grace,
    listed = cause == 'start' and now + arg.lone_votes or 0, complete = 0, serial = 0, admitted = 0,
    inherited = previous and previous.serial or 0, max_counter = previous and previous.max_counter or 0,
    route = '-', confirmed = now, delegated = 0,
    attachments = arg.attachments, reattached = 0,
  }
end

-- join: begins that term, and makes the predecessor's members the awaited ones.
--   member  the client's id in its last term
local function join(previous)
  local term = inspect(previous)
  if term ~= previous then
    local refreshes = term.recovery == 'awaiting' and redis.call('ZRANGE', REFRESHES, 0, -1, 'WITHSCORES') or {}
    for _, set in ipairs({ ENDS, SERIALS, REFRESHES, AWAITED }) do redis.call('DEL', set) end
    for i = 1, #refreshes, 2 do redis.call('ZADD', AWAITED, refreshes[i + 1], refreshes[i]) end
  elseif term.replid ~= arg.replid then
    term.replid, term.listed = arg.replid, now + arg.lone_votes
  end
  return term
end

-- Prolongs the caller's entry, and removes ended ones. Returns the caller's serial, or nil.
local function prolong(term)
  local serial = tonumber(redis.call('ZSCORE', SERIALS, arg.member))
  if not arg.sent then return serial end
  if not serial and arg.register then
    serial, term.serial = term.serial + 1, term.serial + 1
    redis.call('ZADD', SERIALS, serial, arg.member)
  end
  if serial then
    redis.call('ZADD', ENDS, digits(now + arg.entry_ttl), arg.member)
    redis.call('ZADD', REFRESHES, arg.sent, arg.member)
  end
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', ENDS, '-inf', now - 1, 'LIMIT', 0, -1)) do remove(member) end
  return serial
end

-- A member may count votes once no successor can open early without it. That is so if the successor
-- gets an incomplete list, if all older members are gone, or if an admitted member vouches for the
-- serial: that member does not check in with a copy that lacks the serial.
local function admit(term, serial)
  if term.complete == 0 then term.admitted = term.serial end
  if not serial or term.admitted == term.serial then return end
  local oldest = tonumber(redis.call('ZRANGE', SERIALS, 0, 0, 'WITHSCORES')[2])
  term.admitted = math.max(term.admitted, oldest, tonumber(arg.vouched))
end

local function open(term)
  if arg.check_in then
    redis.call('ZREM', AWAITED, arg.check_in)
    term.max_counter = math.max(term.max_counter, tonumber(arg.max_counter))
  end
  if arg.objection and term.recovery == 'awaiting' then term.recovery = arg.objection end
  -- New counters begin at the clock, so the clock must be above the old tokens (S2).
  if term.recovery == 'awaiting' and now < term.opens and micros > term.max_counter and redis.call('ZCARD', AWAITED) == 0 then
    term.recovery, term.opens = 'early', now
  end
  if now >= term.opens and now >= term.listed then term.complete = 1 end
end

-- A time in the future was recorded before the clock was set back. Keeping it would confirm the
-- primary until the clock catches up.
local function unless_future(moment) return moment <= now and moment or 0 end

-- The latest look-up that speaks for the caller. Another name may lead to another server.
local function confirmed(term)
  local shared = term.route == arg.route and term.confirmed or 0
  return math.max(unless_future(shared), unless_future(tonumber(arg.confirmed or 0)))
end

-- refresh: shares a look-up, and keeps the caller a member. Returns its `entry`.
--   term, member     their ids
--   attachments      the caller's latest reading of them
--   route            how the caller names the node
--   confirmed        a look-up along that route led to this server, and began at this time or later
--   primary_lease, entry_ttl  how long the primary lease and an entry last
--   sent             the caller's clock; present if its entry is to be prolonged
--   register         present until the caller has seen its entry
--   vouched          the highest serial that the caller vouches for
--   check_in, max_counter  the caller's id in the last term, once it has restored its votes
--   objection        the term's `recovery`, if the caller will not check in
local function refresh(term)
  local latest = confirmed(term)
  -- A primary that may have been replaced must not change its members.
  if now >= latest + arg.primary_lease then return 'unknown' end
  if latest > unless_future(term.confirmed) then term.confirmed, term.route = latest, arg.route end
  if term.attachments ~= arg.attachments and term.complete == 1 then term.reattached = now end
  term.attachments = arg.attachments
  local serial = prolong(term)
  admit(term, serial)
  open(term)
  return not serial and 'missing' or serial <= term.admitted and 'admitted' or 'registered'
end

-- Gives the next look-up to the caller, unless another client has just got it. Returns 1 if so.
--   look_up_age, look_up_gap  the age at which a look-up is due, and the least time between two
local function delegate(term)
  if now < confirmed(term) + arg.look_up_age or now < unless_future(term.delegated) + arg.look_up_gap then return 0 end
  term.delegated = now
  return 1
end

local term, entry, looks_up = read(), 'unknown', 0
if term and term.version ~= VERSION then return { now, 'version' } end
if action == 'inspect' then
  term = inspect(term)
else
  if action ~= 'join' and (not term or term.id ~= arg.term) then return { now, { 'over' } } end
  -- A full server lets a script go on writing if its first write needs no memory.
  local tried = redis.pcall('ZREM', AWAITED, '')
  if type(tried) == 'table' then return { now, { 'error', tried.err } } end
  if action == 'join' then term = join(term) end
  if action == 'refresh' then entry, looks_up = refresh(term), delegate(term) end
  -- leave: removes the entry of `member`, which has no valid vote, from `term`.
  if action == 'leave' then remove(arg.member) end
  write(term)
end
local refreshed = action == 'join' and tonumber(redis.call('ZSCORE', AWAITED, arg.member)) or 0
local newcomer = term.serial > term.admitted and term.serial or 0
local attachments = entry == 'registered' and now > term.reattached + arg.entry_ttl and term.attachments or ''
local awaited = term.recovery == 'awaiting' and redis.call('ZRANGE', term.id == '' and REFRESHES or AWAITED, 0, 4) or {}
return {
  now,
  {
    'term', term.id, term.cause, term.begins, confirmed(term), looks_up, newcomer, term.inherited, entry,
    refreshed, attachments, term.reattached, term.recovery, awaited,
  },
}
