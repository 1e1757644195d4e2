-- Shortcuts for a lock with at most one holder, and without waiters or tombstones. Each stores and answers the same as
-- `lock.lua` and `write.lua`, or returns nothing and leaves the operation to them. Before that, it may only have
-- extended the caller's own key and advanced the clocks. It may accept a damaged record that the rule refuses.
--
-- Takes   arguments.lua   key, has_clock, NO_FENCE, arg_*
--         alone.lua       value, PREFIX_SIZE
--         clock.lua       parse_fence, fence_from_clocks, clocks_reached
-- Gives   nothing
--
-- Each function stands in the branch that calls it, so that other operations do not pay for its creation.

local ALL_PERMITS_TEXT = '4294967295'

local shortcut
if not has_clock or type(value) == 'table' then
  -- The rule handles a moving slot, and a key of another type.
elseif value and string.find(value, '^t:') then
  if arg_name == 'renew' then
    -- The first renewal of a lock that the client took without this script. It stores the fence in place of the ttl.
    function shortcut()
      local id, inbox_and_meta_at = string.match(value, '^(%S+) %d+() %S* ')
      if id ~= arg_id or arg_fence == NO_FENCE or #value >= PREFIX_SIZE then return end

      local ttl_ms, left_ms = arg_ttl + 0, redis.call('PTTL', key)
      if left_ms <= 0 or left_ms > ttl_ms then return end

      -- A first write that needs no memory: then a full server accepts the later ones.
      redis.call('PEXPIRE', key, arg_ttl)
      -- The clocks have to learn of a fence that is ahead of them.
      local fence = parse_fence(arg_fence)
      if fence > clocks_reached and fence > fence_from_clocks() then return end

      redis.call('SET', key, id .. ' ' .. arg_fence .. string.sub(value, inbox_and_meta_at), 'PX', arg_ttl)
      return ttl_ms
    end
  elseif arg_queue_ttl == '0' and arg_limit == ALL_PERMITS_TEXT and arg_owner_limit ~= '0' then
    -- A request that does not wait finds another holder, who has all permits and no owner.
    function shortcut()
      local id, inbox = string.match(value, '^(t:%x+) %d+%-?%d* (%S*) ')
      if not id or id == arg_id then return end

      local left_ms = math.max(0, redis.call('PTTL', key))
      local time = redis.call('TIME')
      local now = time[1] * 1000000 + time[2]
      if inbox ~= '' then redis.pcall('PUBLISH', inbox, 'wanted ' .. string.sub(id, #'t:' + 1)) end
      -- A key lives until the end of its last millisecond.
      return { 'busy', 0, (left_ms + 1) * 1000 - now % 1000, now }
    end
  end
-- In MessagePack, \144 is an empty list. Metadata may look like that, so this search only saves unpacking in vain.
elseif not value or value == '' or (#value < PREFIX_SIZE and string.find(value, '\165queue\144', 1, true)) then
  -- The first holder of a record comes, or its only holder renews or leaves. That is the usual life of a lock in a
  -- quorum, with an owner, or with one reader.
  function shortcut()
    local NO_KEY = -2
    local MAX_FENCE_RETENTION = 30 * 24 * 3600 * 1000000

    local gets_short_form = arg_retention == '0' and arg_owner == '' and arg_permits == ALL_PERMITS_TEXT
    local leaves_tombstone = arg_name == 'release' and arg_ttl ~= '0'
    if gets_short_form or leaves_tombstone or arg_owner_limit == '0' then return end

    local record
    if value and string.find(value, '^t=\134') then
      local _, _, fields = cmsgpack.unpack(value)
      record = fields
    elseif arg_name == 'acquire' and redis.call('PTTL', key) == NO_KEY then
      -- An empty value alone does not show that, because it may be another library's lock.
      record = { fence = 0, limit = 0, retention = 0, holders = {}, queue = {}, tombstones = {} }
    else
      return
    end
    local is_whole = record.limit and record.retention and record.holders and record.queue and record.tombstones
    if not is_whole or record.holders[2] or record.queue[1] or record.tombstones[1] then return end

    local holder = record.holders[1]
    local fence = 0
    if arg_fence ~= NO_FENCE then fence = parse_fence(arg_fence) end
    local is_first_holder = arg_name == 'acquire' and not holder
    local is_only_holder = arg_name ~= 'acquire' and holder and holder.id == arg_id and fence <= holder.fence
    if not is_first_holder and not is_only_holder then return end

    local time = redis.call('TIME')
    local now = time[1] * 1000000 + time[2]
    if holder and holder.ends <= now then return end

    if is_first_holder then
      record.limit, record.retention = arg_limit + 0, arg_retention * 1000
      -- As `add_holder`.
      if fence == 0 and record.retention > 0 then fence = now end
      if fence == 0 then fence = fence_from_clocks() end
      record.fence = math.max(record.fence + 1, fence)
      holder = { id = arg_id, owner = arg_owner, permits = arg_permits + 0, since = now, ends = now + arg_ttl * 1000,
        fence = record.fence, inbox = arg_inbox, meta = arg_meta }
    elseif arg_name == 'renew' then
      holder.ends = math.max(holder.ends, now + arg_ttl * 1000)
    else
      holder = nil
    end
    record.holders[1] = holder

    -- As `time_to_keep`.
    local keep_until = now
    if holder then keep_until = holder.ends end
    if record.retention > 0 then
      local for_fence = math.min(record.fence + 1, keep_until + MAX_FENCE_RETENTION)
      keep_until = math.max(keep_until, for_fence) + record.retention
    end

    if keep_until > now then
      local keep_ms = string.format('%d', math.max(1, math.ceil(keep_until / 1000) - math.floor(now / 1000) - 1))
      -- A full server refuses this. The rule can still renew and release there.
      if redis.pcall('SET', key, 't=' .. cmsgpack.pack(record), 'PX', keep_ms).err then return end
    else
      redis.call('DEL', key)
    end

    if holder then return { 'held', holder.fence, holder.ends, 0, now } end
    return { 'holder', now }
  end
end

local short_reply = shortcut and shortcut()
if short_reply then return short_reply end

