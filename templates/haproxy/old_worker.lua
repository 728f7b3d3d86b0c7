-- After a reload, the old worker keeps its sessions but runs no health checks. It reads the current worker's results
-- instead, and closes its sessions on servers that are down. Otherwise a client whose primary lost power would wait
-- until TCP gives up, about 15 minutes.

local INTERVAL = 500 -- milliseconds

-- Return the current worker's status of each server, by backend and address. While the TLS mode changes, an address
-- belongs to two servers and no session may be closed: it has no status then.
local function statuses()
    local socket = core.tcp()
    socket:settimeout(2)
    local asked = socket:connect("unix@/run/haproxy/admin.sock") and socket:send("show servers state\n")
    local text = asked and socket:receive("*a") or ""
    socket:close()
    local found = {}
    -- be_id, be_name, srv_id, srv_name, srv_addr, srv_op_state, srv_admin_state (management guide)
    for backend, address, state, admin in string.gmatch(text, "\n%d+ (%S+) %d+ %S+ (%S+) (%d+) (%d+)") do
        local key = backend .. " " .. address
        found[key] = found[key] == nil and state == "0" and admin == "0" and "down"
    end
    return found
end

core.register_task(function()
    while core.get_info()["Stopping"] == 0 do
        core.msleep(INTERVAL)
    end
    while true do
        core.msleep(INTERVAL)
        local current = statuses()
        for _, backend in ipairs({ "primary", "replicas" }) do
            for _, server in pairs(core.backends[backend].servers) do
                if current[backend .. " " .. string.match(server:get_addr(), "^(.*):%d+$")] == "down" then
                    server:shut_sess()
                end
            end
        end
    end
end)
