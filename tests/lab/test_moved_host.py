"""Move a db host to a new address and back, following docs/growing.md.

The lab host keeps its Docker address only for SSH (`ssh.host`); all other traffic to or from that address is
dropped. The new address is on the same network and interface, and is the source address of outgoing traffic.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from pytest_socket import socket_allow_hosts
from tests.conftest import LOOPBACK
from tests.lab.conftest import DB, Lab
from tests.lab.faults import psql, replica
from tests.lab.test_repair import write_row
from tests.lab.watching import watching

pytestmark = [pytest.mark.lab, pytest.mark.faults]

NUMBER = 140
"""The last octet of the new address. No lab host or stale Raft member in another test uses it."""


@dataclass(frozen=True)
class Move:
    """A host that changes its address. `before` and `after` are the lab with each inventory."""

    host: str
    old: str
    new: str
    before: Lab
    after: Lab

    @property
    def network(self) -> str:
        return self.old.rpartition(".")[0] + ".0/24"


@pytest.fixture
def move(converged: Lab) -> Iterator[Move]:
    """A replica that can be moved. The lab is restored afterwards, even if the test fails."""
    lab = converged
    lab.await_streaming(60)
    host = replica(lab)
    old = lab.addresses[host]
    new = f"{old.rpartition('.')[0]}.{NUMBER}"
    path = lab.edited(lab.directory / "moved.yaml", lambda settings: moved(settings, host, new))
    socket_allow_hosts([*LOOPBACK, *lab.addresses.values(), new], allow_unix_socket=True)
    found = Move(host, old, new, lab, Lab(lab.directory, path))
    yield found
    if new in lab.sh(host, "ip -4 addr show eth0"):
        lab.sh(host, "docker stop -t 60 patroni", check=False, timeout=90)
        lab.kbpg("raft", "remove-member", f"{new}:7000", "--yes", inventory=path)
        home(found)
    path.unlink()


def moved(settings: dict[str, Any], host: str, new: str) -> None:
    (entry,) = (each for each in settings["db"] if each["name"] == host)
    entry["ssh"] = {"host": entry["address"]}
    entry["address"] = new


def away(move: Move) -> None:
    """Give the host its new address, and keep the old one for SSH.

    By default a host connects to its second address from its first one (`ip route show table local`).
    """
    rest = "! --dport 22"
    move.before.sh(
        move.host,
        f"ip addr add {move.new}/24 dev eth0"
        f" && ip route replace {move.network} dev eth0 scope link src {move.new}"
        f" && ip route replace table local local {move.new} dev eth0 scope host src {move.new}"
        f" && iptables -I INPUT ! -i lo -d {move.old} -p tcp {rest} -j DROP"
        f" && iptables -I OUTPUT ! -o lo -s {move.old} -p tcp {rest.replace('dport', 'sport')} -j DROP",
    )


def home(move: Move) -> None:
    """Restore the host's old address. The route comes first, because removing the address would delete it."""
    move.before.sh(
        move.host,
        "iptables -F INPUT; iptables -F OUTPUT;"
        f" ip route replace {move.network} dev eth0 scope link src {move.old}"
        f" && ip addr del {move.new}/24 dev eth0",
    )


def members(lab: Lab) -> dict[str, Any]:
    return dict(json.loads(lab.kbpg("raft", "status", "--json", inventory=lab.inventory).out))


def kept(lab: Lab, host: str) -> bool:
    return psql(lab, host, "select n from public.kept", "keybuzz") == "42"


def follow_the_procedure(move: Move, source: Lab, target: Lab) -> None:
    """Follow docs/growing.md: change the address, and apply the inventory."""
    gone, come = source.addresses[move.host], target.addresses[move.host]
    (away if come == move.new else home)(move)
    planned = target.kbpg("plan")
    assert planned.code == 3, planned.output
    applied = target.kbpg("apply-all", "--yes", timeout=400)
    assert applied.code == 0, applied.output
    print(f"\n{move.host} from {gone} to {come}: {applied.seconds:.1f} s")


def assert_healthy_member(move: Move, lab: Lab) -> None:
    """Assert that the host is a healthy member at its address, the other address is unused, and the row exists."""
    lab.await_streaming(60)
    assert lab.leader() != move.host
    lab.until(lambda: kept(lab, move.host), 10, f"the row on {move.host}")
    status = members(lab)
    assert status["healthy"], status
    assert {each["address"] for each in status["members"]} == {f"{lab.addresses[h]}:7000" for h in DB}
    senders = psql(lab, lab.leader(), "select client_addr from pg_stat_replication").split()
    assert lab.addresses[move.host] in senders
    lab.until(lambda: lab.kbpg("diagnose").code == 0, 30, "healthy")
    assert lab.kbpg("plan").code == 0


@pytest.mark.timeout(900)
def test_a_db_host_moves_to_a_new_address_and_back(move: Move) -> None:
    write_row(move.before)
    system = move.before.rest(move.host)["database_system_identifier"]
    data = move.before.sh(move.host, "stat -c %i /opt/keybuzz/postgres/data/pgdata")
    both = {host: [move.before.addresses[host]] for host in DB} | {move.host: [move.old, move.new]}
    for source, target in ((move.before, move.after), (move.after, move.before)):
        with watching(both) as watch:
            follow_the_procedure(move, source, target)
        print("away:", ", ".join(map(str, watch.absences)))
        watch.assert_one_at_a_time()
        assert watch.absences[0].host == move.host
        assert_healthy_member(move, target)
        assert target.rest(move.host)["database_system_identifier"] == system
    # it was not cloned again
    assert move.before.sh(move.host, "stat -c %i /opt/keybuzz/postgres/data/pgdata") == data
