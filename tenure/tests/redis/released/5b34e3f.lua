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
  end
end

-- A record in memory: three lists of entries. Each entry keeps its slot in its list, and leaves a gap when it is removed.
--
-- Of a crowd, only the entries that an operation asks for are in memory. Its `index` finds them: see `crowd.lua`.

local sub, floor, max, min = string.sub, math.floor, math.max, math.min
local HOLDERS, QUEUE, TOMBSTONES, LISTS = 1, 2, 3, { 'holders', 'queue', 'tombstones' }

local function new_record()
  -- `taken` is the number of permits that the holders have together.
  local function list() return { first = 1, last = 0, count = 0, slots = {} } end
  return { list(), list(), list(), fence = 0, limit = 0, retention = 0, taken = 0, by_id = {}, by_owner = {} }
end

local function remember(r, list, slot, e)
  e.list, e.slot, r[list].slots[slot], r.by_id[e.id] = list, slot, e, e
  if list ~= TOMBSTONES and e.owner ~= '' then
    r.by_owner[e.owner] = r.by_owner[e.owner] or {}
    r.by_owner[e.owner][e] = true
  end
end

local function get(r, list, slot)
  if r.index and r[list].slots[slot] == nil then r.index.load_slot(list, slot) end
  return r[list].slots[slot]
end

local function find(r, request)
  if r.index then r.index.load_all('id', request) end
  return r.by_id[request]
end

local function first(r, list)
  local l = r[list]
  while l.first <= l.last and not get(r, list, l.first) do l.first = l.first + 1 end
  return l.slots[l.first]
end

