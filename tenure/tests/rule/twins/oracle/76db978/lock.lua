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

local ALL = 4294967295

-- -- fences ---------------------------------------------------------------------------------------------------------------
local function to_number(fence)
  local ms, number = string.match(fence, '^(%d+)%-(%d+)')
  return ms * 1000 + number
end

-- The server refuses this if the clock is further already.
local function advance(clock, fence)
  redis.pcall('XADD', clock, 'MAXLEN', '~', '100', string.format('%.0f-%d', math.floor(fence / 1000), fence % 1000), '', '')
end

-- A clock is a stream with the latest grants. Its ids follow the time, and also rise after the time was set back.
local function new_fence()
  -- For `tenure doctor`, which looks for clients that disagree on the option `names`.
  local names = string.find(KEYS[1], string.match(KEYS[2], '^(.*)clock') .. '{', 1, true) == 1 and 'prefixed' or 'plain'
  local latest, latest_clock = 0, nil
  for n = 2, #KEYS do
    local time = redis.call('XADD', KEYS[n], 'MAXLEN', '~', '100', '*', names, '')
    -- After the time was set back, one millisecond may have more than a thousand grants, which would not fit into a fence.
    while #time > #'1700000000000-999' do
      advance(KEYS[n], (string.sub(time, 1, 13) + 1) * 1000)
      time = redis.call('XADD', KEYS[n], 'MAXLEN', '~', '100', '*', names, '')
    end
    local fence = to_number(time)
    if latest_clock and fence ~= latest then advance(fence < latest and KEYS[n] or latest_clock, math.max(fence, latest)) end
    latest, latest_clock = math.max(fence, latest), KEYS[n]
  end
  return latest
end

-- -- 1. read the record, and remove what has expired ------------------------------------------------------------------------
local pttl, time = call('PTTL', KEYS[1]), call('TIME')
local now, left, ttl = time[1] * 1000000 + time[2], math.max(pttl, 0) * 1000, ms * 1000
local fence = ARGV[3] == '0-0' and 0 or to_number(ARGV[3])

local r
if pttl == -2 then
  r = new_record()
elseif has_ranges and type(text) == 'string' and is_crowd(text) then
  r = new_record()
  new_index(KEYS[1], r).open(text).remove_expired(now)
else
  if has_ranges and #text == 512 then text = call('GET', KEYS[1]) end
  local start = type(text) == 'string' and string.sub(text, 1, 3)
  r = start == 't=\134' and unpack_record(text, now) or read_legacy(KEYS[1], text, now)
  -- The key has another type, and `text` is the server's error.
  if not (r or start) then return text end
end
if not r then
  local holder, granted, inbox, meta_at = string.match(text, '^(t:%x+) (%d+%-?%d*) (%S*) ()')
  -- Another library has the lock. It sends no notifications, so a waiter asks again soon.
  if not holder then return op == 'acquire' and { 'busy', 0, 50000, now } or { 'none', now } end
  local ends, first_ttl = now - now % 1000 + left + 1000, tonumber(granted)
  r = new_record()
  r.fence, r.limit = first_ttl and 0 or to_number(granted), ALL
  put(r, HOLDERS, 1, { id = holder, owner = '', permits = ALL, since = first_ttl and ends - first_ttl * 1000 - 1000 or r.fence,
    ends = ends, fence = r.fence, inbox = inbox, meta = string.sub(text, meta_at) })
  r.was_in_use, r.is_changed = true, false
end

-- -- 2. grant the lock to waiters that fit --------------------------------------------------------------------------------
-- Grants the lock if it has room for the entry. A quorum proposes the fence, and each of its nodes remembers the last one.
local function grant(e, slot_in_queue, proposed)
  local permits, latest = holds_of(r, e.owner)
  if r.taken - permits + e.permits > r.limit then return false end
  if slot_in_queue then put(r, QUEUE, slot_in_queue, false) end
  if permits < e.permits then
    latest = math.max(r.fence + 1, proposed > 0 and proposed or r.retention > 0 and now or new_fence())
    r.fence = latest
  end
  e.fence, e.since = latest, now
  put(r, HOLDERS, nil, e)
  return true
end

