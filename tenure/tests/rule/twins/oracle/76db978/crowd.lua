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
--
-- It gives each list an area: its bytes are from `start` to `stop`, and unused from `free` on. It has `size` rows after
-- the row `base`, of which `used` were given out.
local function new_index(key, r)
  local FIELDS, SUMS, LIST = '>c10I8c7I4c11I8', '>ddI4', '>I4I4I4I4I4I4I4I4d'
  -- The head follows the fields, the name and length of the holders, and one filler. The pages follow the head.
  local FIELDS_SIZE, FILLER_SIZE, HEAD_AT, PAGES_AT = 48, 93, 154, 294
  local ROW, ROW_SIZE, PAGE, NEVER = '>dI4I4I4I4I4I4', 32, 64, 2 ^ 53
  -- The fields are all named here, because a table that grows is dear.
  -- `bytes` is the part of the value that was read, from its start. `rows` has the rows that were read, `changed` their numbers if
  -- they have to be written, and `pages` the times that have to be written.
  local index = { soonest = NEVER, row_count = 0, rows_at = 0, bytes = false, rows = {}, changed = {}, pages = {}, loaded = {},
    open = false, load_slot = false, load_all = false, load_whole = false, remove_expired = false, save = false, pack = false }

  -- -- reading --------------------------------------------------------------------------------------------------------------
  -- Returns a text that has those bytes, and their position in it.
  local function read(at, length)
    if at + length <= #index.bytes then return index.bytes, at + 1 end
    return redis.call('GETRANGE', key, string.format('%d', at), string.format('%d', at + length - 1)), 1
  end

  local function row(n)
    local w = index.rows[n]
    if not w then
      w = { ends = 0, at = 0, length = 0, next_id = 0, next_owner = 0, first_id = 0, first_owner = 0, entry = false }
      if index.bytes then
        w.ends, w.at, w.length, w.next_id, w.next_owner, w.first_id, w.first_owner =
          struct.unpack(ROW, read(index.rows_at + ROW_SIZE * (n - 1), ROW_SIZE))
      end
      index.rows[n] = w
    end
    return w
  end

  local function bucket(name) return tonumber(string.sub(redis.sha1hex(name), 1, 7), 16) % index.row_count + 1 end

  function index.open(head)
    local at, _
    _, r.fence, _, r.limit, _, r.retention = struct.unpack(FIELDS, head)
    r.taken, index.soonest, index.row_count, at = struct.unpack(SUMS, head, HEAD_AT + 1)
    for list = 1, 3 do
      local first, count, used, base, size, start, free, stop, latest, after = struct.unpack(LIST, head, at)
      r[list] = { first = first, last = used, count = count, slots = r[list].slots, changed = {}, stored_first = first,
        used = used, base = base, size = size, start = start, free = free, stop = stop, latest = latest }
      at = after
    end
    index.bytes, index.rows_at = head, PAGES_AT + 8 * math.ceil(index.row_count / PAGE)
    r.index, r.was_in_use = index, r[HOLDERS].count + r[QUEUE].count > 0
    return index
  end

  -- The entry in a slot, if there is one.
  function index.load_slot(list, slot)
    local l = r[list]
    if l.slots[slot] ~= nil then return l.slots[slot] end
    local w = row(l.base + slot)
    if w.ends == 0 then return end
    local text, at = read(w.at, w.length)
    local e = cmsgpack.unpack(at == 1 and text or string.sub(text, at, at + w.length - 1))
    w.entry, l.slots[slot] = e, e
    if e.owner and e.owner ~= '' then
      r.by_owner[e.owner] = r.by_owner[e.owner] or {}
      r.by_owner[e.owner][e] = list
    end
    return e
  end

  local function slot_of(n)
    local list = n > r[TOMBSTONES].base and TOMBSTONES or n > r[QUEUE].base and QUEUE or HOLDERS
    return list, n - r[list].base
  end

  -- Loads the entries with that id or owner. It takes removed entries out of their chain. No owner is named like an id.
  function index.load_all(field, name)
    if index.loaded[name] then return end
    index.loaded[name] = bucket(name)
    local before, link, next_link = index.loaded[name], 'first_' .. field, 'next_' .. field
    -- Bounded, so that a damaged chain cannot block the server.
    for _ = 0, index.row_count do
      local n = row(before)[link]
      if n == 0 then return end
      if row(n).ends == 0 then
        row(before)[link], index.changed[before] = row(n)[next_link], true
      else
        index.load_slot(slot_of(n))
        before, link = n, next_link
      end
    end
    error('Bad data format of the index')
  end

  -- From here on, the record is an ordinary one.
  function index.load_whole()
    index.bytes = redis.call('GET', key)
    for list = 1, 3 do
      for slot = r[list].first, r[list].used do index.load_slot(list, slot) end
    end
    r.index = false
  end

  function index.remove_expired(now)
    if now < index.soonest then return end
    local page_count = math.ceil(index.row_count / PAGE)
    local times, times_at = read(PAGES_AT, 8 * page_count)
    index.soonest, r.is_changed = NEVER, true
    for page = 0, page_count - 1 do
      local time = struct.unpack('>d', times, times_at + 8 * page)
      if time <= now then
        local count = math.min(PAGE, index.row_count - page * PAGE)
        local bytes, at = read(index.rows_at + ROW_SIZE * page * PAGE, count * ROW_SIZE)
        time = NEVER
        for n = 1, count do
          local ends = struct.unpack('>d', bytes, at + (n - 1) * ROW_SIZE)
          if ends > now then
            time = math.min(time, ends)
          elseif ends > 0 then
            local list, slot = slot_of(page * PAGE + n)
            index.load_slot(list, slot)
            put(r, list, slot, false)
            -- The page's time no longer covers this row, so the same request must not get it back.
            row(page * PAGE + n).entry = false
          end
        end
        index.pages[page] = time
      end
      index.soonest = math.min(index.soonest, time)
    end
  end

  -- -- writing --------------------------------------------------------------------------------------------------------------
  local function filler(size)
    return '\136\164ends\0\162id\217\34t:00000000000000000000000000000000\165owner\160\167permits\0\165since\0'
      .. '\165fence\0\165inbox\160\164meta\219' .. struct.pack('>I4', size - FILLER_SIZE)
  end

  -- A tombstone has no permits.
  local function entry_bytes(e)
    if not e.permits then return struct.pack('>c0I8c0Bc0', '\130\164ends\207', e.ends, '\162id\217', #e.id, e.id) end
    return struct.pack('>c0I8c0I8', '\136\164ends\207', e.ends, '\165fence\207', e.fence)
      .. cmsgpack.pack('id', e.id, 'owner', e.owner, 'permits', e.permits, 'since', e.since, 'inbox', e.inbox, 'meta', e.meta)
  end

  -- The name of a list, its length, and the filler that reaches to its first entry.
  local function list_bytes(list)
    local l, name = r[list], list == HOLDERS and '\167holders' or list == QUEUE and '\165queue' or '\170tombstones'
    local first_at = l.first <= l.last and row(l.base + l.first).at or l.free
    return name .. struct.pack('>BI4', 221, l.last - l.first + 3) .. filler(first_at - l.start - #name - 5)
  end

  local function fields_bytes()
    return struct.pack(FIELDS, 't=\134\165fence\207', r.fence, '\165limit\206', r.limit, '\169retention\207', r.retention)
  end

  local function head_bytes()
    local bytes = struct.pack(SUMS, r.taken, index.soonest, index.row_count)
    for list = 1, 3 do
      local l = r[list]
      local latest = l.count > 0 and l.latest or 0
      bytes = bytes .. struct.pack(LIST, l.first, l.count, l.used, l.base, l.size, l.start, l.free, l.stop, latest)
    end
    return bytes
  end

  local function row_bytes(w)
    return struct.pack(ROW, w.ends, w.at, w.length, w.next_id, w.next_owner, w.first_id, w.first_owner)
  end

  -- Gives the next row of a list to an entry, or to a gap.
  local function append(l, e, length)
    local n = l.base + l.used + 1
    local w, page = row(n), math.floor((n - 1) / PAGE)
    w.ends, w.at, w.length, index.changed[n] = e and e.ends or 0, l.free, length, true
    l.used, l.free = l.used + 1, l.free + length
    if not e then return end
    local head = index.loaded[e.id] or bucket(e.id)
    w.next_id = row(head).first_id
    row(head).first_id, index.changed[head] = n, true
    if e.owner and e.owner ~= '' then
      head = index.loaded[e.owner] or bucket(e.owner)
      w.next_owner = row(head).first_owner
      row(head).first_owner, index.changed[head] = n, true
    end
    local time = index.pages[page] or index.bytes and struct.unpack('>d', read(PAGES_AT + 8 * page, 8)) or NEVER
    if e.ends < time then index.pages[page] = e.ends end
    if e.ends < index.soonest then index.soonest = e.ends end
    if e.ends > l.latest then l.latest = e.ends end
  end

  -- Writes what has changed. False if the record has to be packed anew: then nothing was written.
  function index.save()
    local count, writes = r[HOLDERS].count + r[QUEUE].count + r[TOMBSTONES].count, {}
    if count <= CROWD / 2 or count < index.row_count / 32 then return false end
    for list = 1, 3 do
      local l = r[list]
      for slot in next, l.changed do
        if slot < 1 or slot > l.size then return false end
        if slot <= l.used then
          local e, w = l.slots[slot], row(l.base + slot)
          if e then
            local bytes, old = entry_bytes(e), w.entry
            if not old or old.id ~= e.id or old.owner ~= e.owner or #bytes ~= w.length then return false end
            writes[w.at], l.latest = bytes, math.max(l.latest, e.ends)
          elseif slot >= l.first then
            writes[w.at + #'\136\164ends\207'] = '\0\0\0\0\0\0\0\0'
          end
          w.ends, index.changed[l.base + slot] = e and e.ends or 0, true
        end
      end
      local is_longer = l.last > l.used
      if is_longer then
        local at, added = l.free, {}
        for slot = l.used + 1, l.last do
          added[#added + 1] = l.slots[slot] and entry_bytes(l.slots[slot]) or filler(FILLER_SIZE)
          append(l, l.slots[slot], #added[#added])
        end
        if l.free + FILLER_SIZE > l.stop then return false end
        writes[at] = table.concat(added) .. filler(l.stop - l.free)
      end
      if is_longer or l.first ~= l.stored_first then writes[l.start] = list_bytes(list) end
    end
    for n in next, index.changed do writes[index.rows_at + ROW_SIZE * (n - 1)] = row_bytes(index.rows[n]) end
    for page, time in next, index.pages do writes[PAGES_AT + 8 * page] = struct.pack('>d', time) end
    -- The fields, the start of the holders and the head follow each other.
    writes[0] = fields_bytes() .. (writes[FIELDS_SIZE] or string.sub(index.bytes, FIELDS_SIZE + 1, HEAD_AT)) .. head_bytes()
    writes[FIELDS_SIZE] = nil
    for at, bytes in next, writes do redis.call('SETRANGE', key, string.format('%d', at), bytes) end
    return true
  end

  -- The value for the whole record. It numbers the slots of `r` anew.
  function index.pack()
    local lists, bytes, count, size = { {}, {}, {} }, { {}, {}, {} }, 0, 0
    for list = 1, 3 do
      for slot = r[list].first, r[list].last do
        local e, n = r[list].slots[slot], #lists[list] + 1
        if e then
          lists[list][n], bytes[list][n] = e, entry_bytes(e)
          count, size = count + 1, size + #bytes[list][n]
        end
      end
    end
    local spare = math.floor(count / 2) + CROWD
    local room = string.rep(string.rep('\0', math.max(200, math.ceil(size / count))), spare)
    index.row_count = count + 3 * spare
    local page_count = math.ceil(index.row_count / PAGE)

    local base, start = 0, FIELDS_SIZE
    for list, name in ipairs({ 'holders', 'queue', 'tombstones' }) do
      local free = list == HOLDERS and PAGES_AT + 8 * page_count + ROW_SIZE * index.row_count or start + 1 + #name + 5 + FILLER_SIZE
      local l = { first = 1, last = #bytes[list], count = #bytes[list], used = 0, base = base, size = #bytes[list] + spare,
        start = start, free = free, latest = 0 }
      for slot, e in ipairs(lists[list]) do append(l, e, #bytes[list][slot]) end
      l.stop = l.free + FILLER_SIZE + #room
      r[list], base, start = l, base + l.size, l.stop
    end

    local parts, unused = { fields_bytes(), list_bytes(HOLDERS), head_bytes() }, string.rep('\0', ROW_SIZE)
    for page = 0, page_count - 1 do parts[#parts + 1] = struct.pack('>d', index.pages[page] or NEVER) end
    for n = 1, index.row_count do parts[#parts + 1] = index.rows[n] and row_bytes(index.rows[n]) or unused end
    for list = 1, 3 do
      if list ~= HOLDERS then parts[#parts + 1] = list_bytes(list) end
      parts[#parts + 1] = table.concat(bytes[list]) .. filler(FILLER_SIZE + #room) .. room
    end
    return table.concat(parts)
  end

  return index
end

