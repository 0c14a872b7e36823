-- Lists one page of the names that have a holder or waiters. Changes nothing.
--
-- A lock is found by its queue or by its value, so one that only another Redlock client holds is
-- not listed. One call scans about a thousand keys.
--
-- KEYS    the shared counter, which is not read: some services refuse a script without keys
-- ARGV    call    the call's number
--         cursor  0 at first, then the one from the last reply
--         prefix  the prefix of the lock keys
-- reply   {call, clock in ms, {'page', the next cursor or '0' at the end, {each lock key}}}
--         {call, clock in ms, {'forbidden'}} if the user may not run SCAN

local call = ARGV[1]
local cursor = ARGV[2]
local prefix = ARGV[3]

-- In a cluster, a hash tag precedes the prefix in every key.
local tag = string.sub(KEYS[1], 1, -#(prefix .. ':redlock-fifo:seq') - 1)

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

local function starts_with(text, start)
  return string.sub(text, 1, #start) == start
end

-- Whether the value of `key` is one that this crate writes for a held lock.
local function is_held(key)
  -- A key of another type, or one that the user may not access, is not held.
  local value = redis.pcall('GETRANGE', tag .. key, 0, 79)
  if type(value) ~= 'string' then return false end

  local is_holder_id = string.find(value, '^[%x-]+:%x+:%d+:')
  return is_holder_id or value == 'redlock-fifo:shared' or value == 'taken away'
end

-- The first key of the lock or semaphore that `found` shows to be in use; nil if there is none.
local function lock_of(found)
  if not starts_with(found, tag) then return nil end
  local key = string.sub(found, #tag + 1)

  -- The stem of a queue is `{name}`, or a name that has a {hash tag} of its own.
  local stem = string.match(key, '^(.*):redlock%-fifo:queue$')
  if stem then
    key = string.match(stem, '^{([^{}]+)}$') or stem
  end
  if not starts_with(key, prefix) then return nil end

  local is_semaphore = string.find(key, ':redlock%-fifo:permits$')
  if stem or is_semaphore or is_held(key) then return key end
  return nil
end

local locks = {}
for _ = 1, 32 do
  local page = redis.pcall('SCAN', cursor, 'COUNT', 32)
  if page.err then return { call, now, { 'forbidden' } } end

  local next_cursor, keys = unpack(page)
  for _, found in ipairs(keys) do
    local lock = lock_of(found)
    if lock then locks[#locks + 1] = lock end
  end

  cursor = next_cursor
  if cursor == '0' then break end
end
return { call, now, { 'page', cursor, locks } }
