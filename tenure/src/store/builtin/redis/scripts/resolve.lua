#!lua flags=allow-oom
-- Returns the outcome of a transaction. If it has none yet, the transaction is rolled back: the outcome 'A' refuses a
-- commit that arrives later. After the latest time for a commit the answer is 'F', as the outcome may have expired.
--
--   KEYS   the outcome
--   ARGV   the latest time for a commit, in microseconds; whether to write the outcome again, for WAIT

local outcome_key = KEYS[1]
local deadline = tonumber(ARGV[1])
local writes_again = ARGV[2] == '1'

local outcome = redis.call('MGET', outcome_key)[1]
if outcome then
  if writes_again then redis.call('SET', outcome_key, outcome, 'KEEPTTL') end
  return outcome
end

local time = redis.call('TIME')
local left = deadline - (time[1] * 1000000 + time[2])
if left < 0 then return 'F' end

-- A minute longer than a commit may arrive. Commits have at most 30 days, so a longer time was made up.
local MAX_KEEP_MS = 31 * 24 * 3600 * 1000
redis.call('SET', outcome_key, 'A', 'PX', string.format('%d', math.min(left / 1000 + 60000, MAX_KEEP_MS)))
return 'A'
