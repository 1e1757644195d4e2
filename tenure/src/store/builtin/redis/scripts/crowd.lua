-- A crowd: a record with many entries, which is read and changed in place, with GETRANGE and SETRANGE.
--
-- Takes   record.lua   HOLDERS, QUEUE, TOMBSTONES, new_record, put
-- Gives   CROWD, is_crowd, new_index
--
-- It is the same MessagePack as any record, so every client can read it whole and write it back. But its numbers have a
-- fixed width, and each list lies between two *fillers*: expired entries whose metadata covers other bytes.
--
--   FIELDS  holders: [ filler(index, removed entries)  entry entry …  filler(room) ]  queue: […]  tombstones: […]
--
-- The index has three parts:
--
--   head    SUMS, and a LIST for each list
--   pages   for each PAGE rows, a time before which none of them expires. Expiries only rise, so renewals leave it
--   rows    a ROW for each slot. The rows are also the buckets and chains of two hash tables, by id and by owner
--
-- A removed entry gets the expiry 0. When a list has no room left, the record is packed anew, with room in proportion
-- to its size. Offsets count from 0, as in Redis, but positions in Lua's strings from 1.
--
-- The tags of MessagePack, in decimal:
--
--   128 + n   map of n fields     206   32-bit number   217   text with an 8-bit length   221   array with a
--   160 + n   text of n bytes     207   64-bit number   219   text with a 32-bit length         32-bit length

-- A record with more entries becomes a crowd. With half as many it is a plain record again.
local CROWD = 16

local function is_crowd(value)
  return string.find(value, '^t=\134\165fence\207........\165limit\206....\169retention\207........\167holders\221')
end

