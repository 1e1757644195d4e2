-- Stores a note, unless the key has one with the same version or a higher one. Returns the value of the key.
--
--   KEYS   the note
--   ARGV   'n:', the version in 32 hex digits, a space and the value; whether to write the old note again, for WAIT

local old, new = redis.call('GET', KEYS[1]), ARGV[1]
if old and not string.find(old, '^n:' .. string.rep('[0-9a-f]', 32) .. ' ') then return old end

-- Digit by digit: a Lua number has only 53 bits, and the order of strings depends on the server's locale.
local function is_higher()
  for at = 3, 34 do
    local ours, theirs = string.byte(new, at), string.byte(old, at)
    if ours ~= theirs then return ours > theirs end
  end
end

local note = old and not is_higher() and old or new
if note ~= old or ARGV[2] == '1' then redis.call('SET', KEYS[1], note) end
return note
