
-- A batch of renewals and releases.
--
-- Takes   batch.lua   apply_in_batch, may_be_elsewhere, ID_SIZE, keys, args, try_call, find, sub
--
--   KEYS   the locks, and the clocks that they share
--   ARGV   joined  count  a head for each lock  a ttl for each renewal
--
-- The head is the beginning of the lock's value if its holder is alone: 'id ' for a release, and 'id fence ' for a
-- renewal.

-- The offsets of the last bytes of 'id ' and 'id 1700000000000-999 '. Redis is slow to format a number.
local RELEASE_HEAD_LAST, RENEWAL_HEAD_LAST = '34', '52'

-- Redis 7.0 added both this function and the option GT.
local has_gt = redis.acl_check_cmd

local count = tonumber(args[2])
local next_ttl_at = 2 + count + 1
local replies = {}
for n = 1, count do
  local key, head = keys[n], args[2 + n]
  local is_release = #head == ID_SIZE + #' '
  local ttl_ms
  if not is_release then
    ttl_ms = args[next_ttl_at]
    next_ttl_at = next_ttl_at + 1
  end

  -- The shortcuts of `alone.lua`.
  local reply
  if is_release then
    local is_alone = try_call('GETRANGE', key, '0', RELEASE_HEAD_LAST) == head
    if is_alone and try_call('DEL', key) == 1 then reply = 1 end
  elseif has_gt then
    local prefix = try_call('GETRANGE', key, '0', RENEWAL_HEAD_LAST)
    local is_alone = type(prefix) == 'string' and find(prefix, head, 1, true) == 1
    if is_alone and try_call('PEXPIRE', key, ttl_ms, 'GT') == 1 then reply = ttl_ms + 0 end
  end

  if reply then
    replies[n] = reply
  elseif may_be_elsewhere(n) then
    replies[n] = false
  else
    local id = sub(head, 1, ID_SIZE)
    local op
    if is_release then
      op = { 'release', id, '0-0', '0' }
    else
      local fence = sub(head, ID_SIZE + #' ' + 1, #head - #' ')
      op = { 'renew', id, fence, ttl_ms }
    end
    local result, refusal = apply_in_batch({ key, keys[count + 1], keys[count + 2] }, op)
    if refusal then return refusal end
    replies[n] = result
  end
end
return replies
