"""While a db host is down for days: which changes are possible, and which are refused (docs/operations.md)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from tests.lab.conftest import DB, HOSTS, CommandResult, Lab
from tests.lab.faults import HAPROXY_CFG, replica
from tests.lab.test_findings import power

pytestmark = [pytest.mark.lab, pytest.mark.faults]

CERTIFICATES = {"db": "/opt/keybuzz/patroni/tls/server.crt", "haproxy": "/opt/keybuzz/haproxy/tls/server.pem"}
STARTED = "docker inspect --format '{{.Name}} {{.State.StartedAt}}' $(docker ps -q)"


@dataclass(frozen=True)
class Away:
    """A lab whose db host `host` is powered off."""

    lab: Lab
    host: str

    @property
    def others(self) -> tuple[str, ...]:
        return tuple(name for name in HOSTS if name != self.host)

    def kbpg(self, *args: str, **settings: dict[str, Any]) -> CommandResult:
        """Run a command on all other hosts, with these inventory settings."""
        return self.lab.kbpg(*args, "--limit", ",".join(self.others), inventory=self.edited(**settings))

    def edited(self, **settings: dict[str, Any]) -> Any:
        def change(found: dict[str, Any]) -> None:
            for section, values in settings.items():
                found[section] = {**(found.get(section) or {}), **values}

        return self.lab.edited(self.lab.directory / "away.yaml", change)

    def certificates(self) -> dict[str, str]:
        paths = {name: CERTIFICATES[name.partition("-")[0]] for name in self.others}
        return {name: self.lab.sh(name, f"sha256sum {path}") for name, path in paths.items()}

    def started(self) -> dict[str, str]:
        return self.lab.everywhere(STARTED, self.others)


@pytest.fixture
def away(converged: Lab) -> Iterator[Away]:
    """A powered-off replica. Afterwards it is running again, and the cluster matches the inventory."""
    lab = converged
    lab.await_streaming(60)
    host, leader = replica(lab), lab.leader()
    power(host, "kill")
    try:
        # the primary disconnects it after wal_sender_timeout, 20 s
        lab.until(lambda: len(lab.rest(leader).get("replication", ())) == 1, 60, "the leader misses it")
        yield Away(lab, host)
    finally:
        power(host, "start")
        lab.await_streaming(120)
        lab.apply()


def test_limit_changes_the_other_hosts_while_a_db_host_is_down(away: Away) -> None:
    lab = away.lab
    without = lab.kbpg("apply-all")
    assert without.code == 1
    assert f"to continue with only the reachable hosts: --limit {','.join(away.others)}" in without.err, (
        without.output
    )
    ran = away.kbpg("apply-all", haproxy={"drain_timeout": 1800})
    assert ran.code == 0, ran.output
    assert f"note: 1 of 2 replicas streaming; {away.host} is excluded by --limit" in ran.out, ran.output
    for proxy in ("haproxy-01", "haproxy-02"):
        assert "hard-stop-after 1800s" in lab.sh(proxy, f"cat {HAPROXY_CFG}")
        assert lab.one(proxy, 6432, "select 1") == 1
    assert away.kbpg("plan", haproxy={"drain_timeout": 1800}).code == 0
    again = away.kbpg("apply-all")
    assert again.code == 0, again.output


def test_certificates_are_renewed_while_a_db_host_is_down(away: Away) -> None:
    before, started = away.certificates(), away.started()
    ran = away.kbpg("credentials", "renew-tls")
    assert ran.code == 0, ran.output
    after = away.certificates()
    assert all(before[name] != after[name] for name in before)
    assert away.started() == started
    assert away.lab.one("haproxy-01", 6432, "select 1") == 1


def test_node_is_not_restarted_while_another_is_down(away: Away) -> None:
    """With two of three nodes down, writes would stop."""
    started = away.started()
    ran = away.kbpg("apply-all", postgresql={"parameters": {"max_files_per_process": 1500}})
    assert ran.code == 1, ran.output
    assert f"cannot restart this node safely: {away.host} is not streaming" in ran.output, ran.output
    (other,) = (name for name in away.others if name in DB and not leads(away.lab, name))
    restart = away.lab.kbpg("restart", "--host", other)
    assert restart.code == 1, restart.output
    assert away.started() == started
    in_force = {"parameters": {"max_files_per_process": 1000}}
    back = away.kbpg("apply-all", postgresql=in_force)
    assert back.code == 0, back.output
    assert away.kbpg("plan", postgresql=in_force).code == 0


@pytest.mark.parametrize("command", [("config", "set", "work_mem=16MB"), ("credentials", "rotate", "app")])
def test_commands_that_need_every_host_explain_why_they_fail(away: Away, command: tuple[str, ...]) -> None:
    ran = away.lab.kbpg(*command)
    assert ran.code == 1, ran.output
    words = {"config": "if a host will be down for long", "credentials": "all hosts must be reachable"}
    assert words[command[0]] in ran.err, ran.output


def leads(lab: Lab, host: str) -> bool:
    return lab.rest(host)["role"] in ("primary", "master")
