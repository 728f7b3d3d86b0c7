-- Connections for writes wait here while there is no primary, instead of being refused. That matters most for PgBouncer:
-- after a failed login it rejects every new query until another login succeeds (check_fast_fail in its objects.c).
--
-- Two nodes that claim to be the primary count as none. That needs no state, so every proxy decides the same, also
-- after a restart.

local nodes = require("nodes")

local PAUSE = 50 -- milliseconds between two polls

core.register_fetches("primaries", function()
    local _, count = nodes.claimants()
    return count
end)

-- Return whether a client keeps waiting, and whether there is a primary. After a reload this worker runs no health
-- checks: its waiting clients must reconnect to the new one.
local function waits(txn, ends)
    if not txn.req:may_recv() or core.get_info()["Stopping"] ~= 0 then
        return false, false
    end
    local ready = nodes.has_primary()
    return not ready and not nodes.is_isolated() and core.now().sec < ends, ready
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

-- If the primary is lost before it has answered a login, the client waits too. It is disconnected once there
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
