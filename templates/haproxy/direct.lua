-- Limits the clients that bypass PgBouncer, separately for the primary and for the replicas. After a reload, the old
-- workers report their connections to the current one.

local FOR_KBPG = 5 -- more connections from this host's own address, where kbpg's checks come from
local REPORT_INTERVAL, REPORT_LIFETIME = 500, 2 -- milliseconds, seconds

local file = io.open("/etc/haproxy/direct.limit")
local LIMIT = file and tonumber(string.match(file:read("a"), "limit (%d+)")) or 0
if file then
    file:close()
end

local old_workers = {}

local function own(target)
    return (core.backends.refused.stktable:lookup(target) or {})["conn_cur"] or 0
end

local function in_use(target)
    local count = own(target)
    for _, report in pairs(old_workers) do
        count = count + (core.now().sec - report.at <= REPORT_LIFETIME and report[target] or 0)
    end
    return count
end

core.register_fetches("over_limit", function(txn)
    local limit = LIMIT + (txn.f:src() == txn.f:dst() and FOR_KBPG or 0)
    return LIMIT > 0 and in_use(txn:get_var("sess.target")) > limit and 1 or 0
end)

core.register_fetches("direct_usage", function()
    return string.format('{"limit": %d, "primary": %d, "replicas": %d}', LIMIT, in_use("primary"), in_use("replicas"))
end)

-- An ErrorResponse with SQLSTATE too_many_connections.
core.register_service("too_many_connections", "tcp", function(applet)
    local fields = "SFATAL\0VFATAL\0C53300\0Mtoo many direct connections: see haproxy.max_direct_connections\0\0"
    applet:receive(8)
    applet:send("E" .. string.pack(">I4", #fields + 4) .. fields)
end)

core.register_cli({ "report-direct" }, "report-direct PID PRIMARY REPLICAS", function(_, _, pid, primary, replicas)
    old_workers[pid] = { at = core.now().sec, primary = tonumber(primary), replicas = tonumber(replicas) }
end)

core.register_task(function()
    while true do
        core.msleep(REPORT_INTERVAL)
        local info = core.get_info()
        if info["Stopping"] ~= 0 then
            local socket = core.tcp()
            socket:settimeout(1)
            if socket:connect("unix@/run/haproxy/admin.sock") then
                socket:send(string.format("report-direct %d %d %d\n", info["Pid"], own("primary"), own("replicas")))
                socket:receive("*a")
            end
            socket:close()
        end
    end
end)
