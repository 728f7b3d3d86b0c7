-- PgBouncer changes to its next host only when a login fails. So a login from another proxy's PgBouncer is refused
-- here if the HAProxy over there confirms that it can serve it. Arguments: the statistics port and the TLS mode.

local PORT, TLS = ...
local PAUSE, ATTEMPTS = 50, 10 -- milliseconds between polls, and polls until a login is accepted without an answer
local QUIET = 5 -- seconds without further questions after a no, so that applications on that host are not delayed
local LOGIN_RETRY = 200 -- PgBouncer's server_login_retry: after a login that took this long, it retries at once
local PGBOUNCER_UID, KEEPIDLE = "999", 30

local questions, quiet_until = {}, {}

-- Tell PgBouncer's socket from an application's by its owner and its keepalive timer (proc_net_tcp.rst in Linux).
core.register_fetches("is_own_pgbouncer", function(txn)
    local file = assert(io.open("/proc/net/tcp"))
    local sockets = file:read("a")
    file:close()
    local row = string.format(":%04X", tonumber(txn.f:query()) or 0) .. " %S+ 01 %S+ 02:(%x+) %x+ +(%d+)"
    for ticks, uid in string.gmatch(sockets, row) do
        if uid == PGBOUNCER_UID and math.abs(tonumber(ticks, 16) / 100 - KEEPIDLE) < 3 then
            return 1
        end
    end
    return 0
end)

local function ask(question)
    local socket = core.tcp()
    socket:settimeout(1)
    local connect = TLS == "require" and socket.connect_ssl or socket.connect
    local sent = connect(socket, question.address, tonumber(PORT))
        and socket:send("GET /failback?" .. question.port .. " HTTP/1.0\r\n\r\n")
    local status = sent and socket:receive("*l") or ""
    socket:close()
    return string.find(status, " 204") ~= nil
end

-- A task asks, because opening a connection from an action crashes HAProxy 3.0.
core.register_task(function()
    while true do
        core.msleep(PAUSE)
        while questions[1] do
            local question = table.remove(questions, 1)
            local quiet = core.now().sec < (quiet_until[question.address] or 0)
            question.answer = not quiet and ask(question)
            if not quiet and not question.answer then
                quiet_until[question.address] = core.now().sec + QUIET
            end
        end
    end
end)

core.register_action("failback", { "tcp-req" }, function(txn)
    local question = { address = txn.f:src(), port = txn.f:src_port() }
    if core.now().sec < (quiet_until[question.address] or 0) then
        return
    end
    core.msleep(PAUSE) -- the keepalive timer shows only once its first packet is acknowledged
    table.insert(questions, question)
    for _ = 1, ATTEMPTS do
        core.msleep(PAUSE)
        if question.answer then
            core.msleep(LOGIN_RETRY - PAUSE)
            return act.DENY
        elseif question.answer == false then
            return
        end
    end
end)
