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

