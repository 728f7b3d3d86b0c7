-- Tells the local PgBouncer's start.sh whether this HAProxy can serve it, and which replicas take reads.

local nodes = require("nodes")

core.register_service("pooler_poll", "tcp", function(applet)
    local words = { nodes.is_isolated() and not nodes.has_primary() and "isolated" or "ready" }
    for _, server in ipairs(nodes.serving("replicas")) do
        table.insert(words, nodes.address(server))
    end
    applet:receive(8)
    applet:send(table.concat(words, " ") .. "\n")
end)
