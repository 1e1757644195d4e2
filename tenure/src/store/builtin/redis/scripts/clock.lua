-- The clocks for fences, which are all KEYS after the lock. A clock is a stream with the latest grants. Its ids follow
-- the time, and also rise after the time was set back. So a free lock needs no key to remember its last fence.
--
-- Takes   clocks_reached, a fence that all clocks have reached. The operations of a batch share it
-- Gives   parse_fence, advance_clocks, fence_from_clocks

local function parse_fence(text)
  local ms, number = string.match(text, '^(%d+)%-(%d+)')
  return ms * 1000 + number
end

-- Advances the clock KEYS[only] to the fence, or else all clocks. The server refuses that for a clock that is further.
local function advance_clocks(fence, only)
  local id = string.format('%.0f-%d', math.floor(fence / 1000), fence % 1000)
  for n = only or 2, only or #KEYS do redis.pcall('XADD', KEYS[n], 'MAXLEN', '~', '100', id, '', '') end
end

-- A new fence, later than all that the clocks have given out.
local function fence_from_clocks()
  -- For `tenure doctor`, which looks for clients that disagree on the option `names`.
  local names = 'plain'
  local prefix = string.match(KEYS[2], '^(.*)clock')
  if string.find(KEYS[1], prefix .. '{', 1, true) == 1 then names = 'prefixed' end

  local latest
  for n = 2, #KEYS do
    local id = redis.call('XADD', KEYS[n], 'MAXLEN', '~', '100', '*', names, '')
    -- After the time was set back, one millisecond may have more than the thousand grants that fit into a fence.
    while #id > #'1700000000000-999' do
      local next_ms = string.sub(id, 1, #'1700000000000') + 1
      advance_clocks(next_ms * 1000, n)
      id = redis.call('XADD', KEYS[n], 'MAXLEN', '~', '100', '*', names, '')
    end

    local fence = parse_fence(id)
    if not latest then
      latest = fence
    elseif fence < latest then
      advance_clocks(latest, n)
    elseif fence > latest then
      advance_clocks(fence, n - 1)
      latest = fence
    end
  end
  clocks_reached = latest
  return latest
end

