-- Stores the record in one of the forms that `read.lua` lists, sends the notifications, and replies.
--
-- Takes   arguments.lua   key, has_ranges
--         record.lua      HOLDERS, QUEUE, TOMBSTONES, first, pack_record
--         crowd.lua       CROWD, new_index
--         read.lua        op, now, left_ms, value, record, is_plain_record, ALL_PERMITS
--         lock.lua        reply, granted, wanted, only_change, time_to_keep

if record.is_changed then
  local is_saved_in_place = false
  if record.index then
    is_saved_in_place = record.index.save()
    if not is_saved_in_place then record.index.load_whole() end
  elseif only_change and is_plain_record and has_ranges then
    local ENDS = '\164ends\207'
    local old_bytes = struct.pack('>c0I8', ENDS, only_change.old_ends)
    local at = string.find(value, old_bytes, 1, true)
    -- Another entry may have the same expiry, and metadata may look like one.
    if at and not string.find(value, old_bytes, at + 1, true) then
      redis.call('SETRANGE', key, string.format('%d', at - 1 + #ENDS), struct.pack('>I8', only_change.new_ends))
      is_saved_in_place = true
    end
  end

  local keep = time_to_keep(record, now, left_ms * 1000)
  -- A key lives until the end of its last millisecond.
  local keep_ms = string.format('%d', math.max(1, math.ceil((now + keep) / 1000) - math.floor(now / 1000) - 1))

  if is_saved_in_place then
    redis.call('PEXPIRE', key, keep_ms)
  elseif keep <= 0 then
    redis.call('DEL', key)
  else
    local count = record[HOLDERS].count + record[QUEUE].count + record[TOMBSTONES].count
    local holder = first(record, HOLDERS)
    local has_short_form = count == 1 and holder and holder.permits == ALL_PERMITS and holder.owner == ''
      and record.retention == 0 and not string.find(holder.inbox, ' ')

    local new_value
    if has_short_form then
      local head
      if holder.fence == 0 then
        head = string.format('%s %.0f ', holder.id, (holder.ends - holder.since) / 1000 - 1)
      else
        head = string.format('%s %.0f-%d ', holder.id, math.floor(holder.fence / 1000), holder.fence % 1000)
      end
      new_value = head .. holder.inbox .. ' ' .. holder.meta
    elseif count > CROWD and has_ranges then
      new_value = new_index(key, record).pack()
    else
      new_value = pack_record(record)
    end
    redis.call('SET', key, new_value, 'PX', keep_ms)
  end
end

-- Notifications are best effort. The caller gets none, because it learns of its own grant from the reply.
for n = 1, #granted do
  local holder = granted[n]
  if holder.id ~= op.id and holder.inbox ~= '' then
    local message = string.format('granted %s %.0f', string.sub(holder.id, #'t:' + 1), holder.fence)
    redis.pcall('PUBLISH', holder.inbox, message)
  end
end
if wanted and wanted.id ~= op.id and wanted.inbox ~= '' then
  redis.pcall('PUBLISH', wanted.inbox, 'wanted ' .. string.sub(wanted.id, #'t:' + 1))
end

return reply
