-- Stores a note, unless the key has one with the same version or a higher one. Returns the value of the key.
--
--   KEYS   the note
--   ARGV   'n:', the version in 32 hex digits, a space and the value; whether to write the old note again, for WAIT

local VERSION_DIGITS = 32

local key = KEYS[1]
local new = ARGV[1]
local writes_again = ARGV[2] == '1'

local old = redis.call('GET', key)
if old and not string.find(old, '^n:' .. string.rep('[0-9a-f]', VERSION_DIGITS) .. ' ') then return old end

-- Digit by digit: a Lua number has only 53 bits, and the order of strings depends on the server's locale.
local function is_higher()
  for at = #'n:' + 1, #'n:' + VERSION_DIGITS do
    local ours, theirs = string.byte(new, at), string.byte(old, at)
    if ours ~= theirs then return ours > theirs end
  end
end

if not old or is_higher() then
  redis.call('SET', key, new)
  return new
end

if writes_again then redis.call('SET', key, old) end
return old
