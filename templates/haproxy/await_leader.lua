-- Connections for writes wait here while there is no primary, instead of being refused. That matters most for PgBouncer:
-- after a failed login it rejects every new query until another login succeeds (check_fast_fail in its objects.c).

local PAUSE = 50 -- milliseconds between two polls

-- Return whether a primary takes logins, and whether waiting for one makes sense. If no node answers the health
-- checks, this proxy may be the one that is cut off, and another may know the primary.
local function primary_state()
    local answers = false
    for _, server in pairs(core.backends.primary.servers) do
        local stats = server:get_stats()
        -- After a failed check the status is, for example, "UP 3/4". After `disable health` it is "no check".
        if stats["status"] == "UP" or stats["status"] == "no check" then
            return true, true
        end
        -- A server in maintenance has no check status
        answers = answers or string.find(stats["status"], "^UP") or string.find(stats["check_status"] or "", "L7")
    end
    return false, answers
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
