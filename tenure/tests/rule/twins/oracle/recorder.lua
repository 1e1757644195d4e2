-- Runs the functions `old_script` and `new_script`, each in its own database. Returns their reply as a text, or both
-- replies and all commands if they differ. The last argument is the time, which is so far in the future that the server
-- expires no key by itself.
local now = tonumber(table.remove(ARGV))
local now_ms = math.floor(now / 1000)

local function digits(number) return string.format('%.0f', number) end

local function run(command, ...)
  local args = { ... }
  if command == 'TIME' then
    return { digits(math.floor(now / 1000000)), digits(now % 1000000) }
  elseif command == 'PTTL' then
    local ends = redis.call('PEXPIRETIME', args[1])
    if ends < 0 then return ends end
    return ends - now_ms
  elseif command == 'PEXPIRE' then
    command, args[2] = 'PEXPIREAT', digits(now_ms + args[2])
  elseif command == 'SET' and args[3] == 'PX' then
    args[3], args[4] = 'PXAT', digits(now_ms + args[4])
  elseif command == 'XADD' and args[5] == '*' then
    local last = redis.call('XREVRANGE', args[1], '+', '-', 'COUNT', '1')[1] or { '0-0' }
    args[5] = digits(math.max(now_ms, string.match(last[1], '%d+'))) .. '-*'
  end

  if args[1] == 'on a replica' and command ~= 'GETRANGE' then return { err = 'READONLY it is a replica' } end
  return redis.pcall(command, unpack(args))
end

local function show(value)
  if type(value) == 'number' then return string.format('%.17g', value) end
  if type(value) ~= 'table' then return tostring(value) end
  if value.err then return 'error ' .. value.err end

  local words = {}
  for n, word in ipairs(value) do words[n] = show(word) end
  return '[' .. table.concat(words, ' ') .. ']'
end

local commands
local recorder = { sha1hex = redis.sha1hex, error_reply = redis.error_reply }

function recorder.pcall(...)
  commands[#commands + 1] = show({ ... })
  return run(...)
end

function recorder.call(...)
  local reply = recorder.pcall(...)
  if type(reply) == 'table' and reply.err then error(reply.err, 0) end
  return reply
end

if KEYS[1] ~= 'on Redis 6' then
  function recorder.acl_check_cmd(_, key) return key ~= 'denied' end
end

local function record(script, database)
  redis.call('SELECT', database)
  for _, key in ipairs(KEYS) do
    local ends = redis.call('PEXPIRETIME', key)
    if ends > 0 and ends < now_ms then redis.call('DEL', key) end
  end

  commands = {}
  local is_done, reply = pcall(script, recorder)
  if not is_done then reply = { err = show(reply) } end

  -- Lua's errors name lines and variables, which may differ.
  local text = show(reply):gsub('@?user_script:%d+: ', ''):gsub("%a+ '[%w_]+' %(a ", '(a ')
  return type(reply) .. ' ' .. text, table.concat(commands)
end

local old_reply, old_commands = record(old_script, '0')
local new_reply, new_commands = record(new_script, '1')
if old_reply == new_reply and old_commands == new_commands then return old_reply end
return table.concat({ 'DIFFERENT', show(ARGV), 'OLD', old_reply, old_commands, 'NEW', new_reply, new_commands }, ' ')
