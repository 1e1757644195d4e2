-- The record of the first release, which `legacy.rs` describes. Its clients read nothing else. So the record keeps its form
-- while it has holders or waiters.

-- The record under a key, if it is such a one. `value` is the key's string, or a table if it has another type.
local function read_legacy(key, value, now)
  local sub, max = string.sub, math.max
  local is_hash = type(value) == 'table'
  local head = is_hash and redis.pcall('HGET', key, 'h') or value
  if type(head) ~= 'string' or #head < 56 or sub(head, 1, 7) ~= 'tenure2' then return end
  local r, expires, _ = new_record(), nil, nil
  r.retention, r.fence, _, r.limit, _, expires = struct.unpack('<dddddd', head, 9)

  local function add(bytes, at, field)
    local ends, since, fence, _, request, permits, owner, _, after = struct.unpack('<ddddc16dI2c0I4c0', bytes, at)
    local e = { id = string.format('t:' .. string.rep('%02x', 16), string.byte(request, 1, 16)), ends = ends }
    if ends > now and permits == 0 then
      put(r, TOMBSTONES, nil, e)
    elseif ends > now then
      e.since, e.fence, e.permits, e.owner, e.bytes, e.at, e.after, e.field = since, fence, permits, owner, bytes, at, after, field
      put(r, fence > 0 and HOLDERS or QUEUE, nil, e)
    end
    return after
  end
  local at, fields = 57, is_hash and redis.call('HGETALL', key) or {}
  while not is_hash and at <= #head do at = add(head, at) end
  for n = 1, #fields, 2 do
    if sub(fields[n], 1, 1) == 'e' then add(fields[n + 1], 1, fields[n]) end
  end

  local function patch(bytes, from, new) return sub(bytes, 1, from - 1) .. new .. sub(bytes, from + #new) end

  -- Makes room for a new holder without an owner. Nobody waits.
  local function append(e)
    local request = string.gsub(sub(e.id, 3), '..', function(digits) return string.char(tonumber(digits, 16)) end)
    local bytes = struct.pack('<ddddc16dI2I4I2c0', 0, 0, 0, 0, request, e.permits, 0, 2 + #e.meta, 0, e.meta)
    if is_hash then
      e.bytes, e.at, e.field = bytes, 1, 'e' .. request
      local holders, waiters, tombstones, taken = struct.unpack('<dddd', head, 57)
      local more = redis.call('HGET', key, e.field) and 0 or 1
      head = patch(head, 57, struct.pack('<dddd', holders + more, waiters, tombstones, taken + more * e.permits))
    else
      local others = patch(sub(head, 1, 56), 8, string.char(math.min(r[HOLDERS].count, 254)))
      for _, other in ipairs(r[HOLDERS].slots) do
        if other ~= e then others = others .. sub(head, other.at, other.after - 1) end
      end
      e.bytes, e.at = others .. bytes, #others + 1
    end
  end

  -- Stores the expiry and the fence of an entry. The next expiry becomes 0, so that the old script looks at all entries.
  local function save(e)
    if not e.bytes then append(e) end
    expires = max(expires, max(e.ends, r.fence + 1) + r.retention)
    local bytes = patch(e.bytes, e.at, struct.pack('<ddd', e.ends, e.since, e.fence))
    head = patch(patch(is_hash and head or bytes, 17, struct.pack('<d', r.fence)), 41, struct.pack('<dd', 0, expires))
    -- The old script counts on a key that outlives the record by up to the retention and a second.
    local left = string.format('%d', (expires + r.retention - now) / 1000 + 1001)
    redis.call('PEXPIRE', key, left)
    if is_hash then redis.call('HSET', key, 'h', head, e.field, bytes) else redis.call('SET', key, head, 'PX', left) end
  end

  -- Answers an operation. Nothing if the lock is free and the request is new: then today's record replaces this one.
  function r.answer_legacy(op, id, answer_to)
    local e, list = find(r, id)
    local answer
    if list == HOLDERS or list == QUEUE and op == 'release' then
      answer = answer_to(op == 'release' and 'release' or 'renew')
      if op == 'release' then e.ends = 0 end
      save(e)
    elseif op ~= 'acquire' then
      answer = { 'none', now }
    -- The members of a quorum are readers of a lock that is never free.
    elseif r[HOLDERS].count > 0 and r[QUEUE].count == 0 and string.find(key, '{%01tenure/members}', 1, true) then
      answer = answer_to(op)
      if answer[1] == 'held' then save((find(r, id))) end
    elseif r[HOLDERS].count + r[QUEUE].count > 0 then
      -- Those clients send no notifications, so a waiter asks again soon.
      answer = { 'busy', 0, 50000, now }
    end
    return answer
  end
  return r
end

