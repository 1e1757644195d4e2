-- Writes or deletes an entry if it has the version that the caller expects; '' means that there is none. KEYS[1] is
-- the entry, KEYS[2] the set of the ids without an expiry. An id too many in this set does no harm.

local key, open = KEYS[1], KEYS[2]
local id, expected, value, keep = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

-- If the key has another type, this fails before anything is written.
redis.call('SISMEMBER', open, id)
local version = redis.call('HGET', key, 'v') or ''
if version ~= expected then return 0 end

if not value then
  redis.call('DEL', key)
  return redis.call('SREM', open, id) + 1
end

local next = string.format('%d', (tonumber(version) or 0) + 1)
if keep == '' then redis.call('SADD', open, id) end
redis.call('HSET', key, 'v', next, 'd', value)
if keep == '' then
  redis.call('PERSIST', key)
else
  redis.call('PEXPIRE', key, keep)
  redis.call('SREM', open, id)
end
return tonumber(next)
