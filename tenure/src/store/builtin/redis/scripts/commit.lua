-- Commits a transaction, if its locks are held and each of its steps will succeed. `commit.rs` sends the arguments.
--
-- Takes   record.lua   HOLDERS, RECORD_TAG, find, unpack_record
--         crowd.lua    is_crowd, new_index
--         legacy.lua   read_legacy
--
--   KEYS   the outcome, the locks, the key of each step
--   ARGV   the latest time for a commit, how many milliseconds to keep the outcome, whether to write it again
--          the number of locks, and for each: the id of the request that was granted, its fence
--          for each step: the command, the number of arguments after the key, these arguments
--
-- The command EXPECT compares a value, or without one checks that there is none. All others are those of Redis.
--
-- The outcome is stored and returned. Once stored it does not change, so a client may send the same commit again.
--
--   C         committed              X<key>   not the expected value   P<command> <key>   no permission
--   T         too late; not stored   W<key>   wrong type               B<error>           broken off halfway
--   L<lock>   the lock is lost       N<key>   INCRBY would fail        A                  see `resolve.lua`
--
-- A script does not roll back. So it writes nothing until each write is certain to succeed. The server checks memory,
-- replicas, disk and slots before it starts a script whose first line is '#!lua'. While a slot moves, the server
-- refuses all of it, as the outcome does not exist yet.

local call, may = redis.call, redis.acl_check_cmd

-- -- the arguments ----------------------------------------------------------------------------------------------------

local outcome_key = KEYS[1]
local deadline = tonumber(ARGV[1])
local least_keep_ms = tonumber(ARGV[2])
local writes_again = ARGV[3] == '1'
local lock_count = tonumber(ARGV[4])
local LOCKS_AT = 5

-- Calls `visit` with the key, the request's id and the fence of each lock, until it returns something.
local function each_lock(visit)
  for n = 1, lock_count do
    local at = LOCKS_AT + 2 * (n - 1)
    local result = visit(KEYS[1 + n], ARGV[at], tonumber(ARGV[at + 1]))
    if result then return result end
  end
end

-- Calls `visit` with the key, the command and the arguments of each step, until it returns something.
local function each_step(visit)
  local at = LOCKS_AT + 2 * lock_count
  for n = 2 + lock_count, #KEYS do
    local last = at + 1 + ARGV[at + 1]
    local result = visit(KEYS[n], ARGV[at], unpack(ARGV, at + 2, last))
    if result then return result end
    at = last + 1
  end
end

-- -- a repeated or late commit ----------------------------------------------------------------------------------------

local outcome = call('MGET', outcome_key)[1]
if outcome then
  -- WAIT asks the replicas only for this connection's last write.
  if writes_again then call('SET', outcome_key, outcome, 'KEEPTTL') end
  return outcome
end

local time = call('TIME')
local now = time[1] * 1000000 + time[2]
-- After this time, the outcome of an earlier attempt may have expired.
if now > deadline then return 'T' end

-- -- the checks, which return an outcome if they fail -----------------------------------------------------------------

-- The fence under which a request holds a lock, or 0 if only its client knows that. Nothing if it is no holder.
-- `read.lua` describes the values.
local function fence_of(key, id)
  local PREFIX_LAST = '511'
  local prefix
  if may('GETRANGE', key, '0', PREFIX_LAST) then prefix = redis.pcall('GETRANGE', key, '0', PREFIX_LAST) end

  local record
  if type(prefix) == 'string' and is_crowd(prefix) then
    record = new_index(key).open(prefix)
  else
    local value = call('MGET', key)[1]
    if not value then
      if call('TYPE', key).ok == 'hash' then record = read_legacy(key, {}, now) end
    elseif string.sub(value, 1, #id) == id then
      local ms, number = string.match(value, '^%S+ (%d+)%-(%d+) ')
      if not ms then return 0 end
      return ms * 1000 + number
    elseif string.sub(value, 1, #RECORD_TAG) == RECORD_TAG then
      record = unpack_record(value, now)
    else
      record = read_legacy(key, value, now)
    end
  end
  if not record then return end

  local entry, role = find(record, id)
  if role == HOLDERS and entry.ends > now then return entry.fence end
end

local function check_lock(key, id, fence)
  local known_fence = fence_of(key, id)
  -- A later fence than the known one is from a hold that was passed on within its process.
  if not known_fence or fence < known_fence then return 'L' .. key end
end

local TYPES = { INCRBY = 'string', HSET = 'hash', HDEL = 'hash', LPUSH = 'list', RPUSH = 'list', SADD = 'set',
  SREM = 'set', ZADD = 'zset' }
-- What the steps so far will leave under each key: its type, and the text of a string.
local types, texts = {}, {}

local function check_step(key, command, ...)
  local value = ...
  if command == 'EXPECT' then
    if value and call('MGET', key)[1] ~= value then return 'X' .. key end
    if not value and call('TYPE', key).ok ~= 'none' then return 'X' .. key end
    return
  end
  if not may(command, key, ...) then return 'P' .. command .. ' ' .. key end

  if command == 'SET' then
    types[key], texts[key] = 'string', value
  elseif command == 'DEL' then
    types[key], texts[key] = 'none', '0'
  elseif TYPES[command] then
    local before = types[key] or call('TYPE', key).ok
    if before ~= 'none' and before ~= TYPES[command] then return 'W' .. key end
    types[key] = TYPES[command]
  end

  if command == 'INCRBY' then
    -- A Lua number has only 53 bits. So Redis adds, for a moment in the place of the outcome.
    call('SET', outcome_key, texts[key] or call('GET', key) or '0', 'PX', 1)
    if type(redis.pcall(command, outcome_key, value)) == 'table' then return 'N' .. key end
    texts[key] = call('GET', outcome_key)
  end
end

-- -- the commit -------------------------------------------------------------------------------------------------------

local function carry_out(key, command, ...)
  if command == 'EXPECT' then return end
  local reply = redis.pcall(command, key, ...)
  if type(reply) == 'table' and reply.err then return 'B' .. reply.err end
end

outcome = each_lock(check_lock) or each_step(check_step) or 'C'

-- The outcome has to outlive the latest time for a commit.
local MAX_KEEP_MS = 31 * 24 * 3600 * 1000
local keep_ms = string.format('%d', math.min(math.max(least_keep_ms, (deadline - now) / 1000 + 1), MAX_KEEP_MS))
call('SET', outcome_key, outcome, 'PX', keep_ms)
if outcome ~= 'C' then return outcome end

-- From here on nothing should fail. If something does, the outcome says so, as a part stays written.
local failure = each_step(carry_out)
if failure then call('SET', outcome_key, failure, 'PX', keep_ms) end
return failure or outcome
