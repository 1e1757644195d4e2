-- What every call begins with, and the commonest operations in short; `apply.lua`, the rule itself, is its second half.
--
-- KEYS are the keys of locks. For each there are two arguments: what is asked, packed numbers, and by whom, the claim's
-- id or for an acquisition or hand-over the whole claim; `script.rs` packs them and unpacks the answers. Operations on
-- many keys in one call share the price of the call and of the clock; each stands for itself, and a key may come more
-- than once.
--
-- A record lies under its key in one of two encodings:
--
--   small    a string: HEAD, and an ENTRY for everyone in, waiting or buried
--   crowd    a hash:   h            HEAD and SUMS
--                      e<id>        ENTRY
--                      q<ticket>    the id whose place that is
--                      o<owner>     the ids of the owner's claims, 16 bytes each
--
-- A small one costs one read and one write. One with a crowd costs no more for its size: of everyone in an operation
-- needs to know one sum, of everyone waiting the head's ticket. Only a sweep reads a whole crowd, and `alarm` lets it do
-- so no sooner than somebody's time passes.
--
-- A grave is an entry without permits; who waits has no fence; nobody's owner is the empty text. Numbers are doubles, the
-- one kind that Lua has: times in microseconds are exact in them, but never let Lua print one.

local MAGIC = 'tenure2'
local HEAD = '<c7Bdddddd'         -- magic, how many entries, memory, fence, ticket, limit, alarm, expires
local SUMS = '<dddddd'            -- holders, waiting, graves, the holders' weight, the head's ticket, the latest grave
local ENTRY = '<ddddc16dI2c0I4c0' -- until, since, fence, ticket; id, permits, owner, rest: the inbox and the meta
local HELD = '<c1dddd'            -- 'H', fence, since, until, waiting
local BLANK = 'tenure2\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\255\255\255\255\255\255?C\0\0\0\0\0\0\0\0'
-- MAGIC and how many entries, as one number: nobody, a single one, a crowd.
local NOBODY, SINGLE, CROWD = 1.0233269179619559e-307, 6.7064752895554745e-303, -5.0462131074085253e+304
local ACQUIRE, RENEW, RELEASE = 1, 2, 3
local SECOND = 1000000

local KEYS, ARGV, spread = KEYS, ARGV, unpack
local call, try, pack, unpack, sub, format = redis.call, redis.pcall, struct.pack, struct.unpack, string.sub, string.format
local max = math.max
local time = call('TIME')
local now = time[1] * 1000000 + time[2]

-- When the server drops a record: once it is over, or where somebody is in, at the next multiple of its memory and a second.
-- So most renewals need not set their key's expiry anew.
local function till(expires, memory)
  if memory then expires = expires - expires % (memory + SECOND) + memory + SECOND end
  return format('%d', (expires + 999) / 1000)
end

-- What lies under a key that is no string: nothing, or the header of a crowd and the claim's own entry, or something else.
local function look(key, id)
  local kind = call('TYPE', key).ok
  if kind == 'hash' then return spread(call('HMGET', key, 'h', 'e' .. id)) end
  return kind == 'none' and BLANK
end

