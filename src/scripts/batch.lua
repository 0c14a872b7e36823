-- Runs the commands of one call, in order. A call that arrives after its deadline does nothing (R1,
-- S4).
--
-- KEYS    four for each command; see common.lua. In a cluster, one more follows, which is not used.
-- ARGV    the deadline, and then these for each command:
--           name    one of COMMANDS
--           id      the request's holder id
--           ticket  the ticket, or '' before the request has one
--           floor   the counter is raised to this: the higher of the ticket and the token (R8)
--           hint    in microseconds; the counter's minimum after a ticket or a vote (R8)
--           ttl     in ms; the duration of the vote
--           expiry  when the request's place ends (R3)
--           since   for a permit's scan, a time before the scan began; or else ''
-- reply   {clock, one reply for each command}, or only {clock} after the deadline.
--         A command's reply is one of these:
--           {'voted', counter, 1 if the request is outranked or else 0, list}
--           {'waiting', ticket, waiters ahead, ms blocked, list, {earlier waiters}}
--           {'refused', proposed ticket, ms blocked, list}
--           {'gone'} or {'revoked'}
--           {'released', 1 if the request had a vote or a place or else 0}
--           {'error', message}; the other commands still run
--         `ms blocked` is the time until whatever blocks the request expires.
--         `list` names the owners of the votes. 0 means no list, and n means the nth reply's list.
-- pushes  '<expiry> <counter> <id>' announces a vote (R3).
--         '0 <counter> <id>' prompts the request to query the node.

local COMMANDS = {
  enqueue = enqueue, try = enqueue, ['give back'] = enqueue, confirm = confirm, repair = confirm, release = release,
}

local function run(index)
  local name, id, ticket, floor, hint, ttl, expiry, since = unpack(ARGV, 8 * index - 6, 8 * index + 1)
  local lock = open(4 * index - 3, kind_of(id))
  local reply = COMMANDS[name](lock, {
    index = index, name = name, id = id, ticket = tonumber(ticket), floor = tonumber(floor),
    hint = tonumber(hint), ttl = tonumber(ttl), expiry = tonumber(expiry), since = tonumber(since),
  })
  close(lock)
  return reply
end

local replies = { now }
if now > tonumber(ARGV[1]) then return replies end
for index = 1, #KEYS / 4 do
  local ok, reply = pcall(run, index)
  -- Depending on the server, an error is a string or a table.
  replies[index + 1] = ok and reply or { 'error', type(reply) == 'table' and reply.err or reply }
end
return replies
