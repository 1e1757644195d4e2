
-- The last part of the script for locks. The parts before it are the function `apply`, which carries out one operation. This
-- part carries out several renewals and releases in their order. `connection/join.rs` makes such calls.
--
--   KEYS   the locks, and the clocks that they share
--   ARGV   joined  count  a head for each lock  a ttl for each renewal
--
-- The head is the beginning of the lock's value if its holder is alone: 'id ' for a release, and 'id fence ' for a renewal. Each
-- lock gets the answer of `apply`, or an error as a string, because some clients take an error in an array for that of the call.

if ARGV[1] ~= 'joined' then return apply(KEYS, ARGV) end

local keys, args, try, find = KEYS, ARGV, redis.pcall, string.find
local count, answers = tonumber(args[2]), {}
-- Redis 7.0 added both this function and the option GT.
local has_gt, last_ttl = redis.acl_check_cmd, count + 2

for n = 1, count do
  local lock, head, ttl = keys[n], args[n + 2], nil
  if #head == 35 then
    if try('GETRANGE', lock, '0', '34') == head and try('DEL', lock) == 1 then answers[n] = 1 end
  else
    last_ttl = last_ttl + 1
    ttl = args[last_ttl]
    local text = has_gt and try('GETRANGE', lock, '0', '52')
    if type(text) == 'string' and find(text, head, 1, true) == 1 and try('PEXPIRE', lock, ttl, 'GT') == 1 then answers[n] = ttl + 0 end
  end
  if not answers[n] and n > 1 and try('PTTL', lock) == -2 then
    -- A proxy may have sent the call to the shard of its first key. The client sends this operation again, alone.
    answers[n] = false
  elseif not answers[n] then
    local op = { ttl and 'renew' or 'release', string.sub(head, 1, 34), ttl and string.sub(head, 36, -2) or '0-0', ttl or '0' }
    local is_done, answer = pcall(apply, { lock, keys[count + 1], keys[count + 2] }, op)
    local failure = type(answer) == 'table' and answer.err or not is_done and tostring(answer)
    if failure then
      -- Before 7.0, Redis puts the line of the script before the code of an error.
      failure = string.gsub(failure, '^.*user_script: ?%d+: %-?', '')
      -- A replica has changed none of the locks, and the client has to leave it.
      if find(failure, '^READONLY ') then return { err = failure } end
      answer = (find(failure, '^%u%u+ ') and '' or 'ERR ') .. failure .. ' (in the script)'
    end
    answers[n] = answer
  end
end
return answers
