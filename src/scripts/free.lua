-- The fast path: takes a free lock, or releases one that nobody waits for. It runs before the other
-- files define their functions, which would cost more than these commands do.
--
-- The general path in batch.lua gives the same replies and keys. It gets every command that is not
-- finished here, and all later commands for the same name. batch.lua also describes the call.
--
-- Upholds S1, S2, S4, S11 and F4.

if now > tonumber(ARGV[2]) then return { ARGV[1], now } end

-- The gap for the first command's reply saves growing the table.
local replies = { ARGV[1], now, false }

local commands = (#ARGV - 3) / 3
local has_own_counters = ARGV[3] ~= 'shared'
local keys_per_command = has_own_counters and 4 or 3
if ARGV[3] ~= 'own' then
  shared_key = KEYS[commands * keys_per_command + 1]
end

-- The names that are left to the general path, if there are any.
local deferred

-- A command that fails here is deferred too, so that the general path reports the error.
local try_call = redis.pcall

for index = 1, commands do
  local first = keys_per_command * (index - 1) + 1
  local key = KEYS[first]
  local queue = KEYS[first + 1]
  local name = ARGV[3 * index + 1]
  local id = ARGV[3 * index + 2]

  local reply
  if deferred and deferred[key] then
    -- This command must not overtake an earlier one for the same name.
  elseif name == 'unlock' then
    local is_uncontended = try_call('GET', key) == id and try_call('EXISTS', queue) == 0
    if is_uncontended and try_call('DEL', key) == 1 then reply = 1 end
  elseif (name == 'lock' or name == 'try lock') and try_call('EXISTS', key, queue) == 0 then
    local ttl, hint = string.match(ARGV[3 * index + 3], '^(%d+) (%d+)')
    local least = micros + 1
    if hint ~= '0' then least = math.max(tonumber(hint), least) end

    local own_key = has_own_counters and KEYS[first + 3]
    local ok, counter = pcall(raise_counter, key, own_key, 1, least)
    if ok and try_call('SET', key, id, 'PX', ttl).ok then reply = counter end
  end

  if reply then
    replies[index + 2] = reply
  else
    deferred = deferred or {}
    deferred[key] = true
  end
end
if not deferred then return replies end
