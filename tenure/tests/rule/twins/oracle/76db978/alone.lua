-- The first part of the script for locks: it reads the key, and answers a holder that is alone. `record.lua`, `crowd.lua`,
-- `legacy.lua` and `lock.lua` follow. They come later because Lua would create their functions in each call.
--
--   KEYS   the lock, and the clocks for fences
--   ARGV   acquire  id  fence  ttl  inbox  meta  queue_ttl  permits  limit  owner  owner_limit  retention
--          renew    id  fence  ttl
--          release  id  fence  tombstone
--          and at last 'whole', if this user may not call GETRANGE and SETRANGE
--
-- Times are in microseconds, but in milliseconds in ARGV. A fence has the form of the clock: 'milliseconds-number'. While a
-- cluster moves the slot, operations come without a clock. Then nobody new is granted the lock.

local call = redis.call
local op, id, ms, has_ranges = ARGV[1], ARGV[2], tonumber(ARGV[4]), ARGV[#ARGV] ~= 'whole'
local text = has_ranges and redis.pcall('GETRANGE', KEYS[1], '0', '511') or redis.pcall('GET', KEYS[1])

if type(text) == 'string' then
  if op == 'release' and ms == 0 and ARGV[3] == '0-0' and string.find(text, id .. ' ', 1, true) == 1 then
    return call('DEL', KEYS[1])
  elseif op == 'renew' and string.find(text, id .. ' ' .. ARGV[3] .. ' ', 1, true) == 1 then
    ms = math.max(call('PTTL', KEYS[1]), ms)
    call('PEXPIRE', KEYS[1], ms)
    return ms
  elseif op == 'acquire' and ARGV[3] == '0-0' and ARGV[12] == '0' and string.find(text, id .. ' ', 1, true) == 1 then
    -- The waiter confirms its grant.
    local fence_ms, number = string.match(text, '^(%d+)%-(%d+) ', #id + 2)
    if number then
      local time, left = call('TIME'), call('PTTL', KEYS[1])
      -- It always writes: a replica must refuse this, and WAIT only asks the replicas for the connection's last write.
      call('PEXPIRE', KEYS[1], left > ms and left or ARGV[4])
      local now = time[1] * 1000000 + time[2]
      -- A key lives until the end of its last millisecond.
      local ends = math.max(now + ms * 1000, now - now % 1000 + (left + 1) * 1000)
      return { 'held', fence_ms * 1000 + number, ends, 0, now }
    end
  end
end

