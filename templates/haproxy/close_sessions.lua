-- The only place where HAProxy closes sessions on a node: when it has lost its role. A node that is slow to answer, or
-- a replica that lags, keeps them. The argument is timers.ttl. See docs/adr/0037-closing-sessions.md.

local nodes = require("nodes")

local TTL = tonumber((...))
local INTERVAL, OLD_WORKER_INTERVAL = 200, 100 -- milliseconds
local FULL_CHECK_EVERY = 5 -- intervals; a changed health check causes one at once
local ROLE_LOST = { primary = { "L7STS", "L7RSP" }, replicas = { "L7RSP" } }

-- Return the hosts to which no connection succeeds, and for how many seconds, by address.
local function unreachable_hosts()
    local found = {}
    for _, server in pairs(core.backends.network.servers) do
        local stats = server:get_stats()
        found[nodes.address(server)] = stats["status"] == "DOWN" and stats["lastchg"] or nil
    end
    return found
end

-- The only primary stays up while its Patroni is slow: the leader lock and the watchdog fence it, not this check. It
-- is marked down at once when its host is unreachable, or another node has answered that it is the primary.
local function judge_slow_primary()
    local _, claimants = nodes.claimants()
    local slow, another_has_answered = {}, false
    for _, server in pairs(core.backends.primary.servers) do
        local stats = server:get_stats()
        if string.find(stats["status"], "^UP") and nodes.has_result(stats, "L7TOUT") then
            table.insert(slow, server)
        end
        another_has_answered = another_has_answered or nodes.has_result(stats, "L7OK")
    end
    for _, server in ipairs(slow) do
        if unreachable_hosts()[nodes.address(server)] then
            server:check_force_down()
        elseif claimants == 1 then
            server:check_force_up()
        elseif another_has_answered then
            server:check_force_down()
        end
    end
end

local function has_reported_loss(backend, stats)
    for _, result in ipairs(ROLE_LOST[backend]) do
        if stats["status"] == "DOWN" and nodes.has_result(stats, result) then
            return true
        end
    end
    return false
end

-- Return lines of the forms "claims ADDRESS" and "lost BACKEND ADDRESS". A node that has been unreachable for TTL is no
-- member of the cluster any more, or no use to this proxy's clients.
local function verdict()
    local lines, unreachable = {}, unreachable_hosts()
    for address in pairs(nodes.claimants()) do
        table.insert(lines, "claims " .. address)
    end
    for backend in pairs(ROLE_LOST) do
        local lost, up = {}, {}
        for _, server in pairs(core.backends[backend].servers) do
            local address, stats = nodes.address(server), server:get_stats()
            up[address] = up[address] or nodes.is_up(stats)
            local is_gone = (unreachable[address] or 0) >= TTL
            lost[address] = lost[address] or is_gone or has_reported_loss(backend, stats)
        end
        for address, is_lost in pairs(lost) do
            if is_lost and not up[address] then
                table.insert(lines, "lost " .. backend .. " " .. address)
            end
        end
    end
    return table.concat(lines, "\n") .. "\n"
end

-- With two claimants, each closes the other's sessions.
local function close_sessions(lines)
    for backend in pairs(ROLE_LOST) do
        for _, server in pairs(core.backends[backend].servers) do
            local address = nodes.address(server)
            local lost = string.find(lines, "lost " .. backend .. " " .. address .. "\n", 1, true)
            for claimant in string.gmatch(lines, "claims (%S+)") do
                lost = lost or backend == "primary" and claimant ~= address
            end
            if lost then
                server:shut_sess()
            end
        end
    end
end

local function is_old_worker()
    return core.get_info()["Stopping"] ~= 0
end

local function follow_health_checks()
    if not is_old_worker() then
        judge_slow_primary()
        close_sessions(verdict())
    end
end

-- After a reload, the old worker keeps its sessions but runs no health checks. It follows the current worker.
local function follow_current_worker()
    local socket = core.tcp()
    socket:settimeout(2)
    if socket:connect("unix@/run/haproxy/admin.sock") and socket:send("show-verdict\n") then
        close_sessions(socket:receive("*a") or "")
    end
    socket:close()
end

core.register_cli({ "show-verdict" }, "show-verdict", function(applet)
    applet:send(verdict())
end)

core.register_task(function()
    core.event_sub({ "SERVER_CHECK", "SERVER_STATE" }, follow_health_checks)
    local round = 0
    while not is_old_worker() do
        if round % FULL_CHECK_EVERY == 0 then
            follow_health_checks()
        end
        round = round + 1
        core.msleep(INTERVAL)
    end
    while true do
        follow_current_worker()
        core.msleep(OLD_WORKER_INTERVAL)
    end
end)