-- The index of the record under a key. Either give it a record and call `pack`, or give it none and call `open`.
local function new_index(key, record)
  -- -- the layout -----------------------------------------------------------------------------------------------------

  local FIELDS = '>c10I8c7I4c11I8'
  local FIELDS_SIZE = #'t=\134\165fence\207' + 8 + #'\165limit\206' + 4 + #'\169retention\207' + 8
  local LIST_NAMES = { '\167holders', '\165queue', '\170tombstones' }
  local ARRAY_HEADER_SIZE = #'\221' + 4
  -- The length of the metadata follows.
  local FILLER = '\136\164ends\0\162id\217\34t:00000000000000000000000000000000\165owner\160\167permits\0\165since\0'
    .. '\165fence\0\165inbox\160\164meta\219'
  local FILLER_SIZE = #FILLER + 4

  -- The permits that are taken, a time before which nothing expires, and the number of rows.
  local SUMS, SUMS_SIZE = '>ddI4', 2 * 8 + 4
  -- A list has `count` entries from the slot `first` on. It has given out `used` of the `size` rows after the row
  -- `base`. Its bytes are from `start` to `stop`, and unused from `free` on. No entry expires after `latest`.
  local LIST, LIST_SIZE = '>I4I4I4I4I4I4I4I4d', 8 * 4 + 8
  -- An entry's expiry, offset and length; the next rows in its two chains; the first rows of this bucket's two chains.
  local ROW, ROW_SIZE = '>dI4I4I4I4I4I4', 8 + 6 * 4
  local PAGE, NEVER = 64, 2 ^ 53
  local TIME_SIZE = 8

  local HEAD_AT = FIELDS_SIZE + #LIST_NAMES[HOLDERS] + ARRAY_HEADER_SIZE + FILLER_SIZE
  local PAGES_AT = HEAD_AT + SUMS_SIZE + #LIST_NAMES * LIST_SIZE

  -- The fields are all named here, because it is slow to grow a table.
  local index = {
    soonest = NEVER, row_count = 0, rows_at = 0,
    bytes = false, -- the prefix of the value that was read
    rows = {},     -- the rows that were read
    changed = {},  -- the numbers of the rows that have to be written
    pages = {},    -- the times that have to be written
    loaded = {},   -- the bucket of each id and owner whose entries were loaded
    open = false, load_slot = false, load_all = false, load_whole = false, remove_expired = false, save = false,
    pack = false,
  }

  -- -- reading --------------------------------------------------------------------------------------------------------

  -- Returns a text that has those bytes, and their position in it.
  local function read(at, length)
    if at + length <= #index.bytes then return index.bytes, at + 1 end
    return redis.call('GETRANGE', key, string.format('%d', at), string.format('%d', at + length - 1)), 1
  end

  local function get_row(n)
    local row = index.rows[n]
    if row then return row end

    row = { ends = 0, at = 0, length = 0, next_id = 0, next_owner = 0, first_id = 0, first_owner = 0, entry = false }
    if index.bytes then
      row.ends, row.at, row.length, row.next_id, row.next_owner, row.first_id, row.first_owner =
        struct.unpack(ROW, read(index.rows_at + ROW_SIZE * (n - 1), ROW_SIZE))
    end
    index.rows[n] = row
    return row
  end

  local function bucket_of(name)
    return tonumber(string.sub(redis.sha1hex(name), 1, 7), 16) % index.row_count + 1
  end

  -- The role and the slot for which a row stands.
  local function slot_of(n)
    for role = #record, 1, -1 do
      if role == HOLDERS or n > record[role].base then return role, n - record[role].base end
    end
  end

  -- Returns the stored record, with no entry loaded. The prefix of the value must reach to PAGES_AT.
  function index.open(prefix)
    local taken, soonest, row_count, at = struct.unpack(SUMS, prefix, HEAD_AT + 1)
    index.bytes, index.soonest, index.row_count = prefix, soonest, row_count
    index.rows_at = PAGES_AT + TIME_SIZE * math.ceil(row_count / PAGE)

    local lists = { false, false, false }
    for role = 1, #lists do
      local first, count, used, base, size, start, free, stop, latest, after = struct.unpack(LIST, prefix, at)
      lists[role] = {
        first = first, last = used, count = count, slots = {}, changed = {}, stored_first = first,
        used = used, base = base, size = size, start = start, free = free, stop = stop, latest = latest,
      }
      at = after
    end

    local _, fence, _, limit, _, retention = struct.unpack(FIELDS, prefix)
    record = new_record(lists[HOLDERS], lists[QUEUE], lists[TOMBSTONES])
    record.fence, record.limit, record.retention, record.taken = fence, limit, retention, taken
    record.index = index
    record.was_in_use = record[HOLDERS].count + record[QUEUE].count > 0
    return record
  end

  function index.load_slot(role, slot)
    local list = record[role]
    if list.slots[slot] ~= nil then return end
    local row = get_row(list.base + slot)
    if row.ends == 0 then return end

    local bytes, at = read(row.at, row.length)
    if at ~= 1 then bytes = string.sub(bytes, at, at + row.length - 1) end
    local entry = cmsgpack.unpack(bytes)

    row.entry = entry
    list.slots[slot] = entry
    if entry.owner and entry.owner ~= '' then
      record.by_owner[entry.owner] = record.by_owner[entry.owner] or {}
      record.by_owner[entry.owner][entry] = role
    end
  end

  -- Loads the entries with that 'id' or 'owner', and unlinks removed ones from the chain. No owner is named like an id.
  function index.load_all(field, name)
    if index.loaded[name] then return end
    index.loaded[name] = bucket_of(name)

    local previous, link = index.loaded[name], 'first_' .. field
    local next_link = 'next_' .. field
    -- Bounded, so that a damaged chain cannot block the server.
    for _ = 0, index.row_count do
      local n = get_row(previous)[link]
      if n == 0 then return end

      if get_row(n).ends == 0 then
        get_row(previous)[link] = get_row(n)[next_link]
        index.changed[previous] = true
      else
        index.load_slot(slot_of(n))
        previous, link = n, next_link
      end
    end
    -- `errors.rs` knows a damaged record by these words.
    error('Bad data format of the index')
  end

  -- From here on, the record is a plain one.
  function index.load_whole()
    index.bytes = redis.call('GET', key)
    for role = 1, #record do
      for slot = record[role].first, record[role].used do index.load_slot(role, slot) end
    end
    record.index = false
  end

  function index.remove_expired(now)
    if now < index.soonest then return end

    -- Returns the page's next expiry.
    local function remove_from_page(page)
      local base = page * PAGE
      local count = math.min(PAGE, index.row_count - base)
      local bytes, at = read(index.rows_at + ROW_SIZE * base, ROW_SIZE * count)

      local soonest = NEVER
      for n = 1, count do
        local ends = struct.unpack('>d', bytes, at + ROW_SIZE * (n - 1))
        if ends > now then
          soonest = math.min(soonest, ends)
        elseif ends > 0 then
          local role, slot = slot_of(base + n)
          index.load_slot(role, slot)
          put(record, role, slot, false)
          -- The page's time no longer covers this row, so the same request must not get it back.
          get_row(base + n).entry = false
        end
      end
      return soonest
    end

    local page_count = math.ceil(index.row_count / PAGE)
    local times, times_at = read(PAGES_AT, TIME_SIZE * page_count)
    index.soonest = NEVER
    record.is_changed = true
    for page = 0, page_count - 1 do
      local time = struct.unpack('>d', times, times_at + TIME_SIZE * page)
      if time <= now then
        time = remove_from_page(page)
        index.pages[page] = time
      end
      index.soonest = math.min(index.soonest, time)
    end
  end

  -- -- writing --------------------------------------------------------------------------------------------------------

  -- The beginning of a filler that takes `size` bytes with its metadata.
  local function filler(size)
    return FILLER .. struct.pack('>I4', size - FILLER_SIZE)
  end

  local function entry_bytes(entry)
    local is_tombstone = not entry.permits
    if is_tombstone then
      return struct.pack('>c0I8c0Bc0', '\130\164ends\207', entry.ends, '\162id\217', #entry.id, entry.id)
    end
    return struct.pack('>c0I8c0I8', '\136\164ends\207', entry.ends, '\165fence\207', entry.fence)
      .. cmsgpack.pack('id', entry.id, 'owner', entry.owner, 'permits', entry.permits, 'since', entry.since,
        'inbox', entry.inbox, 'meta', entry.meta)
  end

  -- The name of a list, its length, and the filler that reaches to its first entry.
  local function list_bytes(role)
    local FILLERS = 2
    local list = record[role]
    local slot_count = list.last - list.first + 1
    local first_at = list.free
    if slot_count > 0 then first_at = get_row(list.base + list.first).at end

    local header = struct.pack('>c0BI4', LIST_NAMES[role], 221, slot_count + FILLERS)
    return header .. filler(first_at - list.start - #header)
  end

  local function fields_bytes()
    return struct.pack(FIELDS, 't=\134\165fence\207', record.fence, '\165limit\206', record.limit,
      '\169retention\207', record.retention)
  end

  local function head_bytes()
    local bytes = struct.pack(SUMS, record.taken, index.soonest, index.row_count)
    for role = 1, #record do
      local list = record[role]
      local latest = 0
      if list.count > 0 then latest = list.latest end
      bytes = bytes .. struct.pack(LIST, list.first, list.count, list.used, list.base, list.size, list.start, list.free,
        list.stop, latest)
    end
    return bytes
  end

  local function row_bytes(row)
    return struct.pack(ROW, row.ends, row.at, row.length, row.next_id, row.next_owner, row.first_id, row.first_owner)
  end

  -- Gives the next row of a list to an entry, or to a gap.
  local function append(list, entry, length)
    local n = list.base + list.used + 1
    local row = get_row(n)
    row.ends, row.at, row.length = 0, list.free, length
    index.changed[n] = true
    list.used = list.used + 1
    list.free = list.free + length
    if not entry then return end

    local bucket = index.loaded[entry.id] or bucket_of(entry.id)
    local bucket_row = get_row(bucket)
    row.next_id = bucket_row.first_id
    bucket_row.first_id = n
    index.changed[bucket] = true
    if entry.owner and entry.owner ~= '' then
      bucket = index.loaded[entry.owner] or bucket_of(entry.owner)
      bucket_row = get_row(bucket)
      row.next_owner = bucket_row.first_owner
      bucket_row.first_owner = n
      index.changed[bucket] = true
    end

    local page = math.floor((n - 1) / PAGE)
    local page_time = NEVER
    if index.pages[page] then
      page_time = index.pages[page]
    elseif index.bytes then
      page_time = struct.unpack('>d', read(PAGES_AT + TIME_SIZE * page, TIME_SIZE))
    end

    row.ends = entry.ends
    if entry.ends < page_time then index.pages[page] = entry.ends end
    if entry.ends < index.soonest then index.soonest = entry.ends end
    if entry.ends > list.latest then list.latest = entry.ends end
  end

  -- Adds the changes of the stored slots to `writes`, by offset. False if they do not fit in place.
  local function plan_changed_slots(list, writes)
    for slot in next, list.changed do
      if slot < 1 or slot > list.size then return false end

      if slot <= list.used then
        local entry = list.slots[slot]
        local row = get_row(list.base + slot)
        if entry then
          local bytes = entry_bytes(entry)
          local has_same_chains = row.entry and row.entry.id == entry.id and row.entry.owner == entry.owner
          if not has_same_chains or #bytes ~= row.length then return false end
          writes[row.at] = bytes
          if entry.ends > list.latest then list.latest = entry.ends end
          row.ends = entry.ends
        else
          -- The list's first filler covers earlier slots.
          if slot >= list.first then writes[row.at + #'\136\164ends\207'] = '\0\0\0\0\0\0\0\0' end
          row.ends = 0
        end
        index.changed[list.base + slot] = true
      end
    end
    return true
  end

  -- The same for the slots after the stored ones.
  local function plan_new_slots(list, writes)
    local at = list.free
    local added = {}
    for slot = list.used + 1, list.last do
      local entry = list.slots[slot]
      local bytes
      if entry then bytes = entry_bytes(entry) else bytes = filler(FILLER_SIZE) end
      added[#added + 1] = bytes
      append(list, entry, #bytes)
    end
    if list.free + FILLER_SIZE > list.stop then return false end

    writes[at] = table.concat(added) .. filler(list.stop - list.free)
    return true
  end

  -- Writes what has changed. False if the record has to be packed anew: then nothing was written.
  function index.save()
    local MAX_ROWS_PER_ENTRY = 32
    local count = record[HOLDERS].count + record[QUEUE].count + record[TOMBSTONES].count
    if count <= CROWD / 2 or count < index.row_count / MAX_ROWS_PER_ENTRY then return false end

    local writes = {}
    for role = 1, #record do
      local list = record[role]
      local is_longer = list.last > list.used
      if not plan_changed_slots(list, writes) then return false end
      if is_longer and not plan_new_slots(list, writes) then return false end
      if is_longer or list.first ~= list.stored_first then writes[list.start] = list_bytes(role) end
    end
    for n in next, index.changed do writes[index.rows_at + ROW_SIZE * (n - 1)] = row_bytes(index.rows[n]) end
    for page, time in next, index.pages do writes[PAGES_AT + TIME_SIZE * page] = struct.pack('>d', time) end

    -- These three parts follow each other, so they share one write.
    local start_of_holders = writes[FIELDS_SIZE] or string.sub(index.bytes, FIELDS_SIZE + 1, HEAD_AT)
    writes[0] = fields_bytes() .. start_of_holders .. head_bytes()
    writes[FIELDS_SIZE] = nil

    for at, bytes in next, writes do redis.call('SETRANGE', key, string.format('%d', at), bytes) end
    return true
  end

  -- The value for the whole record. It replaces the record's lists by ones without `slots`.
  function index.pack()
    local MIN_ROOM_PER_SLOT = 200
    local entries, bytes = { {}, {}, {} }, { {}, {}, {} }
    local count, size = 0, 0
    for role = 1, #record do
      for slot = record[role].first, record[role].last do
        local entry = record[role].slots[slot]
        if entry then
          local n = #entries[role] + 1
          entries[role][n] = entry
          bytes[role][n] = entry_bytes(entry)
          count = count + 1
          size = size + #bytes[role][n]
        end
      end
    end

    local spare_slots = math.floor(count / 2) + CROWD
    local room = string.rep(string.rep('\0', math.max(MIN_ROOM_PER_SLOT, math.ceil(size / count))), spare_slots)
    index.row_count = count + #record * spare_slots
    local page_count = math.ceil(index.row_count / PAGE)

    local base, start = 0, FIELDS_SIZE
    for role = 1, #record do
      local length = #entries[role]
      local free = start + #LIST_NAMES[role] + ARRAY_HEADER_SIZE + FILLER_SIZE
      if role == HOLDERS then free = PAGES_AT + TIME_SIZE * page_count + ROW_SIZE * index.row_count end
      local list = { first = 1, last = length, count = length, used = 0, base = base, size = length + spare_slots,
        start = start, free = free, latest = 0 }
      for slot, entry in ipairs(entries[role]) do append(list, entry, #bytes[role][slot]) end
      list.stop = list.free + FILLER_SIZE + #room

      record[role] = list
      base, start = base + list.size, list.stop
    end

    local parts = { fields_bytes(), list_bytes(HOLDERS), head_bytes() }
    for page = 0, page_count - 1 do parts[#parts + 1] = struct.pack('>d', index.pages[page] or NEVER) end
    local unused_row = string.rep('\0', ROW_SIZE)
    for n = 1, index.row_count do
      if index.rows[n] then parts[#parts + 1] = row_bytes(index.rows[n]) else parts[#parts + 1] = unused_row end
    end
    for role = 1, #record do
      if role ~= HOLDERS then parts[#parts + 1] = list_bytes(role) end
      parts[#parts + 1] = table.concat(bytes[role]) .. filler(FILLER_SIZE + #room) .. room
    end
    return table.concat(parts)
  end

  return index
end

