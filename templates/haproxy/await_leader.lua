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

-- A primary that is shutting down rejects logins before a health check notices. So kbpg has the direct clients wait
-- beforehand (pause-guard.sh), for at most the given seconds. Its own checks come from this host's address.
local LOGIN_SECONDS = 0.25 -- for a login that has just been admitted
local held_until, last_direct_login = 0, 0

local function now()
    local time = core.now()
    return time.sec + time.usec / 1e6
end

local function can_be_held(txn)
    return txn:get_var("sess.direct") and txn.f:src() ~= txn.f:dst()
end

core.register_cli({ "hold-logins" }, "hold-logins SECONDS", function(_, _, seconds)
    held_until = now() + tonumber(seconds)
    while now() < math.min(held_until, last_direct_login + LOGIN_SECONDS) do
        core.msleep(PAUSE)
    end
end)

-- Return whether a client keeps waiting, and whether there is a primary. After a reload this worker runs no health
-- checks: its waiting clients must reconnect to the new one.
local function waits(txn, ends)
    if not txn.req:may_recv() or core.get_info()["Stopping"] ~= 0 then
        return false, false
    end
    local is_held = now() < held_until and can_be_held(txn)
    local ready = not is_held and nodes.has_primary()
    return not ready and not nodes.is_isolated() and core.now().sec < ends, ready
end

core.register_action("await_leader", { "tcp-req" }, function(txn, timeout)
    local ends = core.now().sec + tonumber(timeout)
    local waiting, ready = waits(txn, ends)
    while waiting do
        core.msleep(PAUSE)
        waiting, ready = waits(txn, ends)
    end
    if not ready then
        return act.ABORT
    end
    if can_be_held(txn) then
        last_direct_login = now()
    end
end, 1)

-- If the primary is lost before it has answered a login, the client waits too. It is disconnected once there
-- is a new primary, so that its next attempt succeeds. Without a filter, HAProxy 3.0 leaves such a client connected
-- forever: process_stream in stream.c records the channel flags only after closing the server side.
local Login = { id = "login" }
Login.__index = Login

function Login:new()
    return setmetatable({ ends = core.now().sec + self.timeout }, Login)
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
    self.timeout = tonumber(arguments[1])
    return self
end)
