-- A record in memory: three lists of entries. Each entry keeps its slot in its list, and leaves a gap when it is removed.
--
-- Of a crowd, only the entries that an operation asks for are in memory. Its `index` finds them: see `crowd.lua`.
--
-- Lua creates each function anew in each run of a script, and pays for each outer variable that the function uses. That costs more
-- than the rule itself. So there are few functions, and they get what they need as arguments.

local HOLDERS, QUEUE, TOMBSTONES = 1, 2, 3

-- `taken` is the number of permits that the holders have together. `by_owner` has the list of each entry with an owner.
local function new_record(holders, queue, tombstones)
  return {
    { first = 1, last = 0, count = 0, slots = holders or {} },
    { first = 1, last = 0, count = 0, slots = queue or {} },
    { first = 1, last = 0, count = 0, slots = tombstones or {} },
    fence = 0, limit = 0, retention = 0, taken = 0, by_owner = {}, is_changed = false, was_in_use = false, index = false,
  }
end

-- The first entry of a list, and its slot.
local function first(r, list)
  local l = r[list]
  for slot = l.first, l.last do
    if l.slots[slot] == nil and r.index then r.index.load_slot(list, slot) end
    l.first = slot
    if l.slots[slot] then return l.slots[slot], slot end
  end
  l.first = l.last + 1
end

-- The entry of a request, its list and its slot.
local function find(r, request)
  -- The first holder makes most operations, and a crowd's index need not search for it.
  local holder, slot = first(r, HOLDERS)
  if holder and holder.id == request then return holder, HOLDERS, slot end
  if r.index then r.index.load_all('id', request) end
  for list = 1, 3 do
    if r[list].count > 0 then
      for slot, e in next, r[list].slots do
        if e and e.id == request then return e, list, slot end
      end
    end
  end
end

-- The permits that an owner holds, its latest fence, and the number of its holders and waiters.
local function holds_of(r, owner)
  local permits, latest, count = 0, 0, 0
  if owner == '' then return 0, 0, 0 end
  if r.index then r.index.load_all('owner', owner) end
  for e, list in next, r.by_owner[owner] or {} do
    count = count + 1
    if list == HOLDERS then permits, latest = math.max(permits, e.permits), math.max(latest, e.fence) end
  end
  return permits, latest, count
end

-- Puts an entry into a slot, or empties the slot. Without a slot, the entry goes to the end of the list.
local function put(r, list, slot, e)
  local l = r[list]
  slot = slot or l.last + 1
  local old = l.slots[slot]
  l.slots[slot], r.is_changed = e, true
  if r.index then l.changed[slot] = true end
  if old == e then return end
  if slot < l.first then l.first = slot elseif slot > l.last then l.last = slot end
  l.count = l.count + (e and 1 or -1)
  if list == TOMBSTONES then return end
  -- The holds of one owner take as many permits as the largest of them.
  local owner, permits = (e or old).owner, (e or old).permits
  if owner ~= '' then
    if old then r.by_owner[owner][old] = nil end
    permits = list == HOLDERS and math.max(0, permits - holds_of(r, owner))
    r.by_owner[owner] = r.by_owner[owner] or {}
    if e then r.by_owner[owner][e] = list end
  end
  if list == HOLDERS then r.taken = r.taken + (e and permits or -permits) end
end

-- No entry expires before the first time. No holder or waiter expires after the second one, and no tombstone after the third.
local function expiries(r)
  local soonest, latest, latest_in_use = math.huge, 0, 0
  for list = 1, 3 do
    local l = r[list]
    if list == TOMBSTONES then latest_in_use, latest = latest, 0 end
    if l.count > 0 then
      if r.index then soonest, latest = math.min(soonest, r.index.soonest), math.max(latest, l.latest) end
      for _, e in next, l.slots do
        if e and e.ends < soonest then soonest = e.ends end
        if e and e.ends > latest then latest = e.ends end
      end
    end
  end
  return soonest, latest_in_use, latest
end

-- The record in a stored value, without what has expired. To MessagePack, the `t=` at its start is two numbers.
local function unpack_record(text, now)
  local _, _, fields = cmsgpack.unpack(text)
  local r, has_expired = new_record(fields.holders, fields.queue, fields.tombstones), false
  r.fence, r.limit, r.retention = fields.fence + 0, fields.limit + 0, fields.retention + 0
  for list = 1, 3 do
    local l = r[list]
    for slot = 1, #l.slots do
      local e = l.slots[slot]
      if e.ends > now and list ~= HOLDERS and (list == TOMBSTONES or e.owner == '') then
        l.last, l.count = slot, l.count + 1
      else
        l.slots[slot] = false
        if e.ends > now then put(r, list, slot, e) else has_expired = true end
      end
      if list ~= TOMBSTONES and e.ends > 0 then r.was_in_use = true end
    end
  end
  r.is_changed, r.is_packed = has_expired, true
  return r
end

-- The value for a record that is no crowd. It closes the gaps in the lists.
local function pack_record(r)
  for list = 1, 3 do
    local l = r[list]
    if l.first ~= 1 or l.count ~= #l.slots or l.count ~= l.last then
      local entries = {}
      for slot = l.first, l.last do entries[#entries + 1] = l.slots[slot] or nil end
      l.slots, l.first, l.last = entries, 1, l.count
    end
  end
  return 't=' .. cmsgpack.pack({ fence = r.fence, limit = r.limit, retention = r.retention, holders = r[HOLDERS].slots,
    queue = r[QUEUE].slots, tombstones = r[TOMBSTONES].slots })
end

