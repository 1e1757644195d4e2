-- The arguments of one operation. This is the first fragment of the script for locks: `mod.rs` lists them all.
--
--   KEYS   the lock, and the clocks for fences
--   ARGV   acquire  id  fence  ttl  inbox  meta  queue_ttl  permits  limit  owner  owner_limit  retention
--          renew    id  fence  ttl
--          release  id  fence  ttl of the tombstone
--          and at last 'whole', if this user may not call GETRANGE and SETRANGE
--
-- Times are in milliseconds here. Elsewhere they are in microseconds, unless their name ends in `_ms`. A fence has the
-- form of the clock, 'milliseconds-number'. An empty owner or inbox means none.
--
-- The arguments stay texts until `read.lua` makes the table `op` of them, so that `alone.lua` does not pay for that.

local NO_FENCE = '0-0'

local key = KEYS[1]
-- While a cluster moves the slot, operations come without a clock. Then nobody new is granted the lock.
local has_clock = KEYS[2] ~= nil

local arg_name, arg_id, arg_fence, arg_ttl = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local arg_inbox, arg_meta, arg_queue_ttl, arg_permits, arg_limit, arg_owner, arg_owner_limit, arg_retention
if arg_name == 'acquire' then
  arg_inbox, arg_meta, arg_queue_ttl = ARGV[5], ARGV[6], ARGV[7]
  arg_permits, arg_limit = ARGV[8], ARGV[9]
  arg_owner, arg_owner_limit = ARGV[10], ARGV[11]
  arg_retention = ARGV[12]
end
local has_ranges = ARGV[#ARGV] ~= 'whole'

