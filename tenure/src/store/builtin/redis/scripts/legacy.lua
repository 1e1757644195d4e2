-- The record of the first release, which `legacy.rs` describes. Its clients read nothing else. So the record keeps its
-- form while it has holders or waiters.
--
-- Takes   record.lua   HOLDERS, QUEUE, TOMBSTONES, new_record, find, put
-- Gives   RETRY_UNNOTIFIED, read_legacy

-- The first release and other libraries do not notify our waiters, so these ask again soon.
local RETRY_UNNOTIFIED = 50000

-- The record under a key, if it is such a one. `value` is the key's string, or a table if it has another type.
local function read_legacy(key, value, now)
  local MAGIC, NUMBER_SIZE = 'tenure2', 8
  -- Positions in the header, from 1. The ticket and the limit follow the fence, and `expires` the next expiry.
  local COUNT_AT = #MAGIC + 1
  local RETENTION_AT = COUNT_AT + 1
  local FENCE_AT = RETENTION_AT + NUMBER_SIZE
  local NEXT_EXPIRY_AT = FENCE_AT + 3 * NUMBER_SIZE
  local HEADER_SIZE = NEXT_EXPIRY_AT + 2 * NUMBER_SIZE - 1

  -- After the header, `head` has the entries of a string, or the sums of a hash.
  local head = value
  local is_hash = type(value) == 'table'
  if is_hash then head = redis.pcall('HGET', key, 'h') end
  if type(head) ~= 'string' or #head < HEADER_SIZE or string.sub(head, 1, #MAGIC) ~= MAGIC then return end

  local record = new_record()
  local expires, _
  record.retention, record.fence, _, record.limit, _, expires = struct.unpack('<dddddd', head, RETENTION_AT)

  -- Adds the entry at that position, unless it has expired. Returns the position after it.
  local function read_entry(bytes, at, field)
    local ends, since, fence, _, raw_id, permits, owner, _, after = struct.unpack('<ddddc16dI2c0I4c0', bytes, at)
    if ends > now then
      local role = QUEUE
      if permits == 0 then
        role = TOMBSTONES
      elseif fence > 0 then
        role = HOLDERS
      end

      local entry = { id = string.format('t:' .. string.rep('%02x', #raw_id), string.byte(raw_id, 1, -1)), ends = ends }
      if role ~= TOMBSTONES then
        entry.since, entry.fence, entry.permits, entry.owner = since, fence, permits, owner
        entry.bytes, entry.at, entry.after, entry.field = bytes, at, after, field
      end
      put(record, role, nil, entry)
    end
    return after
  end

  if is_hash then
    local fields = redis.call('HGETALL', key)
    for n = 1, #fields, 2 do
      if string.sub(fields[n], 1, 1) == 'e' then read_entry(fields[n + 1], 1, fields[n]) end
    end
  else
    local at = HEADER_SIZE + 1
    while at <= #head do at = read_entry(head, at) end
  end

  local function patch(bytes, at, new)
    return string.sub(bytes, 1, at - 1) .. new .. string.sub(bytes, at + #new)
  end

  -- Makes room for a new holder without an owner. Nobody waits.
  local function append(entry)
    local function to_byte(digits) return string.char(tonumber(digits, 16)) end
    local raw_id = string.gsub(string.sub(entry.id, #'t:' + 1), '..', to_byte)
    local bytes = struct.pack('<ddddc16dI2I4I2c0', 0, 0, 0, 0, raw_id, entry.permits, 0, 2 + #entry.meta, 0, entry.meta)

    if is_hash then
      entry.bytes, entry.at, entry.field = bytes, 1, 'e' .. raw_id
      local holders, waiters, tombstones, taken = struct.unpack('<dddd', head, HEADER_SIZE + 1)
      -- The sums still include an expired entry of this request.
      if not redis.call('HGET', key, entry.field) then
        local sums = struct.pack('<dddd', holders + 1, waiters, tombstones, taken + entry.permits)
        head = patch(head, HEADER_SIZE + 1, sums)
      end
    else
      -- The count 255 would mean a hash.
      local count = math.min(record[HOLDERS].count, 254)
      local others = patch(string.sub(head, 1, HEADER_SIZE), COUNT_AT, string.char(count))
      for _, other in ipairs(record[HOLDERS].slots) do
        if other ~= entry then others = others .. string.sub(head, other.at, other.after - 1) end
      end
      entry.bytes, entry.at = others .. bytes, #others + 1
    end
  end

  -- Stores the expiry and the fence of an entry.
  local function save(entry)
    if not entry.bytes then append(entry) end
    local bytes = patch(entry.bytes, entry.at, struct.pack('<ddd', entry.ends, entry.since, entry.fence))
    if not is_hash then head = bytes end

    expires = math.max(expires, math.max(entry.ends, record.fence + 1) + record.retention)
    head = patch(head, FENCE_AT, struct.pack('<d', record.fence))
    -- The next expiry becomes 0, so that the old script looks at all entries.
    head = patch(head, NEXT_EXPIRY_AT, struct.pack('<dd', 0, expires))

    -- The old script counts on a key that outlives the record by up to the retention and a second.
    local keep_ms = string.format('%d', (expires + record.retention - now) / 1000 + 1001)
    redis.call('PEXPIRE', key, keep_ms)
    if is_hash then
      redis.call('HSET', key, 'h', head, entry.field, bytes)
    else
      redis.call('SET', key, head, 'PX', keep_ms)
    end
  end

  -- Answers an operation with the functions of `lock.lua`, and stores its effect. It returns nothing for a request that
  -- finds the lock free: then today's record replaces this one.
  function record.answer_legacy(op, acquire, renew, release)
    local entry, role = find(record, op.id)
    if op.name == 'release' and (role == HOLDERS or role == QUEUE) then
      local reply = release(record, op, now)
      entry.ends = 0
      save(entry)
      return reply
    end

    if role == HOLDERS then
      -- A repeated request counts as a renewal. As in `acquire`, its fence must be later than the record's.
      if op.name == 'acquire' and op.fence <= record.fence then op.fence = 0 end
      local reply = renew(record, op, now)
      save(entry)
      return reply
    end

    if op.name ~= 'acquire' then return { 'none', now } end
    if record[HOLDERS].count + record[QUEUE].count == 0 then return end

    -- The members of a quorum are readers of a lock that is never free.
    if record[QUEUE].count == 0 and string.find(key, '{%01tenure/members}', 1, true) then
      local reply = acquire(record, op, now)
      if reply[1] == 'held' then save((find(record, op.id))) end
      return reply
    end
    return { 'busy', 0, RETRY_UNNOTIFIED, now }
  end

  return record
end

