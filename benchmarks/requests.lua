-- Put or read one of 1,000 keys through the JSON gateway:  wrk … -s requests.lua URL -- put|range
-- Keys have 9 bytes and values 15. Any twelve letters and digits are valid base64.
local bodies = { put = '{"key":"key%09d","value":"fifteenbytesinbase64"}', range = '{"key":"key%09d"}' }
local requests = {}

function init(args)
  local headers = { ["Content-Type"] = "application/json" }
  for key = 1, 1000 do
    requests[key] = wrk.format("POST", "/v3/kv/" .. args[1], headers, bodies[args[1]]:format(key))
  end
end

function request()
  return requests[math.random(#requests)]
end

function done(summary)
  local errors = summary.errors
  print(string.format("RESULT %d %d %d", summary.requests, summary.duration,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout))
end
