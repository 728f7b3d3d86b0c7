-- A dying PostgreSQL closes its sessions first. Until the next health check it still looks up but fails logins, and
-- after a failed login PgBouncer rejects clients instead of queueing them. So when PgBouncer loses several long-lived
-- sessions at once, its logins wait until the health checks know: for the milliseconds given to lua-load.

local INTERVAL = 100 -- milliseconds between samples
local HOLD = tonumber((...)) // INTERVAL -- samples for which logins wait
local LASTING = 10 -- samples before those; a session that spans them is long-lived
local history = {} -- PgBouncer's session counts, oldest first

local function sessions()
    local entry = core.backends.primary.stktable:lookup("1")
    return entry and entry["conn_cur"] or 0
end

local function servers_up()
    local names = {}
    for name, server in pairs(core.backends.primary.servers) do
        names[#names + 1] = server:get_stats()["status"] == "UP" and name or nil
    end
    table.sort(names)
    return table.concat(names, " ")
end

core.register_task(function()
    local before
    while true do
        local now = servers_up()
        if now ~= before then -- a new primary must not be delayed by what the old one lost
            history, before = {}, now
        end
        table.insert(history, sessions())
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
    local lasting = math.min(table.unpack(history, 1, LASTING))
    return lasting - sessions() >= math.max(2, lasting / 4)
end

core.register_action("after_session_loss", { "tcp-req" }, function()
    for _ = 1, HOLD do
        if not lost_sessions() then
            return
        end
        core.msleep(INTERVAL)
    end
end)