local granted = {}
local function grant_waiters()
  while r[QUEUE].count > 0 and KEYS[2] do
    -- Nobody fits beside a holder that has all permits and no owner. So a crowd need not read its first waiter.
    if r.taken >= r.limit and r[HOLDERS].count == 1 and first(r, HOLDERS).owner == '' then return end
    local e, slot = first(r, QUEUE)
    if not grant(e, slot, 0) then return end
    granted[#granted + 1] = e
  end
end

-- -- 3. answer the operation ----------------------------------------------------------------------------------------------
-- Answers a request that does not hold the lock. It may be queued as `old`.
local function acquire(old, old_slot)
  local holders, queue, limit, owner = r[HOLDERS], r[QUEUE], ARGV[9] + 0, ARGV[10]
  if holders.count + queue.count > 0 and r.limit ~= limit then return { 'limit', r.limit, now } end
  if not old and holders.count + queue.count >= 10000 then return { 'full', now } end -- Record::MAX_REQUESTS
  local held, _, requests = holds_of(r, owner)
  if not old and owner ~= '' and requests >= ARGV[11] + 0 then return { 'owner limit', now } end
  local e = { id = ARGV[2], owner = owner, permits = ARGV[8] + 0, since = now, ends = now + ttl, fence = 0, inbox = ARGV[5],
    meta = ARGV[6] }
  local old_retention = r.retention
  r.limit, r.retention = limit, ARGV[12] * 1000
  if (held > 0 or queue.count == 0) and grant(e, old_slot, fence) then return { 'held', e.fence, e.ends, queue.count, now } end

  -- An owner that holds the lock waits at the front, everybody else at the back.
  if old then put(r, QUEUE, old_slot, false) end
  local head, head_slot = first(r, QUEUE)
  local is_deadlock = held > 0 and head and head.owner ~= owner and holds_of(r, head.owner) > 0
  local slot = held > 0 and head and head_slot - 1 or old_slot or queue.last + 1
  local ahead, queue_ttl = 0, ARGV[7] * 1000
  if r.index then
    -- In a crowd, gaps count too.
    ahead = math.max(0, math.min(slot - queue.first, queue.count))
  else
    for before = queue.first, slot - 1 do ahead = ahead + (queue.slots[before] and 1 or 0) end
  end
  if is_deadlock or queue_ttl == 0 then
    r.retention = old_retention
  else
    e.since, e.ends = old and old.since or now, math.max(old and old.ends or 0, now + queue_ttl)
    put(r, QUEUE, slot, e)
  end
  return is_deadlock and { 'deadlock', now } or { 'busy', ahead, expiries(r) - now, now }
end

-- If one expiry is the only change, a small record is not packed again. This is the offset of that expiry in the stored value.
local expiry_at

local function answer_to(op)
  local e, list, slot = find(r, ARGV[2])
  -- A holder may name a later fence: a quorum's, or one that its process gave out when it passed the lock on.
  if list == HOLDERS and fence > 0 then
    local most = op == 'acquire' and math.huge or math.max(now, r.fence + 1000000)
    -- The client took the free lock without this script, and names the fence for the first time.
    if e.fence == 0 and KEYS[2] then most = math.max(now, new_fence() + 1000000) end
    if fence > (ARGV[1] == 'acquire' and r.fence or e.fence) and fence <= most then
      e.fence, r.fence, r.is_changed = fence, math.max(r.fence, fence), true
      if r.retention == 0 then
        for n = 2, #KEYS do advance(KEYS[n], fence) end
      end
    end
  end

  if op == 'release' then
    if e and (list ~= TOMBSTONES or ttl > 0) then put(r, list, slot, false) end
    if ttl > 0 then put(r, TOMBSTONES, nil, { id = ARGV[2], ends = math.max(list == TOMBSTONES and e.ends or 0, now + ttl) }) end
    return { list == HOLDERS and 'holder' or list == QUEUE and 'waiter' or 'none', now }
  elseif list == HOLDERS then
    local retention = op == 'acquire' and ARGV[12] * 1000 or r.retention
    if has_ranges and r.is_packed and not r.is_changed and retention == r.retention then
      -- Another entry may have the same expiry, and metadata may look like one.
      local old = struct.pack('>c0I8', '\164ends\207', e.ends)
      local _, last_byte = string.find(text, old, 1, true)
      expiry_at = last_byte and not string.find(text, old, last_byte - 12, true) and last_byte - 8
    end
    e.ends, r.retention = math.max(e.ends, now + ttl), retention
    put(r, HOLDERS, slot, e)
    -- Only its client knows the fence, and needs another one if it got no reply. If it got one, it ignores this reply.
    return { 'held', op == 'acquire' and e.fence == 0 and new_fence() or e.fence, e.ends, r[QUEUE].count, now }
  elseif op == 'renew' then
    return { list == QUEUE and 'waiter' or 'none', now }
  end
  return list == TOMBSTONES and { 'released', now } or acquire(e, slot)
end

-- Without a clock, a request can only confirm its grant or keep its entry in the queue.
if op == 'acquire' and not KEYS[2] then
  local e, list = find(r, id)
  if not (list == HOLDERS and e.fence > 0 or list == QUEUE and holds_of(r, ARGV[10]) == 0) then
    return redis.error_reply('TRYAGAIN the lock and its clock are on different nodes')
  end
end

-- A record of the first release is replaced by the first request that finds it free.
if r.answer_legacy then
  local answer = r.answer_legacy(op, id, answer_to)
  if answer then return answer end
  if ARGV[12] == '0' then
    for n = 2, #KEYS do advance(KEYS[n], r.fence) end
  end
end

-- A first write that needs no memory: then the server lets a holder renew and release although its memory is full.
if op ~= 'acquire' and left > 0 then call('PEXPIRE', KEYS[1], string.format('%d', pttl)) end
grant_waiters()
local answer = answer_to(op)
grant_waiters()
local holder = answer[1] == 'busy' and first(r, HOLDERS)

-- -- 4. store the record, and notify ----------------------------------------------------------------------------------------
if r.is_changed then
  if expiry_at then call('SETRANGE', KEYS[1], string.format('%d', expiry_at), struct.pack('>I8', answer[3])) end
  local is_saved = expiry_at or r.index and r.index.save()
  if r.index and not is_saved then r.index.load_whole() end
  -- The key lasts as long as its entries, and then for the retention. A proposed fence may be ahead of the clock.
  local _, last, last_tombstone = expiries(r)
  if r.was_in_use or last > 0 then
    last = math.max(last, now)
    if r.retention > 0 then last = math.max(last, math.min(r.fence + 1, last + 2592000000000)) end
    left = last - now + r.retention
  end
  left = math.max(left, last_tombstone - now)
  -- A key lives until the end of its last millisecond.
  local keep = string.format('%d', math.max(1, math.ceil((now + left) / 1000) - math.floor(now / 1000) - 1))
  if is_saved then
    call('PEXPIRE', KEYS[1], keep)
  elseif left <= 0 then
    call('DEL', KEYS[1])
  else
    local count, e, value = r[HOLDERS].count + r[QUEUE].count + r[TOMBSTONES].count, (first(r, HOLDERS)), nil
    if count > CROWD and has_ranges then
      value = new_index(KEYS[1], r).pack()
    elseif count > 1 or not e or r.retention > 0 or e.permits ~= ALL or e.owner ~= '' or string.find(e.inbox, ' ') then
      value = pack_record(r)
    elseif e.fence == 0 then
      value = string.format('%s %.0f ', e.id, (e.ends - e.since) / 1000 - 1) .. e.inbox .. ' ' .. e.meta
    else
      value = string.format('%s %.0f-%d ', e.id, math.floor(e.fence / 1000), e.fence % 1000) .. e.inbox .. ' ' .. e.meta
    end
    call('SET', KEYS[1], value, 'PX', keep)
  end
end

-- Notifications are best effort. The caller learns of its own grant from the answer.
for n = 1, #granted do
  local e = granted[n]
  if e.id ~= id and e.inbox ~= '' then
    redis.pcall('PUBLISH', e.inbox, string.format('granted %s %.0f', string.sub(e.id, 3), e.fence))
  end
end
if holder and holder.permits == r.limit and holder.id ~= id and holder.inbox ~= '' then
  redis.pcall('PUBLISH', holder.inbox, 'wanted ' .. string.sub(holder.id, 3))
end
return answer
