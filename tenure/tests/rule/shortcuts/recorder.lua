-- Stands in front of the script, which takes it for `redis`. The commands reach the real server. But time stands still,
-- and no key expires during the test. `seen` gets the last expiry that the script has set, and its notifications.
local real, redis = redis, { sha1hex = redis.sha1hex, error_reply = redis.error_reply }
local seen = { left_ms = 10000, published = '', is_rule = 0 }

function redis.pcall(command, key, ...)
  local args = { ... }
  local expiry_at = ({ PEXPIRE = 1, SET = 3 })[command]
  local left_ms = expiry_at and tonumber(args[expiry_at])
  if expiry_at then args[expiry_at] = '3600000' end

  if command == 'TIME' then return { '4000000000', '500' } end
  local answer = real.pcall(command, key, unpack(args))
  if type(answer) == 'table' and answer.err then return answer end

  if expiry_at then seen.left_ms = left_ms end
  if command == 'PUBLISH' then seen.published = seen.published .. key .. ' ' .. args[1] .. '\n' end
  if command == 'PTTL' and answer ~= -2 then return seen.left_ms end
  return answer
end

function redis.call(...)
  local answer = redis.pcall(...)
  if type(answer) == 'table' and answer.err then error(answer.err, 0) end
  return answer
end

local is_done, reply = pcall(function()
  SCRIPT
end)
if not is_done or (type(reply) == 'table' and reply.err) then reply = 'failed' end
return { reply, seen.left_ms, seen.published, seen.is_rule }
