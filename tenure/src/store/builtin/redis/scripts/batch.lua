-- The entry of the script for locks. It carries out one operation, or a batch of operations in their order.
-- `connection/join.rs` makes the batches, and `votes.lua` and `joined.lua` answer them.
--
-- Takes   apply, the function that all earlier fragments form
-- Gives   kind, apply_in_batch, may_be_elsewhere, and faster names for some globals
--
-- In a batch, each lock gets the reply of `apply`, or an error as a string, because some clients take an error in an
-- array for that of the call.

local kind = ARGV[1]
if kind ~= 'joined' and kind ~= 'votes' and kind ~= 'returns' then return apply(KEYS, ARGV) end

local ID_SIZE = #'t:' + 32
local keys, args, try_call, find, sub = KEYS, ARGV, redis.pcall, string.find, string.sub

-- Whether another shard may have the n-th lock, because a proxy may have sent the call to the shard of its first key. The
-- reply for such a lock is `false`, and the client sends its operation again, alone.
local function may_be_elsewhere(n)
  local NO_KEY = -2
  if n == 1 then return false end
  local time_left = try_call('PTTL', keys[n])
  return time_left == NO_KEY or type(time_left) ~= 'number'
end

-- Returns the reply for one lock. On a replica it returns no reply, but an error for the whole call: that server has
-- changed none of the locks, and the client has to leave it.
local function apply_in_batch(keys_of_lock, op)
  local is_done, result = pcall(apply, keys_of_lock, op)

  local failure
  if type(result) == 'table' and result.err then
    failure = result.err
  elseif not is_done then
    failure = tostring(result)
  else
    return result
  end

  -- Before 7.0, Redis puts the line of the script before the code of an error.
  failure = string.gsub(failure, '^.*user_script: ?%d+: %-?', '')
  if find(failure, '^READONLY ') then return nil, { err = failure } end
  if not find(failure, '^%u%u+ ') then failure = 'ERR ' .. failure end
  return failure .. ' (in the script)'
end

