-- One step of a participant. KEYS[1] is the hash of a lock, with these fields:
--
--   fence   the newest fence
--   clean   the fence of the last prepare. Nothing of an older hold was staged then
--   open    the number of shares that must not be forgotten yet
--   sweep   the cursor at which the next prepare goes on deleting the finished shares of older holds
--   an id   the transaction's share: a letter for the state (staged, committed, rolled back), 1 if it may be forgotten,
--           the fence, a space, the work
--
-- Redis does not roll a script back. So the script checks everything that can fail before it writes.

local key, step, id, fence, work = KEYS[1], ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local WEEK = 7 * 24 * 3600 * 1000
local LIMIT = 2 ^ 53

local function split(share)
  local state, done, fence, rest = string.match(share, '^(%a)(%d)(%d+) (.*)$')
  return state, done == '1', tonumber(fence), rest
end

local newest = tonumber(redis.call('HGET', key, 'fence') or '0')
local state, finished, staged
local share = redis.call('HGET', key, id)
if share then
  local _
  state, finished, _, staged = split(share)
end

local function command(op)
  local by = op.by and string.format('%d', op.by)
  if op.op == 'take' then return { 'DECRBY', op.key, by } end
  if op.op == 'add' then return { 'INCRBY', op.key, by } end
  if op.op == 'set' then return { 'SET', op.key, op.value } end
  if op.op == 'del' then return { 'DEL', op.key } end
  if op.op == 'hash-set' then return { 'HSET', op.key, op.field, op.value } end
  if op.op == 'set-add' then return { 'SADD', op.key, op.member } end
  if op.op == 'push' then return { 'RPUSH', op.key, op.value } end
end

-- The number, if Redis can count with this text; otherwise nil.
local function whole(text)
  local number = tonumber(text)
  if number and string.format('%d', number) == text then return number end
end

local WANTED = { take = 'string', add = 'string', set = 'string', del = 'any', ['hash-set'] = 'hash',
  ['set-add'] = 'set', push = 'list' }

-- Why the operations cannot be carried out, one after another; nil if they can.
local function fault(ops)
  local kinds, numbers = {}, {}
  for _, op in ipairs(ops) do
    local name, want = op.key, WANTED[op.op]
    if not want then return 'no command is called ' .. tostring(op.op) end
    if not redis.acl_check_cmd(unpack(command(op))) then return 'this user may not ' .. op.op .. ' ' .. name end

    kinds[name] = kinds[name] or redis.call('TYPE', name).ok
    if op.op == 'del' then
      kinds[name], numbers[name] = 'none', 0
    elseif op.op == 'set' then
      kinds[name], numbers[name] = 'string', whole(op.value) or false
    elseif kinds[name] ~= want and kinds[name] ~= 'none' then
      return name .. ' is a ' .. kinds[name] .. ' and not a ' .. want
    else
      kinds[name] = want
      if want == 'string' then
        local number = numbers[name]
        if number == nil then number = whole(redis.call('GET', name) or '0') end
        if not number then return name .. ' is not a whole number' end
        if op.op == 'take' and number < op.by then return name .. ' has not enough: ' .. string.format('%d', number) end
        if op.op == 'take' then number = number - op.by else number = number + op.by end
        if math.abs(number) >= LIMIT then return name .. ' would be too large a number' end
        numbers[name] = number
      end
    end
  end
end

local function carry_out(ops)
  for _, op in ipairs(ops) do redis.call(unpack(command(op))) end
end

local function put(letter, done, rest)
  redis.call('HSET', key, id, letter .. done .. string.format('%d', fence) .. ' ' .. rest)
end

-- The hash expires a week after its last share may be forgotten, because messages can be late.
local function open(by)
  if redis.call('HINCRBY', key, 'open', by) > 0 then
    redis.call('PERSIST', key)
  else
    redis.call('PEXPIRE', key, WEEK)
  end
end

-- One page of the hash, and the cursor of the next. A user who may not HSCAN gets all of it.
local function page(cursor, size)
  if not redis.acl_check_cmd('HSCAN', key, cursor) then return redis.call('HGETALL', key), '0' end
  local answer = redis.call('HSCAN', key, cursor, 'COUNT', size)
  return answer[2], answer[1]
