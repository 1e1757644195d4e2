-- A server whose clock is an argument of each call, so that the script and the rule see the same time. It stands in front of
-- the script, which takes it for `redis`. Time is in whole milliseconds.
local real, at = redis, tonumber(ARGV[#ARGV]) / 1000
local redis = { sha1hex = real.sha1hex }

-- The time until which a key lives is in a second key.
local function forget_expired(key)
  local ends = real.call('GET', key .. ':ends')
  if ends and tonumber(ends) < at then real.call('DEL', key, key .. ':ends') end
end

function redis.call(command, key, ...)
  local args = { ... }
  if command == 'TIME' then
    return { string.format('%d', math.floor(at / 1000)), string.format('%d', at % 1000 * 1000) }
  elseif command == 'PUBLISH' then
    return real.call(command, key, ...)
  elseif command == 'XADD' then
    local last, asked = tonumber(real.call('GET', key) or 0), args[4]
    local ms, number = string.match(asked, '(%d+)%-(%d+)')
    local new = ms and ms * 1000 + number or math.max(last + 1, at * 1000)
    if new <= last then error('ERR the id is not later') end
    real.call('SET', key, string.format('%.0f', new))
    return string.format('%.0f-%d', math.floor(new / 1000), new % 1000)
  end
  forget_expired(key)
  if command == 'PTTL' then
    local ends = real.call('GET', key .. ':ends')
    return ends and tonumber(ends) - at or -2
  elseif command == 'PEXPIRE' then
    return real.call('SET', key .. ':ends', string.format('%.0f', at + args[1]), 'XX')
  elseif command == 'SET' then
    assert(args[2] == 'PX')
    real.call('SET', key .. ':ends', string.format('%.0f', at + args[3]))
    return real.call('SET', key, args[1])
  elseif command == 'DEL' then
    return real.call('DEL', key, key .. ':ends') > 0 and 1 or 0
  end
  return real.call(command, key, ...)
end

function redis.pcall(...)
  local is_done, answer = pcall(redis.call, ...)
  if is_done then return answer end
  return { err = 'it failed' }
end

