-- Lists one page of the names that have a holder or waiters. Changes nothing.
--
-- A lock is found by its queue or by its value, so one that only another Redlock client holds is
-- not listed. One call scans about a thousand keys.
--
-- KEYS    the shared counter, which is not read: some services refuse a script without keys
-- ARGV    cursor  0 at first, then the one from the last reply
--         prefix  the prefix of the lock keys
-- reply   {clock in ms, {'page', the next cursor or '0' at the end, {each lock key}}}
--         {clock in ms, {'forbidden'}} if the user may not run SCAN

local cursor, prefix = ARGV[1], ARGV[2]

-- In a cluster, a hash tag precedes the prefix in every key.
local tag = string.sub(KEYS[1], 1, -#(prefix .. ':redlock-fifo:seq') - 1)

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- A key of another type, or one that the user may not access, is not held.
local function is_held(key)
  local value = redis.pcall('GETRANGE', tag .. key, 0, 79)
  return type(value) == 'string'
    and (string.find(value, '^[%x-]+:%x+:%d+:') or value == 'redlock-fifo:shared' or value == 'taken away')
end

local locks = {}
for _ = 1, 32 do
  local page = redis.pcall('SCAN', cursor, 'COUNT', 32)
  if page.err then return { now, { 'forbidden' } } end
  cursor = page[1]
  for _, found in ipairs(page[2]) do
    local key = string.sub(found, 1, #tag) == tag and string.sub(found, #tag + 1)
    -- The stem of a queue is `{name}`, or a name that has a {hash tag} of its own.
    local stem = key and string.match(key, '^(.*):redlock%-fifo:queue$')
    key = stem and (string.match(stem, '^{([^{}]+)}$') or stem) or key
    if key and string.sub(key, 1, #prefix) == prefix and (stem or string.find(key, ':redlock%-fifo:permits$') or is_held(key)) then
      locks[#locks + 1] = key
    end
  end
  if cursor == '0' then break end
end
return { now, { 'page', cursor, locks } }
