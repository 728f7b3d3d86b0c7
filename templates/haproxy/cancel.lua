-- Forward a cancel request to every server that serves reads, because the request does not identify its server.
-- PostgreSQL ignores requests for backends that it does not have.

local nodes = require("nodes")

-- A replica that lags takes no new reads, but still has sessions. So does a primary that has stood in for the replicas.
local function servers_with_reads()
    local found = nodes.serving("primary")
    for _, server in pairs(core.backends.replicas.servers) do
        local stats = server:get_stats()
        if nodes.is_up(stats) or nodes.has_result(stats, "L7STS") then
            table.insert(found, server)
        end
    end
    return found
end

core.register_service("cancel", "tcp", function(applet)
    -- The key has 4 bytes, or up to 256 with protocol 3.2 (PostgreSQL 18)
    local header = applet:receive(4)
    local length = string.unpack(">I4", header)
    if length < 16 or length > 268 then
        return
    end
    local request = header .. applet:receive(length - 4)
    local servers = servers_with_reads()
    local open = {}
    for _, server in ipairs(servers) do
        local address, port = string.match(server:get_addr(), "^(.*):(%d+)$")
        local socket = core.tcp()
        socket:settimeout(3)
        if socket:connect(address, tonumber(port)) and socket:send(request) then
            table.insert(open, socket)
        end
    end
    for _, socket in ipairs(open) do
        socket:receive("*a") -- the server closes the connection once it has signalled the backend
        socket:close()
    end
end)
