-- What the health checks say about the nodes. haproxy.cfg gives each kind of result its own status.

local nodes = {}

local function check_status(stats)
    return stats["check_status"] or "" -- a server in maintenance has none
end

-- The status is "UP 1/2" after a failed check, "DOWN 1/2" after a first successful one, and "no check" after
-- `disable health`.
function nodes.is_up(stats)
    return string.find(stats["status"], "^UP") ~= nil or stats["status"] == "no check"
end

-- A new server is up until its first check.
function nodes.is_unchecked(stats)
    local check = check_status(stats)
    return string.find(stats["status"], "^UP") and (string.find(check, "INI") or string.find(check, "UNK"))
end

function nodes.claims_primary(stats)
    return nodes.is_up(stats) and not nodes.is_unchecked(stats) or string.find(stats["status"], "^DOWN %d") ~= nil
end

function nodes.has_result(stats, result)
    return string.find(check_status(stats), result) ~= nil
end

function nodes.address(server)
    return string.match(server:get_addr(), "^(.*):%d+$")
end

-- Return the addresses that claim to be the primary as a set, and their number. While the TLS mode changes, an
-- address has two servers.
function nodes.claimants()
    local found, count = {}, 0
    for _, server in pairs(core.backends.primary.servers) do
        local address = nodes.address(server)
        if not found[address] and nodes.claims_primary(server:get_stats()) then
            found[address], count = true, count + 1
        end
    end
    return found, count
end

-- Return whether a single primary takes logins.
function nodes.has_primary()
    local ready, address = false, nil
    for _, server in pairs(core.backends.primary.servers) do
        local stats = server:get_stats()
        if nodes.claims_primary(stats) or nodes.is_unchecked(stats) then
            if address and address ~= nodes.address(server) then
                return false
            end
            address = nodes.address(server)
            ready = ready or stats["status"] == "UP" and not nodes.is_unchecked(stats) or stats["status"] == "no check"
        end
    end
    return ready
end

-- Return whether this proxy reaches no other db host. Another proxy may know the primary then.
function nodes.is_isolated()
    local network = core.backends.network
    return next(network.servers) ~= nil and network:get_srv_act() == 0
end

function nodes.serving(backend)
    local found = {}
    for _, server in pairs(core.backends[backend].servers) do
        if nodes.is_up(server:get_stats()) then
            table.insert(found, server)
        end
    end
    return found
end

return nodes
