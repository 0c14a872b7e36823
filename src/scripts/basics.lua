-- Helpers that the short and the general forms share.
--
-- The server defines each function anew in every call, so only what the short forms need belongs here.
-- Upholds S2, F2, C1.

-- A whole number as text. The server's own conversion costs as much as a command, and so does '%.0f'. Large numbers are
-- split in two, because '%d' has only 32 bits on some servers.
local function digits(number)
  if number < 0 or number >= 2 ^ 53 then return string.format('%.0f', number) end
  if number < 1e9 then return string.format('%d', number) end
  return string.format('%d%09d', (number - number % 1e9) / 1e9, number % 1e9)
end

-- Returns the value of the counter `key`, which has just been read as `seq`, after raising it to `least`. A counter
-- that is missing, old, or from an earlier server run restarts from the clock. A counter becomes old after about a
-- minute, and restarting it also renews its expiry. A counter can be ahead of the reference clock if it started from
-- this node's clock; it is then kept until the reference clock passes it. Neither the value nor the expiry is lowered.
local function raise(key, seq, least, start, floor, keep)
  local value = seq
  if seq <= 1 or seq < floor then value = math.max(seq, start) end
  if least and least > value then value = least end
  if value == seq and value <= start then return value end
  local left = keep + math.max(0, math.ceil((value - start) / 1000))
  -- A counter that INCR has just created has no expiry yet.
  if least or seq ~= 1 then
    left = math.max(left, redis.call('PTTL', key))
    -- Redis skips its memory check once a script has written. PEXPIRE needs no memory, so it goes first to keep
    -- existing leases working when memory is full (L6).
    redis.call('PEXPIRE', key, digits(left))
  end
  if value ~= seq then redis.call('SET', key, digits(value), 'PX', digits(left)) end
  return value
end

-- Makes a line's keys outlast a place of `span` ms. `waiting` is the queue length before the place was added.
local function keep_line(queue, waiters, has_readers, span, waiting)
  -- Somebody may have deleted one of the two keys.
  if waiting == 0 or redis.call('PTTL', queue) < span or redis.call('PTTL', waiters) < span then
    redis.call('PEXPIRE', queue, digits(2 * span))
    redis.call('PEXPIRE', waiters, digits(math.max(2 * span, has_readers and redis.call('PTTL', waiters) or 0)))
  end
end

