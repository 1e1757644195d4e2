-- A record in memory: a list of entries for each role. An entry keeps its slot in its list, and leaves a gap (`false`)
-- when it is removed. Of a crowd, only the entries that an operation asks for are in memory, and other slots are `nil`.
--
-- Takes   crowd.lua   record.index, which loads the entries of a crowd
-- Gives   HOLDERS, QUEUE, TOMBSTONES, RECORD_TAG, and all its functions
--
-- Lua creates each function anew in each run of a script, and pays for each outer variable that the function uses. That
-- costs more than the rule itself. So all fragments have few functions, with their own constants and many arguments.

local HOLDERS, QUEUE, TOMBSTONES = 1, 2, 3
-- In MessagePack, \134 begins a map of six fields.
local RECORD_TAG = 't=\134'

-- `taken` is the number of permits that the holders have together. `by_owner[owner][entry]` is the entry's role.
-- A ninth named field would double the table, which is slow.
local function new_record(holders, queue, tombstones)
  return {
    holders or { first = 1, last = 0, count = 0, slots = {} },
    queue or { first = 1, last = 0, count = 0, slots = {} },
    tombstones or { first = 1, last = 0, count = 0, slots = {} },
    fence = 0, limit = 0, retention = 0,
    taken = 0, by_owner = {}, is_changed = false, was_in_use = false, index = false,
  }
end

-- The first entry of a list, and its slot. It moves the start of the list past any gaps.
local function first(record, role)
  local list = record[role]
  for slot = list.first, list.last do
    if list.slots[slot] == nil and record.index then record.index.load_slot(role, slot) end
    list.first = slot
    if list.slots[slot] then return list.slots[slot], slot end
  end
  list.first = list.last + 1
end

-- The entry of a request, its role and its slot.
local function find(record, id)
  -- The first holder makes most operations, and a crowd's index need not search for it.
  local holder, holder_slot = first(record, HOLDERS)
  if holder and holder.id == id then return holder, HOLDERS, holder_slot end

  if record.index then record.index.load_all('id', id) end
  for role = 1, #record do
    if record[role].count > 0 then
      for slot, entry in next, record[role].slots do
        if entry and entry.id == id then return entry, role, slot end
      end
    end
  end
end

-- The permits that an owner holds, its latest fence, and the number of its holders and waiters.
local function holds_of(record, owner)
  if owner == '' then return 0, 0, 0 end
  if record.index then record.index.load_all('owner', owner) end

  local permits, fence, requests = 0, 0, 0
  local entries = record.by_owner[owner]
  if entries then
    for entry, role in next, entries do
      requests = requests + 1
      if role == HOLDERS then
        if entry.permits > permits then permits = entry.permits end
        if entry.fence > fence then fence = entry.fence end
      end
    end
  end
  return permits, fence, requests
end

-- Changes a list, and keeps the record's sums right. It cannot replace one entry by another.
--
--   put(record, role, nil, entry)    appends the entry
--   put(record, role, slot, entry)   fills an empty slot, or marks the slot's own entry as changed
--   put(record, role, slot, false)   removes the slot's entry
local function put(record, role, slot, entry)
  local list = record[role]
  slot = slot or list.last + 1
  local old = list.slots[slot]
  list.slots[slot] = entry
  record.is_changed = true
  if record.index then list.changed[slot] = true end
  if old == entry then return end

  if slot < list.first then
    list.first = slot
  elseif slot > list.last then
    list.last = slot
  end
  local sign = 1
  if not entry then sign = -1 end
  list.count = list.count + sign
  if role == TOMBSTONES then return end

  local owner = (entry or old).owner
  local permits = (entry or old).permits
  if owner ~= '' then
    if old then record.by_owner[owner][old] = nil end
    -- The holds of one owner take as many permits as the largest of them. At this point, `holds_of` sees the others.
    if role == HOLDERS then permits = math.max(0, permits - holds_of(record, owner)) end
    record.by_owner[owner] = record.by_owner[owner] or {}
    if entry then record.by_owner[owner][entry] = role end
  end
  if role == HOLDERS then record.taken = record.taken + sign * permits end
end

-- The next expiry of any entry, the last one of a holder or waiter, and the last one of a tombstone. A last expiry is 0
-- without such entries. For a crowd these are bounds: the first may be too early, and the others too late.
local function expiries(record)
  local soonest, last_entry_ends, last_tombstone_ends = math.huge, 0, 0
  for role = 1, #record do
    local list = record[role]
    if list.count > 0 then
      local latest = 0
      if record.index then
        if record.index.soonest < soonest then soonest = record.index.soonest end
        latest = list.latest
      end
      for _, entry in next, list.slots do
        if entry then
          local ends = entry.ends
          if ends < soonest then soonest = ends end
          if ends > latest then latest = ends end
        end
      end

      if role == TOMBSTONES then
        last_tombstone_ends = latest
      elseif latest > last_entry_ends then
        last_entry_ends = latest
      end
    end
  end
  return soonest, last_entry_ends, last_tombstone_ends
end

-- The record in a stored value, without what has expired.
local function unpack_record(value, now)
  -- To MessagePack, the `t=` at the start is two numbers.
  local _, _, fields = cmsgpack.unpack(value)
  local record = new_record(
    { first = 1, last = 0, count = 0, slots = fields.holders or {} },
    { first = 1, last = 0, count = 0, slots = fields.queue or {} },
    { first = 1, last = 0, count = 0, slots = fields.tombstones or {} })
  -- The additions fail for a damaged record, before anything is written.
  record.fence, record.limit, record.retention = fields.fence + 0, fields.limit + 0, fields.retention + 0

  local has_expired = false
  for role = 1, #record do
    local list = record[role]
    for slot = 1, #list.slots do
      local entry = list.slots[slot]
      -- The fillers and the removed entries of a crowd have the expiry 0.
      if role ~= TOMBSTONES and entry.ends > 0 then record.was_in_use = true end

      local is_alive = entry.ends > now
      if not is_alive then
        list.slots[slot] = false
        has_expired = true
      elseif role == HOLDERS or (role ~= TOMBSTONES and entry.owner ~= '') then
        -- Only these entries count in `taken` or `by_owner`, and need the slower `put`.
        list.slots[slot] = false
        put(record, role, slot, entry)
      else
        list.last = slot
        list.count = list.count + 1
      end
    end
  end

  record.is_changed = has_expired
  return record
end

-- The value for a plain record. It closes the gaps in the lists.
local function pack_record(record)
  for role = 1, #record do
    local list = record[role]
    if list.first ~= 1 or list.count ~= #list.slots or list.count ~= list.last then
      local entries = {}
      for slot = list.first, list.last do
        local entry = list.slots[slot]
        if entry then entries[#entries + 1] = entry end
      end
      list.slots, list.first, list.last = entries, 1, list.count
    end
  end

  return 't=' .. cmsgpack.pack({ fence = record.fence, limit = record.limit, retention = record.retention,
    holders = record[HOLDERS].slots, queue = record[QUEUE].slots, tombstones = record[TOMBSTONES].slots })
end

