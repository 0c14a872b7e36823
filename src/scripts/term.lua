-- Maintains the term record of a replicated server: when the primary's term begins, when a look-up
-- last confirmed the primary, and which clients are members of the term. See node/term.rs.
--
-- The keys are replicated like any others and never expire, so a successor finds its predecessor's.
--
-- KEYS    record   a line of words; see TEXTS and NUMBERS
--         ends     sorted set: member -> when its entry ends
--         serials  sorted set: member -> its serial, which counts the registrations of the term
--         stamps   sorted set: member -> when it sent its last refresh, on its own clock
--         awaited  sorted set: the predecessor's `stamps`, less the members that have checked in
-- ARGV    an action, and then pairs of a name and a value; see each action. Times are in ms.
-- reply   {clock, {'term', id, begins, confirmed, serial, inherited, entry, stamp, links, recovery,
--                  {the first awaited members}}}
--           entry  'admitted', 'registered' or 'missing'; 'unknown' except after a full refresh
--           stamp  the stamp of `member` in `awaited`, or 0
--           links  the recorded `links` if they have not changed for `life`, or else ''
--         {clock, {'over'}} if the record belongs to another term
--         {clock, {'error', message}} if the server refuses writes
--
-- Upholds S9.

local RECORD, ENDS, SERIALS, STAMPS, AWAITED = unpack(KEYS)

local TEXTS = {
  'id',       -- random, because a server can serve in several terms
  'run', 'replid', 'epoch', -- the primary: its run id, its replication id, and Sentinel's epoch
  'links',    -- changes whenever a replica attaches or leaves
  'recovery', -- 'awaiting' or 'early'; or why the term cannot open early: 'empty' or 'unknown'
}
local NUMBERS = {
  'begins',    -- the end of the takeover delay; 0 if the term has no predecessor
  'opens',     -- the end of the grace
  'listed',    -- from then on, every client that has a valid vote is a member
  'complete',  -- 1 if the term is open and past `listed`; only then may a successor open early
  'confirmed', -- the start of the latest look-up that led a client to this primary
  'serial', 'admitted', -- the highest serial given, and the highest admitted
  'inherited', -- the predecessor's `serial`, in the copy that this server has
  'top',       -- the highest counter that a member has seen in earlier terms, in microseconds
  'relinked',  -- when `links` last changed in a complete term
}

local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

local action, arg = ARGV[1], {}
for i = 2, #ARGV, 2 do arg[ARGV[i]] = ARGV[i + 1] end

local function digits(number) return string.format('%.0f', number) end

local function read()
  local text = redis.call('GET', RECORD)
  if not text then return nil end
  local term, word = {}, string.gmatch(text, '%S+')
  for _, field in ipairs(TEXTS) do term[field] = word() end
  for _, field in ipairs(NUMBERS) do term[field] = tonumber(word()) end
  return term
end