end

-- Every version counts a share as open in the script that stages it, so nothing is staged then.
local function is_nothing_open()
  return redis.call('HGET', key, 'open') == '0'
end

-- Takes a cursor in place of the work. Returns the next cursor, and the open shares of one page.
if step == 'list' then
  -- Each page costs a round trip, and all of them share one time limit.
  local fields, cursor = page(work, 5000)
  local found = {}
  for i = 1, #fields, 2 do
    if #fields[i] == 32 and string.sub(fields[i + 1], 2, 2) == '0' then
      found[#found + 1] = fields[i]
      found[#found + 1] = fields[i + 1]
    end
  end

  if is_nothing_open() then cursor = '0' end
  return { cursor, found }
end

if step == 'learn' then
  if newest < fence then
    redis.call('HSET', key, 'fence', string.format('%d', fence))
    open(0)
  end
  return { 'done' }
end

if step == 'prepare' then
  if state == 's' or state == 'c' then return { 'prepared' } end
  if state == 'r' then return { 'rolled-back' } end
  if newest > fence then return { 'stale', string.format('%d', newest) } end

  local is_first_of_hold = tonumber(redis.call('HGET', key, 'clean') or '0') < fence
  local sweep = redis.call('HGET', key, 'sweep')
  local fields, cursor = {}, '0'
  if is_first_of_hold and not is_nothing_open() then
    -- An older share may be staged, and only the whole hash can rule that out.
    fields = redis.call('HGETALL', key)
  elseif is_first_of_hold or sweep then
    fields, cursor = page(sweep or '0', 500)
  end

  local old = {}
  for i = 1, #fields, 2 do
    if #fields[i] == 32 then
      local theirs, done, older = split(fields[i + 1])
      if older < fence and theirs == 's' then return { 'in-doubt', fields[i] } end
      if older < fence and done then old[#old + 1] = fields[i] end
    end
  end

  local ops = cjson.decode(work)
  ops.reserve = ops.reserve or {}
  -- The commit and the rollback follow the reservation, so they are checked together with it.
  for _, later in ipairs({ ops.commit or {}, ops.rollback or {} }) do
    local both = {}
    for _, op in ipairs(ops.reserve) do both[#both + 1] = op end
    for _, op in ipairs(later) do both[#both + 1] = op end
    local wrong = fault(both)
    if wrong then return { 'unable', wrong } end
  end

  -- This user may lack a permission for the hash. So the share is written last there, and the data after it: a
  -- rollback takes the data of a share for reserved.
  redis.call('HSET', key, 'fence', string.format('%d', fence), 'clean', string.format('%d', fence))
  for _, gone in ipairs(old) do redis.call('HDEL', key, gone) end
  if cursor ~= '0' then
    redis.call('HSET', key, 'sweep', cursor)
  elseif sweep then
    redis.call('HDEL', key, 'sweep')
  end
  open(1)
  put('s', '0', work)
  carry_out(ops.reserve)
  return { 'prepared' }
end

if step == 'commit' or step == 'rollback' then
  local letter = 'r'
  if step == 'commit' then letter = 'c' end
  if state == letter then return { 'done' } end

  if state == 's' then
    local ops = cjson.decode(staged)[step] or {}
    local wrong = fault(ops)
    if wrong then return { 'unable', wrong } end
    put(letter, '0', '')
    carry_out(ops)
    return { 'done' }
  end

  if state == 'c' then return { 'heuristic', 'commit' } end
  if state then return { 'heuristic', 'roll-back' } end
  if step == 'commit' then return { 'heuristic', 'lose' } end

  -- A late prepare is refused by the newer fence, or by this tombstone.
  if newest <= fence then
    put('r', '0', '')
    open(1)
  end
  return { 'done' }
end

if step == 'forget' and state and state ~= 's' then
  if fence < newest then redis.call('HDEL', key, id) else put(state, '1', '') end
  if not finished then open(-1) end
end
return { 'done' }
