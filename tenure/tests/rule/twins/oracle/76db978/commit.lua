-- Commits a transaction, if its locks are held and each of its steps will succeed. `commit.rs` sends the arguments.
-- `record.lua`, `crowd.lua` and `legacy.lua` come before this part.
--
--   KEYS   the outcome, the locks, the key of each step
--   ARGV   the latest time for a commit, how many milliseconds to keep the outcome, whether to write it again, the number of locks
--          for each lock: the id of the request that was granted, its fence
--          for each step: the command, the number of arguments after the key, these arguments
--
-- The command EXPECT compares a value, or without one checks that there is none. All others are those of Redis.
--
-- The outcome is stored and returned: 'C' for committed, or a letter for the reason against it, and the key. Once stored it
-- does not change, so a client may send the same commit again.
--
-- A script does not roll back. So it writes nothing until each write is certain to succeed. The server checks memory, replicas,
-- disk and slots before it starts a script whose first line is '#!lua'. While a slot moves, the server refuses all of it, as the
-- outcome does not exist yet.

local call, may = redis.call, redis.acl_check_cmd
local limit, keep, locks = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[4])

local outcome = call('MGET', KEYS[1])[1]
if outcome then
  -- WAIT asks the replicas only for this connection's last write.
  if ARGV[3] == '1' then call('SET', KEYS[1], outcome, 'KEEPTTL') end
  return outcome
end
local time = call('TIME')
local now = time[1] * 1000000 + time[2]
-- After this time, the outcome of an earlier attempt may have expired.
if now > limit then return 'T' end

-- The fence under which a request holds a lock. `lock.lua` describes the values.
local function fence_of(key, id)
  local text = may('GETRANGE', key, 0, 511) and redis.pcall('GETRANGE', key, 0, 511)
  local r = type(text) == 'string' and is_crowd(text) and new_record()
  if r then
    new_index(key, r).open(text)
  else
    text = call('MGET', key)[1] or call('TYPE', key).ok == 'hash' and {} or ''
    r = read_legacy(key, text, now)
  end
  if not r and type(text) == 'string' then
    if string.sub(text, 1, #id) == id then
      local ms, number = string.match(text, '^%S+ (%d+)%-(%d+) ')
      return ms and ms * 1000 + number or 0
    end
    r = string.sub(text, 1, 3) == 't=\134' and unpack_record(text, now)
  end
  if not r then return end
  local e, list = find(r, id)
  return list == HOLDERS and e.ends > now and e.fence
end

local function lost_lock()
  for n = 1, locks do
    local known, fence = fence_of(KEYS[1 + n], ARGV[3 + 2 * n]), tonumber(ARGV[4 + 2 * n])
    -- A later fence than the known one is from a hold that was passed on within its process.
    if not known or fence < known then return 'L' .. KEYS[1 + n] end
  end
end

-- Calls `visit` with the key, the command and the arguments of each step, until it returns something.
local function each_step(visit)
  local at = 5 + 2 * locks
  for n = 2 + locks, #KEYS do
    local last = at + 1 + ARGV[at + 1]
    local result = visit(KEYS[n], ARGV[at], unpack(ARGV, at + 2, last))
    if result then return result end
    at = last + 1
  end
end

local TYPES = { INCRBY = 'string', HSET = 'hash', HDEL = 'hash', LPUSH = 'list', RPUSH = 'list', SADD = 'set', SREM = 'set',
  ZADD = 'zset' }
-- What the steps so far will leave under each key: its type, and the text of a string.
local types, texts = {}, {}

-- The reason why a step would fail, if there is one.
local function refusal(key, command, ...)
  local value = ...
  if command == 'EXPECT' then
    local is_so = value and call('MGET', key)[1] == value or not value and call('TYPE', key).ok == 'none'
    return not is_so and 'X' .. key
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
    call('SET', KEYS[1], texts[key] or call('GET', key) or '0', 'PX', 1)
    if type(redis.pcall(command, KEYS[1], value)) == 'table' then return 'N' .. key end
    texts[key] = call('GET', KEYS[1])
  end
end

local function carry_out(key, command, ...)
  local answer = command ~= 'EXPECT' and redis.pcall(command, key, ...)
  if type(answer) == 'table' and answer.err then return 'B' .. answer.err end
end

outcome = lost_lock() or each_step(refusal) or 'C'
-- The outcome outlives the latest time for a commit, but expires after 31 days.
keep = string.format('%d', math.min(math.max(keep, (limit - now) / 1000 + 1), 2678400000))
call('SET', KEYS[1], outcome, 'PX', keep)
-- From here on nothing should fail. If something does, the outcome says so, as a part stays written.
local failure = outcome == 'C' and each_step(carry_out)
if failure then call('SET', KEYS[1], failure, 'PX', keep) end
return failure or outcome
