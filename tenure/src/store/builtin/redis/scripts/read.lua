-- Reads the input of the rule: the operation, the time, and the record without what has expired.
--
-- Takes   arguments.lua   key, has_ranges, NO_FENCE, arg_*
--         alone.lua       value, PREFIX_SIZE
--         record.lua      HOLDERS, RECORD_TAG, new_record, put, unpack_record
--         crowd.lua       is_crowd, new_index
--         legacy.lua      RETRY_UNNOTIFIED, read_legacy
--         clock.lua       parse_fence
-- Gives   op, now, left_ms, record, is_plain_record, ALL_PERMITS; `value` becomes whole, unless it is a crowd
--
-- The lock's key has one of these values:
--
--   t:<id> <ttl> <inbox> <meta>     one exclusive holder, and nobody waits. The client stored this itself, with SET NX:
--                                   see `take_free.rs`. It has its fence from the clock, and names it in its first
--                                   renewal. Until then, its entry has the fence 0
--   t:<id> <fence> <inbox> <meta>   the same, with a known fence
--   t=<the record in MessagePack>   any other state, as a plain record or as a crowd
--   tenure2…, or such a hash        a record of the first release
--   any other text                  a lock of another library, which uses SET NX
--
-- Without holders and waiters there is no key, unless the record has tombstones or has to remember its last fence.

local ALL_PERMITS = 2 ^ 32 - 1
local NO_KEY = -2

local op
if arg_name == 'acquire' then
  op = {
    name = arg_name, id = arg_id, fence = 0, ttl = arg_ttl * 1000,
    inbox = arg_inbox, meta = arg_meta, queue_ttl = arg_queue_ttl * 1000,
    permits = arg_permits + 0, limit = arg_limit + 0,
    owner = arg_owner, owner_limit = arg_owner_limit + 0,
    retention = arg_retention * 1000,
  }
elseif arg_name == 'renew' then
  op = { name = arg_name, id = arg_id, fence = 0, ttl = arg_ttl * 1000 }
else
  op = { name = arg_name, id = arg_id, fence = 0, tombstone = arg_ttl * 1000 }
end
if arg_fence ~= NO_FENCE then op.fence = parse_fence(arg_fence) end

local left_ms = redis.call('PTTL', key)
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]

local record, is_plain_record
if left_ms == NO_KEY then
  record = new_record()
elseif type(value) ~= 'string' then
  record = read_legacy(key, value, now)
  -- The value is the server's error.
  if not record then return value end
elseif has_ranges and is_crowd(value) then
  record = new_index(key).open(value)
  record.index.remove_expired(now)
else
  if has_ranges and #value == PREFIX_SIZE then value = redis.call('GET', key) end
  is_plain_record = string.sub(value, 1, #RECORD_TAG) == RECORD_TAG
  if is_plain_record then
    record = unpack_record(value, now)
  else
    record = read_legacy(key, value, now)
  end
end
if left_ms < 0 then left_ms = 0 end

if not record then
  local id, ttl_or_fence, inbox, meta_at = string.match(value, '^(t:%x+) (%d+%-?%d*) (%S*) ()')
  -- Another library has the lock.
  if not id then
    if op.name == 'acquire' then return { 'busy', 0, RETRY_UNNOTIFIED, now } end
    return { 'none', now }
  end

  -- A key lives until the end of its last millisecond.
  local ends = now - now % 1000 + left_ms * 1000 + 1000
  local first_ttl_ms = tonumber(ttl_or_fence)
  local fence, since
  if first_ttl_ms then
    fence = 0
    since = ends - first_ttl_ms * 1000 - 1000
  else
    fence = parse_fence(ttl_or_fence)
    since = fence
  end

  record = new_record()
  record.fence = fence
  record.limit = ALL_PERMITS
  put(record, HOLDERS, 1, { id = id, owner = '', permits = ALL_PERMITS, since = since, ends = ends, fence = fence,
    inbox = inbox, meta = string.sub(value, meta_at) })
  record.was_in_use = true
  record.is_changed = false
end