local function write(term)
  local words = {}
  for _, field in ipairs(TEXTS) do words[#words + 1] = term[field] end
  for _, field in ipairs(NUMBERS) do words[#words + 1] = digits(term[field]) end
  redis.call('SET', RECORD, table.concat(words, ' '))
end

local function remove(member)
  for _, set in ipairs({ ENDS, SERIALS, STAMPS }) do redis.call('ZREM', set, member) end
end

-- Makes the predecessor's members the awaited ones. Returns the new term's `recovery`.
local function await_members(previous)
  local stamps = redis.call('ZRANGE', STAMPS, 0, -1, 'WITHSCORES')
  for _, set in ipairs({ ENDS, SERIALS, STAMPS, AWAITED }) do redis.call('DEL', set) end
  -- The rules of admission cover only copies made by replication or by moving a hash slot.
  local is_heir = previous and (previous.replid == arg.former or previous.replid == arg.replid or arg.cluster)
  if not is_heir or previous.complete == 0 then return 'unknown' end
  for i = 1, #stamps, 2 do redis.call('ZADD', AWAITED, stamps[i + 1], stamps[i]) end
  return #stamps > 0 and 'awaiting' or 'empty'
end

-- join: begins a term, unless the record names this primary.
--   term               the id for a new term
--   run, replid        the server's
--   former             the replication id that it followed as a replica, if it was one
--   epoch              Sentinel's, if the client has sentinels
--   cluster            present if the server is in a cluster
--   delay, grace       the takeover delay and the restart grace
--   uptime             a lower bound
--   unlisted           how long clients that took the server for a lone one may have valid votes
--   member             the client's id in its last term
local function join(previous)
  local is_same = previous and previous.run == arg.run and (arg.epoch or previous.epoch) == previous.epoch
  if is_same and previous.replid == arg.replid then return previous end
  if is_same and not arg.former then
    -- The replication id also changes when a lone server gets a replica.
    previous.replid, previous.listed, previous.complete = arg.replid, now + arg.unlisted, 0
    return previous
  end
  local begins = (previous or arg.former) and now + arg.delay or 0
  return {
    id = arg.term, run = arg.run, replid = arg.replid, epoch = arg.epoch or '-', links = '-',
    recovery = await_members(previous), begins = begins, opens = (begins > 0 and begins or now - arg.uptime) + arg.grace,
    listed = begins > 0 and 0 or now + arg.unlisted, complete = 0, confirmed = 0, serial = 0, admitted = 0,
    inherited = previous and previous.serial or 0, top = previous and previous.top or 0, relinked = 0,
  }
end

-- Prolongs the caller's entry, and removes ended ones. Returns the caller's serial, or nil.
local function prolong(term)
  local serial = tonumber(redis.call('ZSCORE', SERIALS, arg.member))
  if not serial and arg.register then
    serial, term.serial = term.serial + 1, term.serial + 1
    redis.call('ZADD', SERIALS, serial, arg.member)
  end
  if serial then
    redis.call('ZADD', ENDS, digits(now + arg.life), arg.member)
    redis.call('ZADD', STAMPS, arg.stamp, arg.member)
  end
  for _, member in ipairs(redis.call('ZRANGEBYSCORE', ENDS, '-inf', now - 1, 'LIMIT', 0, -1)) do remove(member) end
  return serial
end

-- A member may count votes once no successor can open early without it. That is so if the successor
-- gets an incomplete list, if all older members are gone, or if an admitted member has seen the
-- serial: that member does not check in with a copy that lacks the serial.
local function admit(term, serial)
  if term.complete == 0 then term.admitted = term.serial end
  if not serial or term.admitted == term.serial then return end
  local oldest = tonumber(redis.call('ZRANGE', SERIALS, 0, 0, 'WITHSCORES')[2])
  term.admitted = math.max(term.admitted, oldest, tonumber(arg.seen or 0))
end

local function open(term)
  if arg.check_in then
    redis.call('ZREM', AWAITED, arg.check_in)
    term.top = math.max(term.top, tonumber(arg.top))
  end
  -- New counters begin at the clock, so the clock must be above the old tokens (S2).
  if term.recovery == 'awaiting' and now < term.opens and micros > term.top and redis.call('ZCARD', AWAITED) == 0 then
    term.recovery, term.opens = 'early', now
  end
  if now >= term.opens and now >= term.listed then term.complete = 1 end
end

-- refresh: shares a look-up, and keeps the caller a member. Returns its `entry`.
--   term, member     their ids
--   confirmed        a look-up that led to this server began at this time or later
--   lease, life      how long the primary lease and an entry last
--   stamp, links     the caller's clock, and its latest reading of the links
--   register         present until the caller has seen its entry
--   seen             the highest serial that the caller has seen, if the caller is admitted
--   check_in, top    the caller's id in the last term, once it has restored its votes
local function refresh(term)
  -- A time in the future was recorded before the clock was set back. Keeping it would confirm the
  -- primary until the clock catches up.
  local function unless_future(moment) return moment <= now and moment or 0 end
  term.confirmed = math.max(unless_future(term.confirmed), unless_future(tonumber(arg.confirmed)))
  -- A primary that may have been replaced must not change its members.
  if now >= term.confirmed + arg.lease then return 'unknown' end
  if term.links ~= arg.links and term.complete == 1 then term.relinked = now end
  term.links = arg.links
  local serial = prolong(term)
  admit(term, serial)
  open(term)
  return not serial and 'missing' or serial <= term.admitted and 'admitted' or 'registered'
end

local term, entry = read(), 'unknown'
if action ~= 'join' and (not term or term.id ~= (arg.term or term.id)) then return { now, { 'over' } } end
-- inspect: changes nothing.
if action ~= 'inspect' then
  -- A full server lets a script go on writing if its first write needs no memory.
  local tried = redis.pcall('ZREM', AWAITED, '')
  if type(tried) == 'table' then return { now, { 'error', tried.err } } end
  if action == 'join' then term = join(term) end
  if action == 'refresh' then entry = refresh(term) end
  -- leave: removes the entry of `member`, which has no valid vote, from `term`.
  if action == 'leave' then remove(arg.member) end
  write(term)
end
local stamp = action == 'join' and tonumber(redis.call('ZSCORE', AWAITED, arg.member)) or 0
local links = entry == 'registered' and now > term.relinked + arg.life and term.links or ''
local awaited = term.recovery == 'awaiting' and redis.call('ZRANGE', AWAITED, 0, 4) or {}
return {
  now,
  { 'term', term.id, term.begins, term.confirmed, term.serial, term.inherited, entry, stamp, links, term.recovery, awaited },
}
