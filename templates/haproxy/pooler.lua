-- Tells the local PgBouncer's start.sh whether this HAProxy can serve it, and which replicas take reads.

local nodes = require("nodes")

-- A host that refuses connections is reachable, and another proxy would fare no better.
local function is_cut_off()
    if not nodes.is_isolated() or nodes.has_primary() then
        return false
    end
    for _, server in pairs(core.backends.network.servers) do
        if string.find(server:get_stats()["last_chk"] or "", "refused") then
            return false
        end
    end
    return true
end

core.register_service("pooler_poll", "tcp", function(applet)
    local words = { is_cut_off() and "isolated" or "ready" }
    for _, server in ipairs(nodes.serving("replicas")) do
        table.insert(words, nodes.address(server))
    end
    applet:receive(8)
    applet:send(table.concat(words, " ") .. "\n")
end)
