-- Runs the commands of one call, in order. A call that arrives after its deadline does nothing (R1,
-- S4).
--
-- KEYS    for each command, the keys of common.lua; then the shared counter, if there is one. In a
--         cluster, one more follows, which is not used.
-- ARGV    the deadline; 'own', 'shared' or 'both' for the counters; and for each command:
--           name     one of NAMES, or one that free.lua may finish: 'lock' and 'try lock' for the
--                    first round of a writer, and 'unlock' for a writer's release
--           id       the request's holder id
--           numbers  these, separated by spaces. Those that do not apply are '-', or are left off
--                    the end.
--             ttl     in ms; the duration of the vote
--             hint    in microseconds; the counter's minimum after a ticket or a vote (R8)
--             expiry  when the request's place ends (R3)
--             floor   the counter is raised to this: the higher of the ticket and the token (R8)
--             ticket  once the request has one
--             since   for a permit's scan, a time before the scan began
-- reply   {clock, one reply for each command}, or only {clock} after the deadline.
--         A command's reply is one of these:
--           the counter, which is above 1, for a vote
--           {'voted', counter, 1 if the request is outranked or else 0, list}
--           {'waiting', ticket, waiters ahead, ms blocked, list, {earlier waiters}}
--           {'refused', proposed ticket, ms blocked, list}
--           {'gone'} or {'revoked'}
--           for a release, 1 if the request had a vote or a place or else 0
--           {'foreign', another reply} if the key has a value that this crate did not write
--           {'error', message}; the other commands still run
--         `ms blocked` is the time until whatever blocks the request expires.
--         `list` names the owners of the votes. 0 means no list, and n means the nth reply's list.
-- pushes  '<expiry> <counter> <id>' announces a vote (R3).
--         '0 <counter> <id>' prompts the request to query the node.

local NAMES = {
  enqueue = enqueue, try = enqueue, ['give back'] = enqueue, confirm = confirm, repair = confirm, release = release,
}
local SYNONYMS = { lock = 'enqueue', ['try lock'] = 'try', unlock = 'release' }

local function run(index)
  local name, id, numbers = unpack(ARGV, 3 * index, 3 * index + 2)
  local ttl, hint, expiry, floor, ticket, since = string.match(numbers, '^(%S*) ?(%S*) ?(%S*) ?(%S*) ?(%S*) ?(%S*)')
  local lock = open(stride * (index - 1) + 1, kind_of(id), stride == 4)
  name = SYNONYMS[name] or name
  local reply = NAMES[name](lock, {
    index = index, name = name, id = id, ticket = tonumber(ticket), floor = tonumber(floor) or 0,
    hint = tonumber(hint) or 0, ttl = tonumber(ttl), expiry = tonumber(expiry), since = tonumber(since),
  })
  close(lock)
  return is_foreign(lock.owner) and { 'foreign', reply } or reply
end

for index = 1, commands do
  if not replies[index + 1] then
    local ok, reply = pcall(run, index)
    -- Depending on the server, an error is a string or a table.
    replies[index + 1] = ok and reply or { 'error', type(reply) == 'table' and reply.err or reply }
  end
end
return replies
