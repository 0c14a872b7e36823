-- Runs the commands of one call, in order. A call that arrives after its deadline does nothing (R1, S4).
--
-- KEYS    four for each command; see common.lua. In a cluster, one more follows, which is not used.
-- ARGV    the deadline, and then these for each command:
--           name    one of COMMANDS
--           id
--           number  the ticket number, or '' before the request has one
--           floor   the counter is raised to this: the higher of the number and the fencing token (R8)
--           hint    us; the least value of the counter after a ticket or a vote (R8)
--           ttl     ms; how long the vote is to last
--           expiry   when the request's place is to end (R3)
--           since   for a permit's scan, a time before the scan began; or else ''
-- answer  {clock, one answer for each command}, or only {clock} after the deadline. An answer is one of these:
--           {'voted', counter, 1 if the request is outranked or else 0, list}
--           {'waiting', number, waiters ahead, ms until what is in the way expires, list, {earlier waiters}}
--           {'refused', proposed number, ms until what is in the way expires, list}
--           {'gone'} or {'revoked'}
--           {'released', 1 if the request had a vote or a place or else 0}
--           {'error', message}; the other commands still run
--         A list names the owners of the votes. It is 0 if there is none, or n for the list of the nth answer.
-- pushes  '<expiry> <counter> <id>' announces a vote (R3). '0 <counter> <id>' prompts the request to ask.

local COMMANDS = {
  enqueue = enqueue, try = enqueue, ['give back'] = enqueue, confirm = confirm, repair = confirm, release = release,
}

local function run(index)
  local name, id, number, floor, hint, ttl, expiry, since = unpack(ARGV, 8 * index - 6, 8 * index + 1)
  local lock = open(4 * index - 3, kind_of(id))
  local answer = COMMANDS[name](lock, {
    index = index, name = name, id = id, number = tonumber(number), floor = tonumber(floor),
    hint = tonumber(hint), ttl = tonumber(ttl), expiry = tonumber(expiry), since = tonumber(since),
  })
  close(lock)
  return answer
end

local answers = { now }
if now > tonumber(ARGV[1]) then return answers end
for index = 1, #KEYS / 4 do
  local ok, answer = pcall(run, index)
  -- Depending on the server, an error is a string or a table.
  answers[index + 1] = ok and answer or { 'error', type(answer) == 'table' and answer.err or answer }
end
return answers
