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

