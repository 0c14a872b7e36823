-- Lists one page of the names that have a holder or waiters. Changes nothing.
--
-- Names are found by their counters, so a lock is listed only if a client of this crate requested it recently. One call
-- scans about a thousand keys.
--
-- ARGV[1] the cursor: 0 at first, then the one from the last answer
-- ARGV[2] the prefix of the lock keys
-- answer: {ms clock, the next cursor or 0 at the end, then each lock key}; only the clock if the user may not SCAN

local clock = redis.call('TIME')
local now = math.floor((clock[1] * 1000000 + clock[2]) / 1000)

-- A key that the user may not access counts as missing.
local function exists(key)
  local left = redis.pcall('PTTL', key)
  return type(left) == 'number' and left ~= -2
end

local answer, cursor, room = { now, '0' }, ARGV[1], 256 * 1024
for _ = 1, 32 do
  local page = redis.pcall('SCAN', cursor, 'MATCH', '*:redlock-fifo:seq', 'COUNT', 32)
  if page.err then return { now } end
  cursor = page[1]
  for _, counter in ipairs(page[2]) do
    -- `{name}`, or a name that has a {hash tag} of its own.
    local stem = string.sub(counter, 1, -18)
    local lock = string.match(stem, '^{([^{}]+)}$') or string.find(stem, '{[^}]+}') and stem
    if lock and #lock <= 16384 and string.sub(lock, 1, #ARGV[2]) == ARGV[2]
      and (exists(lock) or exists(string.sub(counter, 1, -4) .. 'queue')) then
      answer[#answer + 1] = lock
      room = room - #lock
    end
  end
  if cursor == '0' or room < 0 then break end
end
answer[2] = cursor
return answer
