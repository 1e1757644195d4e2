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
