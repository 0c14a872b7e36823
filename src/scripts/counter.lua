-- The clock and the counters (R8). This file only reads the clock and defines functions.
--
-- The script for requests is counter.lua, free.lua, common.lua, locks.lua, permits.lua,
-- enqueue.lua, confirm.lua, release.lua and batch.lua, in this order. The operators' scripts,
-- inspect.lua and revoke.lua, each follow counter.lua, common.lua, locks.lua and permits.lua.
--
-- A name's counter is the source of its tickets and fencing tokens. It is stored in a key of the
-- name's own, in a key that all names share, or in both; the client decides.

local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.floor(micros / 1000)

-- The counters that this call has used, by the name's first key. Each begins at the shared counter,
-- so the names of one call get equal tokens, and the shared key is written only once.
local counters

-- The key of the shared counter, if there is one; its value before this call, and its value now.
local shared_key, shared_before, shared_now

-- Advances the counter of the name `key` by at least `step`, and to at least `least`. Returns it.
-- `own_key` is the key of the name's own counter, or false.
--
-- Every free lock comes through here, so this compares numbers instead of calling `math.max`.
local function raise_counter(key, own_key, step, least)
  if not counters then
    shared_before = shared_key and tonumber(redis.call('GET', shared_key) or 0) or 0
    shared_now = shared_before
    -- Set this only after the GET, which can fail. batch.lua then repeats it, and reports the error.
    counters = {}
  end

  local own = counters[key]
  if not own then
    own = own_key and tonumber(redis.call('GET', own_key) or 0) or 0
  end

  local old = shared_before
  if own > old then old = own end
  if old >= 2 ^ 53 - 1 then error('WRONGTYPE this counter is beyond the exact numbers', 0) end

  local new = old + step
  if new < least then new = least end

  local writes_own = own_key and new > own
  local writes_shared = shared_key and new > shared_now
  if writes_own or writes_shared then
    -- A key lasts until the clock is a minute past its value, so a counter that has expired starts
    -- again above that value (S2). That minute also covers a successor whose clock is behind.
    local value = string.format('%.0f', new)
    local ttl = string.format('%.0f', math.max(new - micros, 0) / 1000 + 60000)
    if writes_own then
      redis.call('SET', own_key, value, 'PX', ttl)
    end
    if writes_shared then
      redis.call('SET', shared_key, value, 'PX', ttl)
      shared_now = new
    end
  end

  counters[key] = new
  return new
end
