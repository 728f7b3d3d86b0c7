-- Connections for writes wait here while there is no primary, instead of being refused. That matters most for PgBouncer:
-- after a failed login it rejects every new query until another login succeeds (check_fast_fail in its objects.c).
--
-- Two nodes that claim to be the primary count as none. That needs no state, so every proxy decides the same, also
-- after a restart.

local PAUSE = 50 -- milliseconds between two polls

-- Return whether a server's health checks say that it is the primary, and whether it is up only because it has not
-- been checked yet. The status is "UP 3/4" after a failed check, "DOWN 1/2" after a first successful one, and
-- "no check" after `disable health`.
local function claims(stats)
    local status, check = stats["status"], stats["check_status"] or ""
    if string.find(status, "^UP") then
        local checked = not (string.find(check, "INI") or string.find(check, "UNK"))
        return checked, not checked
    end
    return status == "no check" or string.find(status, "^DOWN %d") ~= nil, false
end

-- Return the servers that claim to be the primary, by address. While the TLS mode changes, an address has two.
local function claimants()
    local found = {}
    for _, server in pairs(core.backends.primary.servers) do
        if claims(server:get_stats()) then
            found[server:get_addr()] = server
        end
    end
    return found
end

core.register_fetches("primaries", function()
    local count = 0
    for _ in pairs(claimants()) do
        count = count + 1
    end
    return count
end)

-- A timeout in the TLS handshake shows a busy Patroni on a live host. The only primary stays up then, as long as
-- connections to its PostgreSQL succeed. Patroni's lock and watchdog fence it, not this check.
local retries = {} -- by address, at the last successful check

local function excuse_slow_handshake(address, server)
    local stats = server:get_stats()
    local check = stats["check_status"] or ""
    if string.find(check, "L7OK") or not retries[address] then
        retries[address] = stats["wretr"]
    elseif string.find(check, "L6TOUT") and string.find(stats["status"], "^UP %d") and retries[address] == stats["wretr"] then
        server:check_force_up()
    end
end

-- Close a node's sessions as soon as another claims to be the primary. After a reload, old_worker.lua does that.
core.register_task(function()
    while core.get_info()["Stopping"] == 0 do
        local found = claimants()
        for address, claimant in pairs(found) do
            if next(found, next(found)) == nil then
                excuse_slow_handshake(address, claimant)
            end
            for _, server in pairs(core.backends.primary.servers) do
                if server:get_addr() ~= address then
                    server:shut_sess()
                end
            end
        end
        core.msleep(2 * PAUSE)
    end
end)

-- Return whether a single primary takes logins, and whether waiting for one makes sense. If no node answers the
-- health checks, this proxy may be the one that is cut off, and another may know the primary.
local function primary_state()
    local ready, answers, address = false, false, nil
    for _, server in pairs(core.backends.primary.servers) do
        local stats = server:get_stats()
        local claimed, unchecked = claims(stats)
        if claimed or unchecked then
            if address and address ~= server:get_addr() then
                return false, true
            end
            address, answers = server:get_addr(), true
        end
        ready = ready or claimed and (stats["status"] == "UP" or stats["status"] == "no check")
        -- A server in maintenance has no check status
        answers = answers or string.find(stats["check_status"] or "", "L7")
    end
    return ready, answers
end

-- Return whether a client keeps waiting, and whether there is a primary. After a reload this worker runs no health
-- checks: its waiting clients must reconnect to the new one.
local function waits(txn, ends)
    if not txn.req:may_recv() or core.get_info()["Stopping"] ~= 0 then
        return false, false
    end
    local ready, hope = primary_state()
    return hope and not ready and core.now().sec < ends, ready
end

core.register_action("await_leader", { "tcp-req" }, function(txn, patience)
    local ends = core.now().sec + tonumber(patience)
    local waiting, ready = waits(txn, ends)
    while waiting do
        core.msleep(PAUSE)
        waiting, ready = waits(txn, ends)
    end
    if not ready then
        return act.ABORT
    end
end, 1)

-- Close the connection of another proxy's PgBouncer, but not right after the primary was lost. If that PgBouncer had
-- its sessions here, its clients are reconnecting then, and they are queued only while no login has failed.
local RECONNECTING = 3 -- seconds, which HAProxy counts in whole numbers

core.register_action("send_back", { "tcp-req" }, function(txn)
    local ends = core.now().sec + RECONNECTING - core.backends.primary:get_stats()["lastchg"]
    while waits(txn, ends) do
        core.msleep(PAUSE)
    end
    return act.DENY
end)

-- If the primary is marked down before it has answered a login, the client waits too. It is disconnected once there
-- is a new primary, so that its next attempt succeeds. Without a filter, HAProxy 3.0 leaves such a client connected
-- forever: process_stream in stream.c records the channel flags only after closing the server side.
local Login = { id = "login" }
Login.__index = Login

function Login:new()
    return setmetatable({ ends = core.now().sec + self.patience }, Login)
end

function Login:start_analyze(txn, channel)
    if channel:is_resp() then
        self.answered = true
        filter.unregister_data_filter(self, txn.req)
    else
        filter.register_data_filter(self, channel)
    end
end

function Login:end_analyze(txn, channel)
    if channel:is_resp() or self.answered or not waits(txn, self.ends) then
        return filter.CONTINUE
    end
    filter.wake_time(PAUSE)
    return filter.WAIT
end

core.register_filter("login", Login, function(self, arguments)
    self.patience = tonumber(arguments[1])
    return self
end)
