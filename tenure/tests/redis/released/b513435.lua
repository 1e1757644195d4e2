-- Carries out an operation on a lock. This is the rule of `record/rule.rs`, in the same order.
--
--   KEYS   the lock, and the clock for fences
--   ARGV   acquire  id  fence  ttl  inbox  meta  queue_ttl  permits  limit  owner  owner_limit  retention
--          renew    id  fence  ttl
--          release  id  fence  tombstone
--
-- Times are in microseconds, but in milliseconds in ARGV. A fence has the form of the clock: 'milliseconds-number'. While a
-- cluster moves the slot, renewals and releases come without the clock. Then no waiter is granted the lock.
--
-- The lock's key has one of these values:
--
--   t:<id> <ttl> <inbox> <meta>     one exclusive holder, and nobody waits. The client stored this itself, with SET NX: see
--                                   `take_free.rs`. It has its fence from the clock, and names it in its first renewal
--   t:<id> <fence> <inbox> <meta>   the same, after that renewal
--   t=<the record in MessagePack>   anything else. It begins with \134, as the record is a map of six fields
--   any other text                  a lock of another library, which uses SET NX
--
-- Without holders and waiters there is no key, unless the record has tombstones or has to remember its last fence.

local call, sub, floor, max = redis.call, string.sub, math.floor, math.max
local op, id, ms = ARGV[1], ARGV[2], tonumber(ARGV[4])
local text = call('GET', KEYS[1])

-- The usual cases in short: only its holder uses the lock.
if op == 'release' and ms == 0 and ARGV[3] == '0-0' and text and string.find(text, id .. ' ', 1, true) == 1 then
  return call('DEL', KEYS[1])
elseif op == 'renew' and text and string.find(text, id .. ' ' .. ARGV[3] .. ' ', 1, true) == 1 then
  ms = max(call('PTTL', KEYS[1]), ms)
  call('PEXPIRE', KEYS[1], ms)
  return ms
end

-- -- the record ---------------------------------------------------------------------------------------------------------
local ALL, left, time = 4294967295, max(call('PTTL', KEYS[1]), 0) * 1000, call('TIME')
local function to_number(fence)
  local ms, number = string.match(fence, '(%d+)%-(%d+)')
  return ms * 1000 + number
end
-- The clock is a stream with the latest grants. Its ids follow the time, and also rise after the time was set back. Then one
-- millisecond may have more than a thousand, which would not fit into a fence.
local function new_fence()
  local time = call('XADD', KEYS[2], 'MAXLEN', '~', 100, '*', '', '')
  if #time <= #'1700000000000-999' then return to_number(time) end
  call('XADD', KEYS[2], 'MAXLEN', '~', 100, sub(time, 1, 13) + 1 .. '-0', '', '')
  return new_fence()
end

local now, fence, ttl = time[1] * 1000000 + time[2], to_number(ARGV[3]), ms * 1000

local r = { fence = 0, limit = 0, retention = 0, holders = {}, queue = {}, tombstones = {} }
if text and sub(text, 1, 3) == 't=\134' then
  r = cmsgpack.unpack(sub(text, 3))
elseif text then
  local holder, granted, inbox, meta = string.match(text, '^(t:%x+) (%d+%-?%d*) (%S*) (.*)$')
  if not holder then return op == 'acquire' and { 'busy', 0, 50000, now } or { 'none', now } end
  local ends, first_ttl = now - now % 1000 + left + 1000, tonumber(granted)
  r.fence, r.limit = first_ttl and 0 or to_number(granted), ALL
  r.holders[1] = { id = holder, owner = '', permits = ALL, since = first_ttl and ends - first_ttl * 1000 - 1000 or r.fence,
    ends = ends, fence = r.fence, inbox = inbox, meta = meta }
end
local was_in_use, is_changed = #r.holders + #r.queue > 0, false

local function find(list, wanted)
  for i, e in ipairs(list) do
    if e.id == wanted then return e, i end
  end
