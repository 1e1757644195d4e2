-- A shortcut for an exclusive holder without waiters, whose value begins with its id: see `read.lua`. It comes before
-- all functions, because Lua would create them in each call.
--
-- Takes   arguments.lua   key, has_ranges, NO_FENCE, arg_*
-- Gives   value, PREFIX_SIZE

-- A crowd is too large to read whole, but this prefix includes the head of its index. The offset is a text, because
-- Redis is slow to format a number.
local PREFIX_SIZE, PREFIX_LAST = 512, '511'

-- The key's value or its prefix. If the key has another type, this is the server's error, a table.
local value
if has_ranges then value = redis.pcall('GETRANGE', key, '0', PREFIX_LAST) end
if not value then value = redis.pcall('GET', key) end

if type(value) == 'string' and string.find(value, arg_id .. ' ', 1, true) == 1 then
  if arg_name == 'release' and arg_ttl == '0' and arg_fence == NO_FENCE then return redis.call('DEL', key) end

  local ttl_ms = arg_ttl + 0
  local fence_at = #arg_id + #' ' + 1
  if arg_name == 'renew' and string.find(value, arg_fence .. ' ', fence_at, true) == fence_at then
    local left_ms = math.max(redis.call('PTTL', key), ttl_ms)
    redis.call('PEXPIRE', key, left_ms)
    return left_ms
  end

  -- A waiter confirms its grant.
  if arg_name == 'acquire' and arg_fence == NO_FENCE and arg_retention == '0' then
    local fence_ms, number = string.match(value, '^(%d+)%-(%d+) ', fence_at)
    if number then
      local time = redis.call('TIME')
      local now = time[1] * 1000000 + time[2]
      local left_ms = redis.call('PTTL', key)

      -- It always writes: a replica must refuse this, and WAIT only asks the replicas for the connection's last write.
      if left_ms > ttl_ms then
        redis.call('PEXPIRE', key, left_ms)
      else
        redis.call('PEXPIRE', key, arg_ttl)
      end

      -- A key lives until the end of its last millisecond.
      local ends = math.max(now + ttl_ms * 1000, now - now % 1000 + (left_ms + 1) * 1000)
      return { 'held', fence_ms * 1000 + number, ends, 0, now }
    end
  end
end

