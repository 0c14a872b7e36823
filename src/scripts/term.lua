-- Maintains the term record of a replicated server, which says when the current primary's term
-- begins. See node/failover.rs.
--
-- The record is replicated like any key and never expires, so a successor finds its predecessor's
-- record. The clients also share their look-ups through it.
--
-- KEYS    the term record
-- ARGV    action    join     on a new connection: begins a term if the record names another primary
--                   refresh  later: never begins a term, because the caller's ids may be stale
--                   vouch    a refresh that starts the term early: the predecessor lost no writes
--         run, id   the server's run id and replication id
--         promoted  1 if the server has been a replica
--         replicas  how many replicas the client has seen within an hour
--         duration  in ms; join: the takeover delay; vouch: how much of the grace counts as served
--         uptime    a lower bound, in ms
--         confirmed a look-up that led to this server began at this time or later; 0 if none
-- reply   {clock in ms, {'term', begins, since, confirmed, replicas,
--                        previous run id, previous replication id, gap}}
--           begins    when the term begins; 0 if it has no predecessor
--           since     when the restart grace starts
--           confirmed the latest `confirmed` that any client has sent in this term
--           replicas  the highest `replicas` that any client has sent within an hour
--           gap       ms from the previous term's last refresh to the first join of this term
--         {clock in ms, {'over'}} if the record belongs to another term
--         {clock in ms, {'error', message}} if the server refuses the write
--
-- Upholds S1 and S2 across failovers.

local HOUR = 3600000
local TEXTS = { 'run', 'id', 'previous_run', 'previous_id' }
local NUMBERS = {
  'begins', 'since', 'refreshed', 'replicas', 'counted', 'previous_begins', 'previous_since', 'gap', 'confirmed',
}

local action, run, id, promoted = ARGV[1], ARGV[2], ARGV[3], ARGV[4] == '1'
local replicas, duration, uptime, confirmed = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7]), tonumber(ARGV[8])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function read()
  local text = redis.call('GET', KEYS[1])
  if not text then return nil end
  local term, word = {}, string.gmatch(text, '%S+')
  for _, field in ipairs(TEXTS) do term[field] = word() end
  for _, field in ipairs(NUMBERS) do term[field] = tonumber(word()) end
  return term
end

-- Returns the error message if the server refuses.
local function write(term)
  local words = {}
  for _, field in ipairs(TEXTS) do words[#words + 1] = term[field] end
  for _, field in ipairs(NUMBERS) do words[#words + 1] = string.format('%.0f', term[field]) end
  local text = table.concat(words, ' ')
  local refusal = redis.pcall('SET', KEYS[1], text).err
  if not refusal or not string.find(refusal, 'OOM', 1, true) then return refusal end
  -- A full server lets a script go on writing if its first write needs no memory.
  redis.call('DEL', KEYS[1])
  redis.call('SET', KEYS[1], text)
end

local function begin(previous)
  local begins = (previous or promoted) and now + duration or 0
  previous = previous or { run = '-', id = '-', begins = 0, since = 0, refreshed = now, replicas = 0, counted = now }
  return {
    run = run, begins = begins, since = begins > 0 and begins or now - uptime, confirmed = 0,
    -- A replica that has not followed the successor yet may still be promoted.
    replicas = previous.replicas, counted = previous.counted,
    previous_run = previous.run, previous_id = previous.id,
    previous_begins = previous.begins, previous_since = previous.since, gap = math.max(now - previous.refreshed, 0),
  }
end

local term = read()
if action ~= 'join' then
  if not term or term.run ~= run or term.id ~= id then return { now, { 'over' } } end
-- The replication id also changes when the first replica attaches, or long after the last has left.
elseif not term or term.run ~= run or (term.id ~= id and promoted) then
  term = begin(term)
end

if action == 'vouch' and now < term.begins then
  term.begins = math.max(now, term.previous_begins)
  term.since = math.max(now - duration, term.previous_since)
end
if replicas >= term.replicas or now - term.counted > HOUR then term.replicas, term.counted = replicas, now end
-- A time in the future was recorded before the clock was set back. Keeping it would confirm the
-- primary until the clock catches up.
local function unless_future(moment) return moment <= now and moment or 0 end
term.id, term.refreshed, term.confirmed = id, now, math.max(unless_future(term.confirmed), unless_future(confirmed))
local refusal = write(term)
if refusal then return { now, { 'error', refusal } } end
return {
  now, { 'term', term.begins, term.since, term.confirmed, term.replicas, term.previous_run, term.previous_id, term.gap },
}
