-- A dying PostgreSQL closes its sessions first. Until the next health check it counts as up but fails logins, and
-- after a failed login PgBouncer rejects clients instead of queueing them. So when PgBouncer loses long-lived sessions,
-- its logins wait until the health checks know: for the milliseconds given to lua-load.

local INTERVAL = 250 -- milliseconds between samples
local HOLD = math.ceil(tonumber((...)) / INTERVAL) -- samples for which logins wait
local LASTING = 10 -- samples before those; more than the 2 s that a connection to an unlisted database lives
local history = {} -- oldest first

-- Return PgBouncer's current sessions, and its logins so far.
local function sample()
    local entry = core.backends.primary.stktable:lookup("1") or {}
    return { sessions = entry["conn_cur"] or 0, logins = entry["conn_cnt"] or 0 }
end

core.register_task(function()
    -- A new primary must not be delayed by what the old one lost
    core.event_sub({ "SERVER_UP", "SERVER_DOWN" }, function(_, server)
        if server.proxy_uuid == tonumber(core.backends.primary:get_uuid()) then
            history = {}
        end
    end)
    while true do
        table.insert(history, sample())
        if #history > LASTING + HOLD then
            table.remove(history, 1)
        end
        core.msleep(INTERVAL)
    end
end)

local function lost_sessions()
    if #history < LASTING + HOLD then
        return false
    end
    local now, lasting = sample(), math.huge
    for index = 1, LASTING do
        lasting = math.min(lasting, history[index].sessions)
    end
    -- While pools keep opening connections, the one that has just closed may be short-lived
    local steady = history[LASTING].logins == history[1].logins
    return lasting - now.sessions >= (steady and 1 or math.max(2, lasting / 4))
end

core.register_action("after_session_loss", { "tcp-req" }, function()
    for _ = 1, HOLD do
        if not lost_sessions() then
            return
        end
        core.msleep(INTERVAL)
    end
end)
