-- Lists one page of the names that have a holder or waiters. Changes nothing.
--
-- Names are found by their counters, so a lock is listed only if a client of this crate requested
-- it recently. One call scans about a thousand keys.
--
-- KEYS    none
-- ARGV    cursor  0 at first, then the one from the last reply
--         prefix  the prefix of the lock keys
--         tag     in a cluster: the hash tag that precedes the prefix in every key
-- reply   {clock in ms, {'page', the next cursor or '0' at the end, {each lock key}}}
--         {clock in ms, {'forbidden'}} if the user may not run SCAN

local cursor, prefix, tag = ARGV[1], ARGV[2], ARGV[3] or ''

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- A key that the user may not access counts as missing.
local function exists(key)
  local left = redis.pcall('PTTL', tag .. key)
  return type(left) == 'number' and left ~= -2
end

local locks = {}
for _ = 1, 32 do
  local page = redis.pcall('SCAN', cursor, 'MATCH', '*:redlock-fifo:seq', 'COUNT', 32)
  if page.err then return { now, { 'forbidden' } } end
  cursor = page[1]
  for _, counter in ipairs(page[2]) do
    -- The stem is `{name}`, or a name that has a {hash tag} of its own.
    local stem = string.sub(counter, 1, #tag) == tag and string.match(counter, '^(.*):redlock%-fifo:seq$', #tag + 1) or ''
    local key = string.match(stem, '^{([^{}]+)}$') or string.find(stem, '{[^}]+}') and stem
    if key and string.sub(key, 1, #prefix) == prefix and (exists(key) or exists(stem .. ':redlock-fifo:queue')) then
      locks[#locks + 1] = key
    end
  end
  if cursor == '0' then break end
end
return { now, { 'page', cursor, locks } }