end

local function remove(list)
  local e, i = find(list, id)
  if e then table.remove(list, i); is_changed = true end
  return e
end

local function each(lists, visit)
  for _, list in ipairs(lists) do
    for _, e in ipairs(list) do visit(e) end
  end
end

-- -- 1. remove what has expired -------------------------------------------------------------------------------------------
for _, list in ipairs({ r.holders, r.queue, r.tombstones }) do
  for i = #list, 1, -1 do
    if list[i].ends <= now then table.remove(list, i); is_changed = true end
  end
end

-- -- 2. grant the lock to waiters that fit --------------------------------------------------------------------------------
local function holds_of(owner)
  local permits, latest = 0, 0
  for _, e in ipairs(r.holders) do
    if owner ~= '' and e.owner == owner then permits, latest = max(permits, e.permits), max(latest, e.fence) end
  end
  return permits, latest
end

local function fits(owner, permits)
  local by_owner = {}
  for _, e in ipairs(r.holders) do
    if e.owner == '' then
      permits = permits + e.permits
    elseif e.owner ~= owner then
      by_owner[e.owner] = max(by_owner[e.owner] or 0, e.permits)
    end
  end
  for _, most in pairs(by_owner) do permits = permits + most end
  return permits <= r.limit
end

-- A quorum proposes the fence, and each of its nodes remembers the last one of each lock.
local function add_holder(e, proposed)
  local permits, latest = holds_of(e.owner)
  if permits < e.permits then
    latest = max(r.fence + 1, proposed > 0 and proposed or r.retention > 0 and now or new_fence())
    r.fence = latest
  end
  e.fence, is_changed = latest, true
  r.holders[#r.holders + 1] = e
end

local granted = {}
local function grant_waiters()
  while KEYS[2] and r.queue[1] and fits(r.queue[1].owner, r.queue[1].permits) do
    local e = table.remove(r.queue, 1)
    e.since = now
    add_holder(e, 0)
    granted[#granted + 1] = e
  end
end

-- -- 3. answer the operation ----------------------------------------------------------------------------------------------
-- Takes over a later fence of a holder: a quorum's, or one that its process gave out when it passed the lock on.
local function adopt_fence(most)
  local e = find(r.holders, id)
  -- The client took the free lock without this script, and tells the fence now.
  if e and e.fence == 0 and fence > 0 and KEYS[2] then most = max(now, new_fence() + 1000000) end
  if e and fence > (op == 'acquire' and r.fence or e.fence) and fence <= most then
    e.fence, r.fence, is_changed = fence, max(r.fence, fence), true
    if r.retention == 0 and KEYS[2] then redis.pcall('XADD', KEYS[2], 'MAXLEN', '~', 100, ARGV[3], '', '') end
  end
  return e
end

local function extend(e)
  e.ends, is_changed = max(e.ends, now + ttl), true
  return { 'held', e.fence, e.ends, #r.queue, now }
end

local function wait(e, place, is_reentry)
  local old = remove(r.queue)
  local head = is_reentry and r.queue[1]
  if head and head.owner ~= e.owner and holds_of(head.owner) > 0 then return { 'deadlock', now } end
  place = is_reentry and 1 or place or #r.queue + 1
  local queue_ttl = ARGV[7] * 1000
  if queue_ttl > 0 then
    r.retention, is_changed = ARGV[12] * 1000, true
    e.since, e.ends = old and old.since or now, max(old and old.ends or 0, now + queue_ttl)
    table.insert(r.queue, place, e)
  end
  local next_expiry = math.huge
  each({ r.holders, r.queue, r.tombstones }, function(other) next_expiry = math.min(next_expiry, other.ends) end)
  return { 'busy', place - 1, next_expiry - now, now }
end

local function acquire()
  if find(r.tombstones, id) then return { 'released', now } end
  local e = adopt_fence(math.huge)
  if e then
    r.retention = ARGV[12] * 1000
    local answer = extend(e)
    -- Only its client knows the fence, and needs another one if it got no reply. If it got one, it ignores this reply.
    if e.fence == 0 then answer[2] = new_fence() end
    return answer
  end
  local limit, owner, count = tonumber(ARGV[9]), ARGV[10], 0
  if #r.holders + #r.queue > 0 and r.limit ~= limit then return { 'limit', r.limit, now } end
  e = { id = id, owner = owner, permits = tonumber(ARGV[8]), since = now, ends = now + ttl, fence = 0, inbox = ARGV[5],
    meta = ARGV[6] }
  each({ r.holders, r.queue }, function(other) count = count + (other.owner == owner and 1 or 0) end)
  local _, place = find(r.queue, id)
  if not place and owner ~= '' and count >= tonumber(ARGV[11]) then return { 'owner limit', now } end
  local is_reentry = holds_of(owner) > 0
  r.limit = limit
  if (is_reentry or #r.queue == 0) and fits(owner, e.permits) then
    r.retention = ARGV[12] * 1000
    remove(r.queue)
    add_holder(e, fence)
    return extend(e)
  end
  return wait(e, place, is_reentry)
end

local function renew()
  local e = adopt_fence(max(now, r.fence + 1000000))
  return e and extend(e) or { find(r.queue, id) and 'waiter' or 'none', now }
end

local function release()
  adopt_fence(max(now, r.fence + 1000000))
  local holder, waiter = remove(r.holders), remove(r.queue)
  if ttl > 0 then
    local old = remove(r.tombstones)
    r.tombstones[#r.tombstones + 1], is_changed = { id = id, ends = max(old and old.ends or 0, now + ttl) }, true
  end
  return { holder and 'holder' or waiter and 'waiter' or 'none', now }
end

-- A first write that needs no memory: then the server lets a holder renew and release although its memory is full.
if op ~= 'acquire' and left > 0 then call('PEXPIRE', KEYS[1], left / 1000) end
grant_waiters()
local answer = op == 'acquire' and acquire() or op == 'renew' and renew() or release()
grant_waiters()

-- -- the record under its key ---------------------------------------------------------------------------------------------
local first = r.holders[1]
if is_changed then
  local last = 0
  each({ r.holders, r.queue }, function(e) last = max(last, e.ends) end)
  if was_in_use or last > 0 then
    last = max(last, now)
    -- A proposed fence may be ahead of the clock.
    if r.retention > 0 then last = max(last, math.min(r.fence + 1, last + 2592000000000)) end
    left = last - now + r.retention
  end
  for _, e in ipairs(r.tombstones) do left = max(left, e.ends - now) end
  -- A key lives until the end of its last millisecond.
  left = left > 0 and max(1, math.ceil((now + left) / 1000) - floor(now / 1000) - 1) or 0
  if left == 0 then
    call('DEL', KEYS[1])
  elseif #r.holders == 1 and #r.queue + #r.tombstones + r.retention == 0 and first.permits == ALL and first.owner == ''
    and not string.find(first.inbox, ' ') then
    local granted = first.fence == 0 and string.format(' %.0f ', (first.ends - first.since) / 1000 - 1)
      or string.format(' %.0f-%d ', floor(first.fence / 1000), first.fence % 1000)
    call('SET', KEYS[1], first.id .. granted .. first.inbox .. ' ' .. first.meta, 'PX', left)
  else
    call('SET', KEYS[1], 't=' .. cmsgpack.pack(r), 'PX', left)
  end
end

local function notify(e, text) -- best effort; the caller learns of its own grant from the answer
  if e.id ~= id and e.inbox ~= '' then redis.pcall('PUBLISH', e.inbox, string.format(text, sub(e.id, 3), e.fence)) end
end
for _, e in ipairs(granted) do notify(e, 'granted %s %.0f') end
if answer[1] == 'busy' and first and first.permits == r.limit then notify(first, 'wanted %s') end
return answer
