-- Spreads requests evenly over BENCH_HOSTS hosts. wrk.rs sets the environment variables.

-- The URL's host is only the TLS server name. Connections go to the loopback address, without a DNS query.
function wrk.resolve(_, port)
  wrk.addrs = wrk.lookup("127.0.0.1", port)
end

local requests, last = {}, 0

function init()
  local authorization = os.getenv("BENCH_AUTHORIZATION"):match(".+")
  for number = 1, tonumber(os.getenv("BENCH_HOSTS")) do
    local host = "r" .. (tonumber(os.getenv("BENCH_FIRST_HOST")) + number - 1) .. "." .. os.getenv("BENCH_DOMAIN")
    requests[number] = wrk.format("GET", "/", { Host = host, Authorization = authorization })
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end

if os.getenv("BENCH_MODE") == "inspect" then
  function response(status, _, body)
    if status ~= 200 or not body:find("version=", 1, true) then
      io.stderr:write("unexpected response with status " .. status .. ": " .. body .. "\n")
      os.exit(1)
    end
  end
end
