-- Runs the commands of one call, in order. A call that arrives after its deadline does nothing (R1,
-- S4).
--
-- KEYS    for each command, the keys of common.lua; then the shared counter, if there is one. In a
--         cluster, one more follows, which is not used.
-- ARGV    the call's number; the deadline; 'own', 'shared' or 'both' for the counters; and for each
--         command:
--           name     one of HANDLERS, or one that free.lua may finish: 'lock' and 'try lock' for the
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
-- reply   {call, clock, one reply for each command}, or only {call, clock} after the deadline.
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
-- pushes  '<incarnation> <expiry> <counter> <id>' announces a vote (R3).
--         '<incarnation> 0 <counter> <id>' prompts the request to query the node.

-- The function that runs each command.
local HANDLERS = {
  enqueue = enqueue,
  try = enqueue,
  ['give back'] = enqueue,
  confirm = confirm,
  repair = confirm,
  release = release,
}

-- What the commands of the fast path are called here.
local SYNONYMS = { lock = 'enqueue', ['try lock'] = 'try', unlock = 'release' }

-- Reads the command with this index from ARGV.
local function read_command(index)
  local name, id, numbers = unpack(ARGV, 3 * index + 1, 3 * index + 3)
  local ttl, hint, expiry, floor, ticket, since =
    string.match(numbers, '^(%S*) ?(%S*) ?(%S*) ?(%S*) ?(%S*) ?(%S*)')

  return {
    index = index,
    name = SYNONYMS[name] or name,
    id = id,
    ttl = tonumber(ttl),
    hint = tonumber(hint) or 0,
    expiry = tonumber(expiry),
    floor = tonumber(floor) or 0,
    ticket = tonumber(ticket),
    since = tonumber(since),
  }
end

-- Runs the command with this index, and returns its reply.
local function run(index)
  local command = read_command(index)
  local first_key = keys_per_command * (index - 1) + 1

  local lock = open(first_key, kind_of(command.id), has_own_counters)
  local reply = HANDLERS[command.name](lock, command)
  close(lock)

  if is_foreign(lock.owner) then return { 'foreign', reply } end
  return reply
end

-- The fast path has left gaps in `replies` for the commands that it did not finish.
for index = 1, commands do
  if not replies[index + 2] then
    local ok, reply = pcall(run, index)
    if not ok then
      -- Depending on the server, an error is a string or a table.
      reply = { 'error', type(reply) == 'table' and reply.err or reply }
    end
    replies[index + 2] = reply
  end
end
return replies
