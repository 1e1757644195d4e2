#!lua flags=allow-oom
-- Returns the outcome of a transaction. If it has none yet, the transaction is rolled back: the outcome 'A' refuses a commit
-- that arrives later. After the latest time for a commit the answer is 'F', as the outcome may have expired.
--
--   KEYS   the outcome
--   ARGV   the latest time for a commit, in microseconds; whether to write the outcome again, for WAIT

local done = redis.call('MGET', KEYS[1])[1]
if done then
  if ARGV[2] == '1' then redis.call('SET', KEYS[1], done, 'KEEPTTL') end
  return done
end
local time, limit = redis.call('TIME'), tonumber(ARGV[1])
local left = limit - (time[1] * 1000000 + time[2])
if left < 0 then return 'F' end
-- A minute longer than a commit may arrive. Commits have at most 30 days, so a longer time was made up.
redis.call('SET', KEYS[1], 'A', 'PX', string.format('%d', math.min(left / 1000 + 60000, 2678400000)))
return 'A'
