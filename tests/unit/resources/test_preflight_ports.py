"""Port conflicts: processes that exit during the check, and the addresses that proxies listen on."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.engine.context import Context
from kbpg.engine.transport.host import Output
from kbpg.steps import s03_haproxy, s04_pgbouncer
from kbpg.steps.resources.container import Container
from kbpg.steps.resources.preflight.ports import (
    ListeningSocket,
    PortsFact,
    PortsInUse,
    RequiredPort,
    find_port_conflicts,
)
from kbpg.steps.s01_prepare import host_requirements


def test_exited_child_does_not_hide_the_owner_of_a_port() -> None:
    """A forked backend briefly holds the listening socket, and exits before its cgroups are read."""
    ours = "a" * 64
    line = 'LISTEN 0 200 10.1.0.1:5432 0.0.0.0:* users:(("postgres",pid=77,fd=6),("postgres",pid=42,fd=6))'
    text = f"{line}\ncgroup 42 5:devices:/docker/{ours}\ncgroup 0 5:devices:/\n"
    (found,) = PortsFact((5432,)).parse(Output(0, text)).listeners
    assert (found.pid, found.containers) == (42, (ours,))


def test_socket_whose_processes_have_exited_has_no_owner() -> None:
    line = 'LISTEN 0 200 10.1.0.1:5432 0.0.0.0:* users:(("postgres",pid=77,fd=6))'
    (found,) = PortsFact((5432,)).parse(Output(0, f"{line}\ncgroup 0 5:devices:/\n")).listeners
    assert (found.pid, found.process, found.containers) == (0, "", ())


def listening(where: str) -> Context:
    """Return the small cluster, with its proxies listening on these addresses."""
    plain = context()
    cluster = plain.inventory.cluster.model_copy(update={"proxy_listen": where})
    return replace(plain, inventory=plain.inventory.model_copy(update={"cluster": cluster}))


def test_proxy_ports_are_required_on_the_listen_addresses() -> None:
    """The statistics port keeps its address."""
    for listen, at in (("host", ("192.0.2.11", "127.0.0.1")), ("any", ("0.0.0.0",))):
        given = listening(listen)
        found = {
            need.port: need.addresses for need in host_requirements(given, given.inventory.host("px-1")).ports
        }
        assert found == {5432: at, 5433: at, 6432: at, 8404: ("192.0.2.11",)}


@pytest.mark.parametrize(
    ("address", "host", "any_"),
    [
        ("192.0.2.11", True, True),
        ("0.0.0.0", True, True),
        ("*", True, True),
        ("192.0.2.99", False, True),
        ("[::1]", False, False),
        ("IPv6", False, False),
    ],
)
def test_wildcard_address_conflicts_with_any_ipv4_listener(address: str, host: bool, any_: bool) -> None:
    ports = PortsInUse((ListeningSocket(address, 6432, "other", 7),))
    for at, collides in ((("192.0.2.11", "127.0.0.1"), host), (("0.0.0.0",), any_)):
        found = find_port_conflicts([RequiredPort(6432, "PgBouncer", "pgbouncer", at)], ports, {})
        assert bool(found) is collides, (address, at)


def test_changed_listen_address_recreates_pgbouncer_but_not_haproxy() -> None:
    """PgBouncer binds its port at startup; HAProxy's new worker binds its own."""
    wanted = {}
    for listen in ("host", "any"):
        given = listening(listen)
        wanted[listen] = {
            item.resource.id: item.resource.want(knowing({}, "px-1"))
            for stages in (s03_haproxy.stages(given), s04_pgbouncer.stages(given))
            for stage in stages
            for item in stage.items
            if item.place == "px-1" and isinstance(item.resource, Container)
        }
    differing = {name for name, want in wanted["host"].items() if want != wanted["any"][name]}
    assert differing == {"container:pgbouncer"}
