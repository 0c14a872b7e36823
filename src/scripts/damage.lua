-- Finds the key that made another script fail. Changes nothing. It is loaded only when it is needed.
--
-- KEYS:   those of one resource
-- answer: the index in KEYS of the first key, other than the lock, with a value that no script writes; 0 if none

local function is_wrong_type(answer)
  return type(answer) == 'table' and string.find(answer.err or '', 'WRONGTYPE', 1, true)
end

local function is_damaged(key)
  local part = string.match(key, '[^:]*$', -16)
  if part == 'queue' or part == 'waiters' then return is_wrong_type(redis.pcall('ZCARD', key)) end
  local seq = redis.pcall('GET', key)
  if type(seq) ~= 'string' then return is_wrong_type(seq) end
  return not string.find(seq, '^[1-9]%d*$') or tonumber(seq) >= 2 ^ 53
end

for place = 2, #KEYS do
  if is_damaged(KEYS[place]) then return place end
end
return 0
