-- After a reload, the old worker keeps its sessions but runs no health checks. It reads the current worker's results
-- instead, and closes its sessions on servers that are down. Otherwise a client whose primary lost power would wait
-- until TCP gives up, about 15 minutes. It also closes them once another node claims to be the primary, which is one
-- health check before the current worker can send writes there.

local INTERVAL = 100 -- milliseconds
local CHECKED = 3 -- the lowest srv_check_status that is a result (check-t.h)

-- Return the current worker's status of each server, by backend and address. While the TLS mode changes, an address
-- belongs to two servers and no session may be closed: it has no status then. Also return the addresses that claim to
-- be the primary.
local function statuses()
    local socket = core.tcp()
    socket:settimeout(2)
    local asked = socket:connect("unix@/run/haproxy/admin.sock") and socket:send("show servers state\n")
    local text = asked and socket:receive("*a") or ""
    socket:close()
    local found, claimants = {}, {}
    -- be_id, be_name, srv_id, srv_name, srv_addr, srv_op_state, srv_admin_state, two weights, a time, srv_check_status,
    -- srv_check_result, srv_check_health (management guide)
    local row = "\n%d+ (%S+) %d+ %S+ (%S+) (%d+) (%d+) %S+ %S+ %S+ (%d+) %d+ (%d+)"
    for backend, address, state, admin, check, health in string.gmatch(text, row) do
        local key = backend .. " " .. address
        found[key] = found[key] == nil and state == "0" and admin == "0" and "down"
        if backend == "primary" and admin == "0" and tonumber(check) >= CHECKED and health ~= "0" then
            table.insert(claimants, address)
        end
    end
    return found, claimants
end

core.register_task(function()
    while core.get_info()["Stopping"] == 0 do
        core.msleep(INTERVAL)
    end
    while true do
        core.msleep(INTERVAL)
        local current, claimants = statuses()
        for _, backend in ipairs({ "primary", "replicas" }) do
            for _, server in pairs(core.backends[backend].servers) do
                local address = string.match(server:get_addr(), "^(.*):%d+$")
                local close = current[backend .. " " .. address] == "down"
                for _, claimant in ipairs(claimants) do
                    close = close or backend == "primary" and claimant ~= address
                end
                if close then
                    server:shut_sess()
                end
            end
        end
    end
end)