-- Somebody enters where nobody is, or tries to where somebody is; the only one in renews or leaves; one of a crowd renews.
-- Nothing here makes a function, for that costs the server more than to call it, and few make a text, for Lua looks at each
-- byte of a new one; and nothing fails: a record that is too short to be one, or that the server does not take, is no other
-- operation's concern. First of the answers is the time. Where all went as it was asked, an answer is one number: the fence
-- that was minted, since when the claim is in that was renewed, or nothing.
local texts, answers, later, seen = call('MGET', spread(KEYS)), { now }, nil, #KEYS > 1 and {}
for i = 1, #KEYS do
  local key, what, who, text, own = KEYS[i], ARGV[2 * i - 1], ARGV[2 * i], texts[i], nil
  local op, span, news = unpack('<Bdd', what)
  local twice = seen and seen[key]
  local answer, after, tag, memory, fence, ticket, limit, alarm, expires, ends, since, token, _, id
  if not text and not twice then text, own = look(key, sub(who, 1, 16)) end
  if not text or twice then
    -- Somebody else's, or changed by an earlier operation of this call.
  elseif #text > 113 then
    tag, memory, fence, ticket, limit, alarm, expires, ends, since, token, _, id = unpack('<dddddddddddc16', text)
  elseif #text >= #BLANK then
    tag, memory, fence, ticket, limit, alarm, expires = unpack('<ddddddd', text)
  end
  if op == ACQUIRE and (tag == NOBODY or tag == SINGLE and expires <= now) then
    local most, proposed
    _, memory, most, limit, proposed = unpack('<ddddd', what, 10)
    if most > 0 then
      ends = now + span
      if expires <= now then expires, fence, ticket = 0, 0, 0 end
      fence = max(fence + 1, proposed > 0 and proposed or now)
      if alarm > ends or alarm <= now or expires == 0 then alarm = ends end
      expires = max(expires, max(ends, fence + 1) + memory)
      answer = fence
      after = pack('<c7Bddddddddddc0', MAGIC, 1, memory, fence, ticket, limit, alarm, expires, ends, now, fence, ticket, who)
    end
  elseif op == ACQUIRE and tag == SINGLE and id and alarm > now then
    local patience, _, most, wants = unpack('<dddd', what, 10)
    local permits, owner = unpack('<dI2', text, 105)
    local mine, wanted, claimant = unpack('<c16dI2', who)
    if patience == 0 and most > 0 and token > 0 and id ~= mine and (owner == 0 or claimant == 0) and limit == wants
      and permits + wanted > limit then
      answer = pack('<c1dd', 'B', 0, alarm - now)
    end
  elseif tag == SINGLE and id == who and token > 0 and ends > now and news <= fence then
    if alarm <= now then alarm = ends end
    if op == RENEW then
      local was, asked, step = expires, now + span, memory + SECOND
      if ends < asked then ends = asked end
      local over = (ends > fence and ends or fence + 1) + memory
      if expires < over then expires = over end
      if expires - expires % step > was then call('PEXPIREAT', key, till(expires, memory)) end
      -- The offset of `alarm`; as a text, for that is how the server is told it.
      local written = try('SETRANGE', key, '40', pack('<ddd', alarm, expires, ends))
      if written ~= #text then
        answer = written -- an error
      elseif token == news and ends == asked then
        answer = since
      else
        answer = pack(HELD, 'H', token, since, ends, 0)
      end
    elseif op == RELEASE and span == 0 then
      expires = max(now, fence + 1) + memory
      answer, after = 0, pack('<c7Bc32dd', MAGIC, 0, sub(text, 9, 40), alarm, expires)
    end
  elseif op == RENEW and tag == CROWD and own and #own > 23 and #text > 71 and alarm > now and news <= fence then
    ends, since, token = unpack('<ddd', own)
    if token > 0 then
      local was, step = expires, memory + SECOND
      ends = max(ends, now + span)
      expires = max(expires, max(ends, fence + 1) + memory)
      answer = pack(HELD, 'H', token, since, ends, unpack('<d', text, 65))
      if expires - expires % step > was then call('PEXPIREAT', key, till(expires, memory)) end
      call('HSET', key, 'h', sub(text, 1, 48) .. pack('<d', expires) .. sub(text, 57), 'e' .. who,
        pack('<d', ends) .. sub(own, 9))
    end
  end
  if seen then seen[key] = true end
  if not answer then
    later = later or {}
    later[#later + 1] = { i = i, text = text, own = own, twice = twice }
  elseif after and expires > now then
    local written = try('SET', key, after, 'PXAT', till(expires, op == ACQUIRE and memory))
    if written.err then answer = written end
  elseif after then
    call('DEL', key)
  end
  answers[i + 1] = answer
end
if not later and seen then return answers end
if not later then
  -- One alone: the time with the answer in one text, or as one number, which costs the server less than a list.
  local answer = answers[2]
  if answer == now or answer == 0 then return now end
  if type(answer) == 'number' then return pack('<dc1d', now, '#', answer) end
  return type(answer) == 'table' and answer or pack('<dc0', now, answer)
end
-- The rule of `proto/record.rs` inside the server: sweep, let in, answer, in the same order and section by section. It
-- goes on where `short.lua` ends, with the operations that are still to be answered; the loop at the end carries them out.

-- The record at hand. `e` holds entries by id, `q` ids by ticket, `o` lists of ids by owner: of a small record all, of a
-- crowd as much as was read (`partial`), and `false` where there is certainly nothing. `changed` is what has to be
-- written of a crowd; `room` says that somebody left, so that the head may fit.
local r

local function parse(text, at)
  local ends, since, fence, ticket, id, permits, owner, rest, behind = struct.unpack(ENTRY, text, at)
  return { since = since, ends = ends, fence = fence, ticket = ticket, id = id, permits = permits, owner = owner,
    rest = rest }, behind
end

local function unwrap(kind, text)
  if kind == 'e' then return (parse(text)) end
  if kind == 'q' then return text end
  local ids = {}
  for id in string.gmatch(text, '................') do ids[#ids + 1] = id end
  return ids
end

local function get(kind, name)
  local known = r[kind][name]
  if known == nil and r.partial then
    local text = redis.call('HGET', r.key, kind .. name)
    known = text and unwrap(kind, text)
    r[kind][name] = known
  end
  return known
end

local function set(kind, name, value)
  r[kind][name], r.dirty = value, true
  if r.crowd then r.changed[kind .. name] = value end
end

local function read_all()
  local fields = r.partial and redis.call('HGETALL', r.key) or {}
  for i = 1, #fields, 2 do
    local kind, name = string.sub(fields[i], 1, 1), string.sub(fields[i], 2)
    if kind == 'q' then name = tonumber(name) end
    if kind ~= 'h' and r[kind][name] == nil then r[kind][name] = unwrap(kind, fields[i + 1]) end
  end
  r.partial = false
end

-- The largest claim of the owner's that is in, its latest token, and all its claims, in and waiting.
local function standing(owner)
  if owner == '' then return 0, 0 end
  local permits, token, ids = 0, 0, get('o', owner) or {}
  for i = 1, #ids do
    local e = get('e', ids[i])
    if e.fence > 0 then permits, token = math.max(permits, e.permits), math.max(token, e.fence) end
  end
  return permits, token, ids
end

local function put(e)
  local permits, _, ids = standing(e.owner)
  set('e', e.id, e)
  if e.owner ~= '' then
    ids[#ids + 1] = e.id
    set('o', e.owner, ids)
  end
  if e.permits == 0 then
    r.graves, r.tomb = r.graves + 1, math.max(r.tomb, e.ends)
  elseif e.fence == 0 then
    if r.waiting == 0 or e.ticket < r.head then r.head = e.ticket end
    r.waiting = r.waiting + 1
    set('q', e.ticket, e.id)
  else
    r.holders, r.weight = r.holders + 1, r.weight + math.max(0, e.permits - permits)
  end
end

-- The first place behind the head: gaps are stepped over, or where they are longer than the queue, all of it is read.
local function next_place()
  for ticket = r.head + 1, r.head + r.waiting do
    if get('q', ticket) then return ticket end
  end
  read_all()
  local first = math.huge
  for ticket, id in pairs(r.q) do first = id and math.min(first, ticket) or first end
  return first
end

local function leave(e)
  set('e', e.id, false)
  if e.owner ~= '' then
    local left = {}
    for _, id in ipairs(get('o', e.owner)) do
      if id ~= e.id then left[#left + 1] = id end
    end
    set('o', e.owner, #left > 0 and left)
  end
  if e.permits == 0 then
    r.graves = r.graves - 1
  elseif e.fence == 0 then
    r.waiting, r.room = r.waiting - 1, true
    set('q', e.ticket, false)
    if e.ticket == r.head and r.waiting > 0 then r.head = next_place() end
  else
    r.holders, r.weight, r.room = r.holders - 1, r.weight - math.max(0, e.permits - standing(e.owner)), true
  end
end

-- Until when the last fence is remembered if the lock is last used then.
local function remembered_after(last) return math.max(last, r.fence + 1) + r.memory end

-- Notes that a claim's time passes then.
local function expect(ends)
  r.alarm, r.expires = math.min(r.alarm, ends), math.max(r.expires, remembered_after(ends))
end

local function forget_soon_if_empty()
  if r.holders == 0 and r.waiting == 0 then r.expires = math.max(r.tomb, remembered_after(now)) end
end

-- -- 1. sweep ----------------------------------------------------------------------------------------------------------

local function sweep()
  if now < r.alarm then return end
  read_all()
  local in_use = r.holders + r.waiting > 0
  r.alarm = 2^53 - 1 -- never
  for _, e in pairs(r.e) do
    if e and e.ends <= now then leave(e) elseif e then r.alarm = math.min(r.alarm, e.ends) end
  end
  if in_use then forget_soon_if_empty() end
end

-- -- 2. let in ---------------------------------------------------------------------------------------------------------

-- A token later than any so far, and not before `least`.
local function mint(least)
  r.fence = math.max(r.fence + 1, least)
  return r.fence
end

-- Puts a claim among the holders, under a token of its own, not before `least`, or of its owner's where it asks for nothing
-- new.
local function enter(e, least)
  local permits, token = standing(e.owner)
  e.fence = permits < e.permits and mint(least) or token
  expect(e.ends)
  put(e)
end

-- Where nobody left, the head fits no better than it did.
local function let_in(grants)
  while r.room and r.waiting > 0 do
    local e = get('e', get('q', r.head))
    if r.weight - standing(e.owner) + e.permits > r.limit then break end
    leave(e)
    e.since = now
    enter(e, now)
    grants[#grants + 1] = e
  end
  r.room = false
end

-- -- 3. answer ---------------------------------------------------------------------------------------------------------

local function held(e) return struct.pack(HELD, 'H', e.fence, e.since, e.ends, r.waiting) end
local function gone(was) return 'G' .. was end
local function refused(why) return struct.pack('<c1c1d', 'R', why, r.limit) end

local function busy(ticket)
  local ahead = r.waiting > 0 and math.max(0, ticket - r.head) or 0
  return struct.pack('<c1dd', 'B', ahead, math.max(0, r.alarm - now))
end

local function extend(e, ttl)
  e.ends = math.max(e.ends, now + ttl)
  expect(e.ends)
  set('e', e.id, e)
  return held(e)
end

local function wait(e, old, is_in, patience, memory)
  local head = is_in and r.waiting > 0 and get('e', get('q', r.head))
  if head and head.owner ~= e.owner and standing(head.owner) > 0 then
    if old then leave(old) end
    return refused('d') -- deadlock
  end
  if patience == 0 then
    if old then leave(old) end
    return busy(old and old.ticket or r.ticket + 1)
  end
  r.memory = memory
  expect(now + patience)
  if old and (not is_in or head.owner == e.owner) then
    -- The rest begins with the inbox and its length.
    local new, known = struct.unpack('<I2', e.rest), struct.unpack('<I2', old.rest)
    old.rest = string.sub(e.rest, 1, 2 + new) .. string.sub(old.rest, 3 + known)
    old.ends = math.max(old.ends, now + patience)
    set('e', old.id, old)
    return busy(old.ticket)
  end
  -- An owner that is in stands at the front, everyone else at the back.
  if old then leave(old) end
  e.since, e.ends = old and old.since or now, math.max(old and old.ends or 0, now + patience)
  e.ticket = is_in and r.waiting > 0 and r.head - 1 or r.ticket + 1
  r.ticket = math.max(r.ticket, e.ticket)
  put(e)
  return busy(e.ticket)
end

local function acquire(who, ttl, patience, memory, most, limit, proposed)
  local id, permits, owner, rest = struct.unpack('<c16dI2c0I4c0', who)
  local e = { since = now, ends = now + ttl, fence = 0, ticket = r.ticket, id = id, permits = permits, owner = owner,
    rest = rest }
  local old = get('e', id)
  if old and old.permits == 0 then return refused('b') end -- buried
  if old and old.fence > 0 then
    r.memory = memory
    if proposed > r.fence then old.fence, r.fence = proposed, proposed end
    return extend(old, ttl)
  end
  local is_empty = r.holders == 0 and r.waiting == 0
  if not is_empty and r.limit ~= limit then return refused('m') end -- mismatch
  local mine, _, ids = standing(owner)
  if not old and owner ~= '' and #ids >= most then return refused('f') end -- full

  local is_in = mine > 0
  if is_empty then r.limit = limit end
  if (is_in or r.waiting == 0) and r.weight - mine + permits <= limit then
    r.memory = memory
    if old then leave(old) end
    enter(e, proposed > 0 and proposed or now)
    return held(e)
  end
  return wait(e, old, is_in, patience, memory)
end

-- Refuses the id for that long, or for as long as it is refused already.
local function bury_id(id, bury)
  if bury == 0 then return end
  local grave, ends = get('e', id), now + bury
  if grave then leave(grave) end
  put({ since = 0, ends = math.max(ends, grave and grave.ends or 0), fence = 0, ticket = 0, id = id, permits = 0,
    owner = '', rest = '\0\0' })
  r.alarm, r.expires = math.min(r.alarm, ends), math.max(r.expires, ends)
end

-- Takes over the token under which a holder was followed by another one without our knowledge.
local function catch_up(e, fence)
  -- A second's worth of hand-overs may be ahead of a clock that was set back.
  if e and e.fence > 0 and fence > r.fence and fence <= math.max(now, r.fence + 1000000) then
    e.fence, r.fence = fence, fence
    set('e', e.id, e)
  end
end

local function renew(id, ttl, fence)
  local e = get('e', id)
  catch_up(e, fence)
  if e and e.fence > 0 then return extend(e, ttl) end
  return gone(e and e.permits > 0 and 'w' or 'u')
end

local function release(id, bury, fence)
  local e, was = get('e', id), 'u' -- unknown
  catch_up(e, fence)
  if e and e.permits > 0 then
    was = e.fence > 0 and 'h' or 'w' -- holding, waiting
    leave(e)
  end
  bury_id(id, bury)
  if was ~= 'u' then forget_soon_if_empty() end
  return gone(was)
end

local function hand_over(who, ttl, proposed, bury, from)
  local id, _, owner, rest = struct.unpack('<c16dI2c0I4c0', who)
  local heir, old = get('e', id), get('e', from)
  if heir and heir.permits == 0 then return refused('b') end -- buried
  if heir and heir.fence > 0 then
    if proposed > r.fence then heir.fence, r.fence = proposed, proposed end
    return extend(heir, ttl)
  end
  if not old or old.fence == 0 then return gone('u') end
  local _, _, ids = standing(old.owner)
  -- Alone, it leaves as much room as the heir needs, and nobody is overtaken.
  if ids and #ids > 1 then return busy(r.ticket + 1) end
  leave(old)
  if heir then leave(heir) end
  bury_id(from, bury)
  local e = { since = now, ends = now + ttl, fence = mint(proposed > 0 and proposed or now), ticket = old.ticket, id = id,
    permits = old.permits, owner = owner, rest = rest }
  expect(e.ends)
  put(e)
  return held(e)
end

-- -- the record under its key --------------------------------------------------------------------------------------------

local function wrap(kind, value)
  if kind == 'q' then return value end
  if kind == 'o' then return table.concat(value) end
  return struct.pack(ENTRY, value.ends, value.since, value.fence, value.ticket, value.id, value.permits, #value.owner,
    value.owner, #value.rest, value.rest)
end

local function load(key, text, own, id)
  r = { key = key, crowd = own ~= nil, partial = own ~= nil, changed = {}, dirty = false, room = false,
    e = {}, q = {}, o = {}, expires = 0, alarm = 0, memory = 0, fence = 0, ticket = 0, limit = 0,
    holders = 0, waiting = 0, graves = 0, weight = 0, head = 0, tomb = 0 }
  local at, e, _ = #BLANK + 1, nil, nil
  _, _, r.memory, r.fence, r.ticket, r.limit, r.alarm, r.expires = struct.unpack(HEAD, text)
  if r.crowd then
    r.holders, r.waiting, r.graves, r.weight, r.head, r.tomb = struct.unpack(SUMS, text, at)
    r.e[id] = own and parse(own)
  end
  while not r.crowd and at <= #text do
    e, at = parse(text, at)
    put(e)
  end
  r.dirty = false
end

-- Writes what changed of a crowd, or all of it where it was small so far; `head` is its header.
local function save_crowd(head)
  if not r.crowd then
    redis.call('DEL', r.key)
    for kind in string.gmatch('eqo', '.') do
      for name, value in pairs(r[kind]) do r.changed[kind .. name] = value or nil end
    end
  end
  local set, del = { 'h', head }, {}
  for field, value in pairs(r.changed) do
    if value then
      set[#set + 1], set[#set + 2] = field, wrap(string.sub(field, 1, 1), value)
    else
      del[#del + 1] = field
    end
  end
  -- As many at a time as Lua can pass on.
  for at = 1, #set, 1000 do redis.call('HSET', r.key, spread(set, at, math.min(at + 999, #set))) end
  for at = 1, #del, 1000 do redis.call('HDEL', r.key, spread(del, at, math.min(at + 999, #del))) end
  redis.call('PEXPIREAT', r.key, till(r.expires, r.memory))
end

local function save_small(head)
  if r.expires <= now then return redis.call('DEL', r.key) end
  read_all()
  local parts = { head }
  for _, e in pairs(r.e) do
    if e then parts[#parts + 1] = wrap('e', e) end
  end
  redis.call('SET', r.key, table.concat(parts), 'PXAT', till(r.expires, #parts > 1 and r.memory))
end

-- Whether the key is in a slot that a cluster is moving elsewhere. There a missing key cannot be looked at, and so no key
-- that was deleted can be made again: a small record must not become a crowd.
local function is_leaving() return redis.pcall('TYPE', r.key .. ':').err end

-- More than 4 entries become a crowd, and 2 are small again: from there on the one costs less than the other. Where it
-- cannot be written now, it says so, and nothing is.
local function save(text)
  local count = r.holders + r.waiting + r.graves
  local many = count > (r.crowd and 2 or 4)
  if many and not r.crowd and is_leaving() then
    if count > 254 then return redis.error_reply('TRYAGAIN the slot of a lock with a crowd is being moved') end
    many = false
  end
  local head = struct.pack(HEAD, MAGIC, many and 255 or count, r.memory, r.fence, r.ticket, r.limit, r.alarm, r.expires)
  if many then head = head .. struct.pack(SUMS, r.holders, r.waiting, r.graves, r.weight, r.head, r.tomb) end
  if not r.dirty and head == string.sub(text, 1, #head) then return end
  if many then save_crowd(head) else save_small(head) end
end

-- Carries out one operation, and says what its answer is.
local function carry_out(it)
  local key, what, who, text, own = KEYS[it.i], ARGV[2 * it.i - 1], ARGV[2 * it.i], it.text, it.own
  local id, grants = sub(who, 1, 16), {}
  if it.twice then text, own = call('MGET', key)[1], nil end
  if not text then text, own = look(key, id) end
  if not text or #text < #BLANK or sub(text, 1, 7) ~= MAGIC then
    return redis.error_reply('TENUREFOREIGN what lies under the key is no lock record of a version known here')
  end
  if unpack('<d', text, 49) <= now then text, own = BLANK, nil end
  load(key, text, own, id)
  sweep()
  let_in(grants)
  local early, op, span, fence = #grants, unpack('<Bdd', what)
  local answer, from
  if op == ACQUIRE then
    answer = acquire(who, span, unpack('<ddddd', what, 10))
  elseif op == RENEW then
    answer = renew(id, span, fence)
  elseif op == RELEASE then
    answer = release(id, span, fence)
  else -- a hand-over
    from = sub(what, 26, 41)
    answer = hand_over(who, span, fence, unpack('<d', what, 18), from)
  end
  let_in(grants)
  local unsaved = save(text)
  if unsaved then return unsaved end
  -- A push is a courtesy, and must not fail what has been written. Who asks needs no telling, nor does who has just left.
  for n, e in ipairs(grants) do
    local inbox = unpack('<I2c0', e.rest)
    if inbox ~= '' and (n > early or e.id ~= id and e.id ~= from) then redis.pcall('PUBLISH', inbox, pack('<c16d', e.id, e.fence)) end
  end
  return answer
end

if not seen then
  local answer = carry_out(later[1])
  return type(answer) == 'table' and answer or pack('<dc0', now, answer)
end
-- What fails at one record, which somebody has damaged, say, concerns nobody else who shares the call.
for _, it in ipairs(later) do
  local is_done, answer = pcall(carry_out, it)
  if not is_done and type(answer) ~= 'table' then
    answer = redis.error_reply('ERR the script failed at this record: ' .. tostring(answer))
  end
  answers[it.i + 1] = answer
end
return answers
