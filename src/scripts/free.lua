-- The fast path: takes a free lock, or releases one that nobody waits for. It runs before the other
-- files define their functions, which would cost more than these commands do.
--
-- The general path in batch.lua gives the same replies and keys. It gets every command that is not
-- finished here, and all later commands for the same name. batch.lua also describes the call.
--
-- Upholds S1, S2, S4 and F4.

local replies = { now }
if now > tonumber(ARGV[1]) then return replies end

local commands, stride = (#ARGV - 2) / 3, ARGV[2] == 'shared' and 3 or 4
shared_key = ARGV[2] ~= 'own' and KEYS[commands * stride + 1]

-- The names that are left to the general path. It also reports the errors that are ignored here.
local deferred
local redis_call = redis.pcall
for index = 1, commands do
  local first = stride * (index - 1) + 1
  local name, id, key, queue = ARGV[3 * index], ARGV[3 * index + 1], KEYS[first], KEYS[first + 1]
  local reply
  if deferred and deferred[key] then -- Keep the order of a name's commands.
  elseif name == 'unlock' then
    reply = redis_call('GET', key) == id and redis_call('EXISTS', queue) == 0 and redis_call('DEL', key) == 1 and 1
  elseif (name == 'lock' or name == 'try lock') and redis_call('EXISTS', key, queue) == 0 then
    local ttl, hint = string.match(ARGV[3 * index + 2], '^(%d+) (%d+)')
    local least = hint == '0' and micros + 1 or math.max(hint, micros + 1)
    local ok, counter = pcall(raise_counter, key, stride == 4 and KEYS[first + 3], 1, least)
    reply = ok and redis_call('SET', key, id, 'PX', ttl).ok and counter
  end
  if reply then
    replies[index + 1] = reply
  else
    deferred = deferred or {}
    deferred[key] = true
  end
end
if not deferred then return replies end