local function entries(r, list)
  local all = {}
  for slot = r[list].first, r[list].last do all[#all + 1] = get(r, list, slot) or nil end
  return all
end

-- The permits that an owner holds, its latest fence, and the number of its holders and waiters.
local function holds_of(r, owner)
  local permits, latest, count = 0, 0, 0
  if owner == '' then return 0, 0, 0 end
  if r.index then r.index.load_all('owner', owner) end
  for e in pairs(r.by_owner[owner] or {}) do
    count = count + 1
    if e.list == HOLDERS then permits, latest = max(permits, e.permits), max(latest, e.fence) end
  end
  return permits, latest, count
end

local function touch(r, e)
  r.is_changed = true
  if r.index then r[e.list].changed[e.slot] = true end
end

-- Puts an entry into an empty slot, by default at the end of the list.
local function insert(r, list, e, slot)
  local l = r[list]
  slot = slot or l.last + 1
  if list == HOLDERS then r.taken = r.taken + max(0, e.permits - holds_of(r, e.owner)) end
  if slot < l.first then l.first = slot elseif slot > l.last then l.last = slot end
  l.count = l.count + 1
  remember(r, list, slot, e)
  touch(r, e)
end

local function remove(r, e)
  local l = r[e.list]
  l.slots[e.slot], l.count, r.by_id[e.id] = false, l.count - 1, nil
  if r.by_owner[e.owner] then r.by_owner[e.owner][e] = nil end
  if e.list == HOLDERS then r.taken = r.taken - max(0, e.permits - holds_of(r, e.owner)) end
  touch(r, e)
end

-- The number of waiters before an empty slot of the queue. In a crowd, gaps count too.
local function waiters_before(r, slot)
  local queue, count = r[QUEUE], 0
  first(r, QUEUE)
  if r.index then return max(0, min(slot - queue.first, queue.count)) end
  for before = queue.first, slot - 1 do count = count + (queue.slots[before] and 1 or 0) end
  return count
end

-- No entry of the list expires before the first time, or after the second one.
local function expiries(r, list)
  local soonest, latest = math.huge, 0
  if r[list].count == 0 then return soonest, latest end
  if r.index then soonest, latest = r.index.expiries(list) end
  for _, e in pairs(r[list].slots) do
    if e and e.ends < soonest then soonest = e.ends end
    if e and e.ends > latest then latest = e.ends end
  end
  return soonest, latest
end

-- The record from the six fields that are stored, without what has expired.
local function from_fields(fields, now)
  local r, has_expired = new_record(), false
  r.fence, r.limit, r.retention = fields.fence + 0, fields.limit + 0, fields.retention + 0
  for list, name in ipairs(LISTS) do
    for _, e in ipairs(fields[name]) do
      r.was_in_use = r.was_in_use or list ~= TOMBSTONES and e.ends > 0
      if e.ends > now then insert(r, list, e) else has_expired = true end
    end
  end
  r.is_changed = has_expired
  return r
end

local function to_fields(r)
  if r.index then r.index.read_whole() end
  local fields = { fence = r.fence, limit = r.limit, retention = r.retention }
  for list, name in ipairs(LISTS) do
    fields[name] = entries(r, list)
    for _, e in ipairs(fields[name]) do e.list, e.slot = nil, nil end
  end
  return fields
end

-- A crowd: a record with many entries, which is read and changed in place, with GETRANGE and SETRANGE.
--
-- It is the same MessagePack as any record, so every client can read it whole and write it back. But its numbers have a fixed
-- width, and each list lies between two *fillers*: entries that have expired, and whose metadata covers other bytes.
--
--   fence limit retention   holders: [ filler(index, removed entries)  entry entry …  filler(room) ]   queue: […]   tombstones: […]
--
--   index   SUMS, and a LIST for each list
--           for each PAGE rows, a time before which none of them expires. Expiries only rise, so renewals leave it alone
--           a ROW for each slot. The rows are also the buckets and chains of two hash tables, by id and by owner
--
-- A removed entry gets the expiry 0. When a list has no room left, the record is packed anew, with room in proportion to its size.

-- A record with more entries becomes a crowd. With half as many it is a plain record again.
local CROWD = 16

local function is_crowd(value)
  return string.find(value, '^t=\134\165fence\207........\165limit\206....\169retention\207........\167holders\221')
end

-- The index of the record `r` under a key. Begin with `open` or `pack`.
local function new_index(key, r)
  local pack, parse, index = struct.pack, struct.unpack, {}
  local FIELDS, FIELDS_SIZE = '>c10I8c7I4c11I8', 48
  local SUMS, LIST, HEAD_SIZE = '>ddI4', '>I4I4I4I4I4I4I4I4d', 20 + 3 * 40
  local ROW, ROW_SIZE, PAGE, NEVER = '>dI4I4I4I4I4I4', 32, 64, 2 ^ 53
  local NEXT, BUCKET = { id = 'next_id', owner = 'next_owner' }, { id = 'first_id', owner = 'first_owner' }
  local FILLER = '\136\164ends\0\162id\217\34t:00000000000000000000000000000000\165owner\160\167permits\0\165since\0'
    .. '\165fence\0\165inbox\160\164meta\219'
  -- The offset of the expiry in an entry.
  local FILLER_SIZE, ENDS_AT = #FILLER + 4, 7
  local HEAD_AT = FIELDS_SIZE + #'\167holders' + 5 + FILLER_SIZE
  local PAGES_AT = HEAD_AT + HEAD_SIZE

  -- Each list has an area: its bytes are from `start` to `stop`, and unused from `free` on. It has `slots` rows after the row
  -- `base`, of which `used` were given out.
  local areas, row_count, soonest = {}, 0, NEVER
  local rows, changed_rows, pages, loaded = {}, {}, {}, { id = {}, owner = {} }
  local whole, is_new

  -- -- bytes ----------------------------------------------------------------------------------------------------------------
  local function read(at, length)
    if whole then return sub(whole, at + 1, at + length) end
    return redis.call('GETRANGE', key, string.format('%d', at), string.format('%d', at + length - 1))
  end

  function index.read_whole() whole = redis.call('GET', key) end

  local function page_count() return math.ceil(row_count / PAGE) end
  local function row_at(n) return PAGES_AT + 8 * page_count() + ROW_SIZE * (n - 1) end

  local function row(n)
    if not rows[n] then
      local w = { ends = 0, at = 0, length = 0, next_id = 0, next_owner = 0, first_id = 0, first_owner = 0 }
      if not is_new then
        w.ends, w.at, w.length, w.next_id, w.next_owner, w.first_id, w.first_owner = parse(ROW, read(row_at(n), ROW_SIZE))
      end
      rows[n] = w
    end
    return rows[n]
  end

  local function set(n, field, value) row(n)[field], changed_rows[n] = value, true end
  local function row_bytes(w) return pack(ROW, w.ends, w.at, w.length, w.next_id, w.next_owner, w.first_id, w.first_owner) end
  local function filler(size) return FILLER .. pack('>I4', size - FILLER_SIZE) end

  local function entry_bytes(list, e)
    if list == TOMBSTONES then return pack('>c0I8c0Bc0', '\130\164ends\207', e.ends, '\162id\217', #e.id, e.id) end
    return pack('>c0I8c0I8c0', '\136\164ends\207', e.ends, '\165fence\207', e.fence,
      cmsgpack.pack('id', e.id, 'owner', e.owner, 'permits', e.permits, 'since', e.since, 'inbox', e.inbox, 'meta', e.meta))
  end

  -- The name of a list, its length, and the filler that reaches to its first entry.
  local function list_bytes(list)
    local l, area, name = r[list], areas[list], LISTS[list]
    local head = pack('>Bc0BI4', 160 + #name, name, 221, l.last - l.first + 3)
    return head .. filler((l.first <= l.last and row(area.base + l.first).at or area.free) - area.start - #head)
  end

  local function fields_bytes()
    return pack(FIELDS, 't=\134\165fence\207', r.fence, '\165limit\206', r.limit, '\169retention\207', r.retention)
  end

  local function head_bytes()
    local bytes = pack(SUMS, r.taken, soonest, row_count)
    for list, a in ipairs(areas) do
      local l = r[list]
      bytes = bytes .. pack(LIST, l.first, l.count, a.used, a.base, a.slots, a.start, a.free, a.stop, l.count > 0 and a.latest or 0)
    end
    return bytes
  end

  -- -- reading --------------------------------------------------------------------------------------------------------------
  function index.open(head)
    local at, _
    _, r.fence, _, r.limit, _, r.retention = parse(FIELDS, head)
    r.taken, soonest, row_count, at = parse(SUMS, head, HEAD_AT + 1)
    for list, l in ipairs(r) do
      local a = {}
      l.first, l.count, a.used, a.base, a.slots, a.start, a.free, a.stop, a.latest, at = parse(LIST, head, at)
      areas[list], l.last, l.changed, a.first = a, a.used, {}, l.first
    end
    r.index, r.was_in_use = index, r[HOLDERS].count + r[QUEUE].count > 0
    return r
  end

  function index.load_slot(list, slot)
    local w = row(areas[list].base + slot)
    if w.ends == 0 then return end
    local e = cmsgpack.unpack(read(w.at, w.length))
    w.entry = e
    remember(r, list, slot, e)
  end

  local function entry_of(n)
    local list = n > areas[TOMBSTONES].base and TOMBSTONES or n > areas[QUEUE].base and QUEUE or HOLDERS
    return get(r, list, n - areas[list].base)
  end

  local function bucket(name) return tonumber(sub(redis.sha1hex(name), 1, 7), 16) % row_count + 1 end

  -- Loads the entries with that id or owner. It takes removed entries out of their chain.
  function index.load_all(field, name)
    if loaded[field][name] then return end
    loaded[field][name] = true
    local before, link = bucket(name), BUCKET[field]
    -- Bounded, so that a damaged chain cannot block the server.
    for _ = 0, row_count do
      local n = row(before)[link]
      if n == 0 then return end
      if row(n).ends == 0 then
        set(before, link, row(n)[NEXT[field]])
      else
        entry_of(n)
        before, link = n, NEXT[field]
      end
    end
    error('Bad data format of the index')
  end

  function index.expiries(list) return soonest, areas[list].latest end

  function index.remove_expired(now)
    if now < soonest then return end
    local times = read(PAGES_AT, 8 * page_count())
    soonest, r.is_changed = NEVER, true
    for page = 0, page_count() - 1 do
      local time = parse('>d', times, 8 * page + 1)
      if time <= now then
        local count = min(PAGE, row_count - page * PAGE)
        local bytes = read(row_at(page * PAGE + 1), count * ROW_SIZE)
        time = NEVER
        for n = 1, count do
          local ends = parse('>d', bytes, (n - 1) * ROW_SIZE + 1)
          if ends > now then
            time = min(time, ends)
          elseif ends > 0 then
            remove(r, entry_of(page * PAGE + n))
            -- The page's time no longer covers this row, so the same request must not get it back.
            row(page * PAGE + n).entry = nil
          end
        end
        pages[page] = time
      end
      soonest = min(soonest, time)
    end
  end

  -- -- writing --------------------------------------------------------------------------------------------------------------
  local function chain(n, field, name)
    local head = bucket(name)
    set(n, NEXT[field], row(head)[BUCKET[field]])
    set(head, BUCKET[field], n)
  end

  -- Gives the next row of a list to an entry, or to a gap.
  local function append(list, e, length)
    local area = areas[list]
    local n = area.base + area.used + 1
    local w, page = row(n), floor((n - 1) / PAGE)
    w.ends, w.at, w.length, changed_rows[n] = e and e.ends or 0, area.free, length, true
    area.used, area.free = area.used + 1, area.free + length
    if not e then return end
    chain(n, 'id', e.id)
    if list ~= TOMBSTONES and e.owner ~= '' then chain(n, 'owner', e.owner) end
    local time = pages[page] or is_new and NEVER or parse('>d', read(PAGES_AT + 8 * page, 8))
    if e.ends < time then pages[page] = e.ends end
    soonest, area.latest = min(soonest, e.ends), max(area.latest, e.ends)
  end

  -- Adds the changes of a list to `writes`, by their offset. False if they do not fit.
  local function plan(list, writes)
    local l, area = r[list], areas[list]
    for slot in pairs(l.changed) do
      if slot < 1 or slot > area.slots then return false end
      if slot <= area.used then
        local e, w = l.slots[slot], row(area.base + slot)
        if e then
          local bytes, old = entry_bytes(list, e), w.entry
          if not old or old.id ~= e.id or old.owner ~= e.owner or #bytes ~= w.length then return false end
          writes[w.at], area.latest = bytes, max(area.latest, e.ends)
        elseif slot >= l.first then
          writes[w.at + ENDS_AT] = pack('>I8', 0)
        end
        set(area.base + slot, 'ends', e and e.ends or 0)
      end
    end
    local at, added = area.free, {}
    for slot = area.used + 1, l.last do
      local e = l.slots[slot]
      added[#added + 1] = e and entry_bytes(list, e) or filler(FILLER_SIZE)
      append(list, e, #added[#added])
    end
    if area.free + FILLER_SIZE > area.stop then return false end
    if #added > 0 then writes[at] = table.concat(added) .. filler(area.stop - area.free) end
    if #added > 0 or l.first ~= area.first then writes[area.start] = list_bytes(list) end
    return true
  end

  -- Writes what has changed. False if the record has to be packed anew: then nothing was written.
  function index.save()
    local count, writes = r[HOLDERS].count + r[QUEUE].count + r[TOMBSTONES].count, {}
    if count <= CROWD / 2 or count < row_count / 32 then return false end
    for list = 1, 3 do
      if not plan(list, writes) then return false end
    end
    for n in pairs(changed_rows) do writes[row_at(n)] = row_bytes(rows[n]) end
    for page, time in pairs(pages) do writes[PAGES_AT + 8 * page] = pack('>d', time) end
    writes[0], writes[HEAD_AT] = fields_bytes(), head_bytes()
    for at, bytes in pairs(writes) do redis.call('SETRANGE', key, string.format('%d', at), bytes) end
    return true
  end

  -- The value for the lists in `fields`. It numbers the slots of `r` anew.
  function index.pack(fields)
    local bytes, count, size = { {}, {}, {} }, 0, 0
    for list, name in ipairs(LISTS) do
      for slot, e in ipairs(fields[name]) do
        bytes[list][slot] = entry_bytes(list, e)
        count, size = count + 1, size + #bytes[list][slot]
      end
    end
    local spare = floor(count / 2) + CROWD
    local room = string.rep(string.rep('\0', max(200, math.ceil(size / count))), spare)
    is_new, row_count = true, count + 3 * spare

    local base, start = 0, FIELDS_SIZE
    for list, name in ipairs(LISTS) do
      local free = list == HOLDERS and row_at(row_count + 1) or start + 1 + #name + 5 + FILLER_SIZE
      local area = { base = base, slots = #bytes[list] + spare, used = 0, start = start, free = free, latest = 0 }
      areas[list], r[list].first, r[list].last = area, 1, #bytes[list]
      for slot, e in ipairs(fields[name]) do append(list, e, #bytes[list][slot]) end
      area.stop = area.free + FILLER_SIZE + #room
      base, start = base + area.slots, area.stop
    end

    local parts, unused = { fields_bytes(), list_bytes(HOLDERS), head_bytes() }, string.rep('\0', ROW_SIZE)
    local function add(part) parts[#parts + 1] = part end
    for page = 0, page_count() - 1 do add(pack('>d', pages[page] or NEVER)) end
    for n = 1, row_count do add(rows[n] and row_bytes(rows[n]) or unused) end
    for list = 1, 3 do
      if list ~= HOLDERS then add(list_bytes(list)) end
      for _, entry in ipairs(bytes[list]) do add(entry) end
      add(filler(FILLER_SIZE + #room))
      add(room)
    end
    return table.concat(parts)
  end

  return index
end

-- The record of the first release, which `legacy.rs` describes. Its clients read nothing else. So the record keeps its form
-- while it has holders or waiters.

-- The record under a key, if it is such a one. `value` is the key's string, or a table if it has another type.
local function read_legacy(key, value, now)
  local is_hash = type(value) == 'table'
  local head = is_hash and redis.pcall('HGET', key, 'h') or value
  if type(head) ~= 'string' or #head < 56 or sub(head, 1, 7) ~= 'tenure2' then return end
  local r, expires, _ = new_record(), nil, nil
  r.retention, r.fence, _, r.limit, _, expires = struct.unpack('<dddddd', head, 9)

  local function add(bytes, at, field)
    local ends, since, fence, _, request, permits, owner, _, after = struct.unpack('<ddddc16dI2c0I4c0', bytes, at)
    local e = { id = string.format('t:' .. string.rep('%02x', 16), string.byte(request, 1, 16)), ends = ends }
    if ends > now and permits == 0 then
      insert(r, TOMBSTONES, e)
    elseif ends > now then
      e.since, e.fence, e.permits, e.owner, e.bytes, e.at, e.after, e.field = since, fence, permits, owner, bytes, at, after, field
      insert(r, fence > 0 and HOLDERS or QUEUE, e)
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
      local others = patch(sub(head, 1, 56), 8, string.char(min(r[HOLDERS].count, 254)))
      for _, other in ipairs(entries(r, HOLDERS)) do
        if other ~= e then others = others .. sub(head, other.at, other.after - 1) end
      end
      e.bytes, e.at = others .. bytes, #others + 1
    end
  end

  -- Stores the expiry and the fence of an entry. The next expiry becomes 0, so that the old script looks at all entries.
  function r.save_legacy(e)
    if not e.bytes then append(e) end
    expires = max(expires, max(e.ends, r.fence + 1) + r.retention)
    local bytes = patch(e.bytes, e.at, struct.pack('<ddd', e.ends, e.since, e.fence))
    head = patch(patch(is_hash and head or bytes, 17, struct.pack('<d', r.fence)), 41, struct.pack('<dd', 0, expires))
    -- The old script counts on a key that outlives the record by up to the retention and a second.
    local left = string.format('%d', (expires + r.retention - now) / 1000 + 1001)
    redis.call('PEXPIRE', key, left)
    if is_hash then redis.call('HSET', key, 'h', head, e.field, bytes) else redis.call('SET', key, head, 'PX', left) end
  end
  return r
end

-- Carries out an operation on a lock. This is the rule of `record/rule.rs`, in the same order. `alone.lua` has the arguments.
--
-- The lock's key has one of these values:
--
--   t:<id> <ttl> <inbox> <meta>     one exclusive holder, and nobody waits. The client stored this itself, with SET NX: see
--                                   `take_free.rs`. It has its fence from the clock, and names it in its first renewal
--   t:<id> <fence> <inbox> <meta>   the same, after that renewal
--   t=<the record in MessagePack>   anything else. It begins with \134, as the record is a map of six fields
--   tenure2…, or such a hash        a record of the first release
--   any other text                  a lock of another library, which uses SET NX
--
-- Without holders and waiters there is no key, unless the record has tombstones or has to remember its last fence.

local ALL, MAX_REQUESTS = 4294967295, 10000

-- -- fences ---------------------------------------------------------------------------------------------------------------
local function to_number(fence)
  local ms, number = string.match(fence, '(%d+)%-(%d+)')
  return ms * 1000 + number
end

local function to_text(fence) return string.format('%.0f-%d', floor(fence / 1000), fence % 1000) end

-- A clock is a stream with the latest grants. Its ids follow the time, and also rise after the time was set back. Then one
-- millisecond may have more than a thousand, which would not fit into a fence.
local function tick(clock)
  -- For `tenure doctor`, which looks for clients that disagree on the option `names`.
  local prefix = string.match(KEYS[2], '^(.*)clock') .. '{'
  local time = call('XADD', clock, 'MAXLEN', '~', '100', '*', sub(KEYS[1], 1, #prefix) == prefix and 'prefixed' or 'plain', '')
  if #time <= #'1700000000000-999' then return to_number(time) end
  call('XADD', clock, 'MAXLEN', '~', '100', sub(time, 1, 13) + 1 .. '-0', '', '')
  return tick(clock)
end

-- The server refuses this if the clock is further already.
local function advance(clock, fence) redis.pcall('XADD', clock, 'MAXLEN', '~', '100', to_text(fence), '', '') end

local function advance_clocks(fence)
  for n = 2, #KEYS do advance(KEYS[n], fence) end
end

local function new_fence()
  local own = tick(KEYS[2])
  local common = KEYS[3] and tick(KEYS[3]) or own
  if own ~= common then advance(KEYS[own < common and 2 or 3], max(own, common)) end
  return max(own, common)
end

-- -- 1. read the record, and remove what has expired ------------------------------------------------------------------------
local pttl, time = call('PTTL', KEYS[1]), call('TIME')
local now, left, fence, ttl = time[1] * 1000000 + time[2], max(pttl, 0) * 1000, to_number(ARGV[3]), ms * 1000

-- Nothing for a value of another program.
local function read_record()
  if pttl == -2 then return new_record() end
  if has_ranges and type(text) == 'string' and is_crowd(text) then
    local r = new_index(KEYS[1], new_record()).open(text)
    r.index.remove_expired(now)
    return r
  end
  if has_ranges and #text == 512 then text = call('GET', KEYS[1]) end
  local legacy = read_legacy(KEYS[1], text, now)
  if legacy or type(text) == 'table' then return legacy end
  if sub(text, 1, 3) == 't=\134' then return from_fields(cmsgpack.unpack(sub(text, 3)), now) end
  local holder, granted, inbox, meta = string.match(text, '^(t:%x+) (%d+%-?%d*) (%S*) (.*)$')
  if not holder then return end
  local r, ends, first_ttl = new_record(), now - now % 1000 + left + 1000, tonumber(granted)
  r.fence, r.limit = first_ttl and 0 or to_number(granted), ALL
  insert(r, HOLDERS, { id = holder, owner = '', permits = ALL, since = first_ttl and ends - first_ttl * 1000 - 1000 or r.fence,
    ends = ends, fence = r.fence, inbox = inbox, meta = meta })
  r.was_in_use, r.is_changed = true, false
  return r
end

-- Others have the lock who send no notifications.
local function held_by_others() return op == 'acquire' and { 'busy', 0, 50000, now } or { 'none', now } end

local r = read_record()
if not r then return type(text) == 'table' and text or held_by_others() end
local holders, queue = r[HOLDERS], r[QUEUE]

local function own(list)
  local e = find(r, id)
  return e and e.list == list and e
end

-- -- 2. grant the lock to waiters that fit --------------------------------------------------------------------------------
local function fits(e) return r.taken - holds_of(r, e.owner) + e.permits <= r.limit end

-- A quorum proposes the fence, and each of its nodes remembers the last one of each lock.
local function add_holder(e, proposed)
  local permits, latest = holds_of(r, e.owner)
  if permits < e.permits then
    latest = max(r.fence + 1, proposed > 0 and proposed or r.retention > 0 and now or new_fence())
    r.fence = latest
  end
  e.fence = latest
  insert(r, HOLDERS, e)
end

local granted = {}
local function grant_waiters()
  while KEYS[2] and queue.count > 0 and fits(first(r, QUEUE)) do
    local e = first(r, QUEUE)
    remove(r, e)
    e.since = now
    add_holder(e, 0)
    granted[#granted + 1] = e
  end
end

-- -- 3. answer the operation ----------------------------------------------------------------------------------------------
-- Takes over a later fence of a holder: a quorum's, or one that its process gave out when it passed the lock on.
local function adopt_fence(most)
  local e = own(HOLDERS)
  -- The client took the free lock without this script, and tells the fence now.
  if e and e.fence == 0 and fence > 0 and KEYS[2] then most = max(now, new_fence() + 1000000) end
  if e and fence > (op == 'acquire' and r.fence or e.fence) and fence <= most then
    e.fence, r.fence = fence, max(r.fence, fence)
    touch(r, e)
    if r.retention == 0 then advance_clocks(fence) end
  end
  return e
end

local function extend(e)
  e.ends = max(e.ends, now + ttl)
  touch(r, e)
  return { 'held', e.fence, e.ends, queue.count, now }
end

local function wait(e, old, is_reentry)
  if old then remove(r, old) end
  local head = is_reentry and first(r, QUEUE)
  if head and head.owner ~= e.owner and holds_of(r, head.owner) > 0 then return { 'deadlock', now } end
  local slot = head and head.slot - 1 or old and old.slot or queue.last + 1
  local ahead, queue_ttl = waiters_before(r, slot), ARGV[7] * 1000
  if queue_ttl > 0 then
    r.retention = ARGV[12] * 1000
    e.since, e.ends = old and old.since or now, max(old and old.ends or 0, now + queue_ttl)
    insert(r, QUEUE, e, slot)
  end
  return { 'busy', ahead, min(expiries(r, HOLDERS), expiries(r, QUEUE), (expiries(r, TOMBSTONES))) - now, now }
end

local function acquire()
  if own(TOMBSTONES) then return { 'released', now } end
  local e = adopt_fence(math.huge)
  if e then
    r.retention = ARGV[12] * 1000
    local answer = extend(e)
    -- Only its client knows the fence, and needs another one if it got no reply. If it got one, it ignores this reply.
    if e.fence == 0 then answer[2] = new_fence() end
    return answer
  end
  local limit, owner, old = tonumber(ARGV[9]), ARGV[10], own(QUEUE)
  if holders.count + queue.count > 0 and r.limit ~= limit then return { 'limit', r.limit, now } end
  if not old and holders.count + queue.count >= MAX_REQUESTS then return { 'full', now } end
  local held, _, requests = holds_of(r, owner)
  if not old and owner ~= '' and requests >= tonumber(ARGV[11]) then return { 'owner limit', now } end
  e = { id = id, owner = owner, permits = tonumber(ARGV[8]), since = now, ends = now + ttl, fence = 0, inbox = ARGV[5],
    meta = ARGV[6] }
  r.limit = limit
  if (held > 0 or queue.count == 0) and fits(e) then
    r.retention = ARGV[12] * 1000
    if old then remove(r, old) end
    add_holder(e, fence)
    return extend(e)
  end
  return wait(e, old, held > 0)
end

local function renew()
  local e = adopt_fence(max(now, r.fence + 1000000))
  return e and extend(e) or { own(QUEUE) and 'waiter' or 'none', now }
end

local function release()
  local holder, waiter = adopt_fence(max(now, r.fence + 1000000)), own(QUEUE)
  if holder or waiter then remove(r, holder or waiter) end
  if ttl > 0 then
    local old = own(TOMBSTONES)
    if old then remove(r, old) end
    insert(r, TOMBSTONES, { id = id, ends = max(old and old.ends or 0, now + ttl) })
  end
  return { holder and 'holder' or waiter and 'waiter' or 'none', now }
end

-- Without a clock, a request can only confirm its grant or keep its place in the queue.
if op == 'acquire' and not KEYS[2] then
  local holder, waiter = own(HOLDERS), own(QUEUE)
  if not (holder and holder.fence > 0 or waiter and holds_of(r, ARGV[10]) == 0) then
    return redis.error_reply('TRYAGAIN the lock and its clock are on different nodes')
  end
end

-- A record of the first release is replaced by the first request that finds it free.
if r.save_legacy then
  local e = own(HOLDERS) or op == 'release' and own(QUEUE)
  if e then
    local answer = op == 'release' and release() or renew()
    if op == 'release' then e.ends = 0 end
    r.save_legacy(e)
    return answer
  end
  -- The members of a quorum are readers of a lock that is never free.
  if op == 'acquire' and holders.count > 0 and queue.count == 0 and string.find(KEYS[1], '{%01tenure/members}', 1, true) then
    local answer = acquire()
    if answer[1] == 'held' then r.save_legacy(own(HOLDERS)) end
    return answer
  end
  if op ~= 'acquire' or holders.count + queue.count > 0 then return held_by_others() end
  if ARGV[12] == '0' then advance_clocks(r.fence) end
end

-- A first write that needs no memory: then the server lets a holder renew and release although its memory is full.
if op ~= 'acquire' and left > 0 then call('PEXPIRE', KEYS[1], left / 1000) end
grant_waiters()
local answer = op == 'acquire' and acquire() or op == 'renew' and renew() or release()
grant_waiters()

-- -- the record under its key ---------------------------------------------------------------------------------------------
local holder = first(r, HOLDERS)

local function milliseconds_to_keep()
  local function latest(list) return (select(2, expiries(r, list))) end
  local last = max(latest(HOLDERS), latest(QUEUE))
  if r.was_in_use or last > 0 then
    last = max(last, now)
    -- A proposed fence may be ahead of the clock.
    if r.retention > 0 then last = max(last, min(r.fence + 1, last + 2592000000000)) end
    left = last - now + r.retention
  end
  left = max(left, latest(TOMBSTONES) - now)
  -- A key lives until the end of its last millisecond.
  return left > 0 and max(1, math.ceil((now + left) / 1000) - floor(now / 1000) - 1) or 0
end

local function value(fields)
  local count = holders.count + queue.count + r[TOMBSTONES].count
  if count > CROWD and has_ranges then return new_index(KEYS[1], r).pack(fields) end
  if count > 1 or not holder or r.retention > 0 or holder.permits ~= ALL or holder.owner ~= '' or string.find(holder.inbox, ' ') then
    return 't=' .. cmsgpack.pack(fields)
  end
  local granted = holder.fence == 0 and string.format('%.0f', (holder.ends - holder.since) / 1000 - 1) or to_text(holder.fence)
  return holder.id .. ' ' .. granted .. ' ' .. holder.inbox .. ' ' .. holder.meta
end

if r.is_changed and r.index and r.index.save() then
  call('PEXPIRE', KEYS[1], milliseconds_to_keep())
elseif r.is_changed then
  local fields = to_fields(r)
  r.index = nil
  local keep = milliseconds_to_keep()
  if keep == 0 then call('DEL', KEYS[1]) else call('SET', KEYS[1], value(fields), 'PX', keep) end
end

local function notify(e, text) -- best effort; the caller learns of its own grant from the answer
  if e.id ~= id and e.inbox ~= '' then redis.pcall('PUBLISH', e.inbox, string.format(text, sub(e.id, 3), e.fence)) end
end
for _, e in ipairs(granted) do notify(e, 'granted %s %.0f') end
if answer[1] == 'busy' and holder and holder.permits == r.limit then notify(holder, 'wanted %s') end
return answer
