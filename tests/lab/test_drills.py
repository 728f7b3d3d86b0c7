"""Fault drills on lab hosts. Their measurements are compared with those of the test's own clients."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import DB, HOSTS, KBPG, Lab, killed_on_exit
from tests.lab.load import writing
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800)]

SHORT = ("leader-poweroff",)
"""The drills without the `drills` marker."""
LONG = (
    "postmaster-crash", "switchover", "leader-partition", "load-poweroff", "patroni-crash", "patroni-frozen",
    "replica-poweroff", "proxy-poweroff", "pgbouncer-crash", "raft-member-loss", "rolling-restart",
    "disk-full", "all-hosts-reboot",
)  # fmt: skip
LEADERLESS = ("postmaster-crash", "leader-poweroff", "leader-partition", "patroni-crash", "patroni-frozen")
"""The drills with a period without a primary. PgBouncer clients see at most one error, and then wait."""
APART = 2.0
"""Seconds by which the longest waits of two sets of clients may differ, because they retry at different times."""


def drilled(lab: Lab, *args: str, timeout: float = 400, inventory: Path | None = None) -> dict[str, Any]:
    ran = lab.kbpg("drill", *args, "--json", timeout=timeout, inventory=inventory)
    assert ran.code == 0, ran.output
    return dict(json.loads(ran.out))


def in_order(lab: Lab, inventory: Path | None = None) -> None:
    """Assert that the drill left nothing behind and that the cluster matches the inventory."""
    databases = "select count(*) from pg_database where datname = 'kbpg_drill'"
    assert lab.one("haproxy-01", 6432, databases, admin=True, dbname="postgres") == 0
    assert not (lab.directory / ".kbpg" / "drill.json").exists()
    leftovers = "ls -d /opt/keybuzz/postgres/*drill* 2>/dev/null || true"
    rules = lab.everywhere(f"iptables -S; ip6tables -S; {leftovers}", HOSTS)
    assert "drill" not in json.dumps(rules).lower()
    lab.await_streaming(30)
    assert lab.kbpg("plan", inventory=inventory).code == 0


@pytest.mark.parametrize("name", [*SHORT, *(pytest.param(name, marks=pytest.mark.drills) for name in LONG)])
def test_no_acknowledged_row_is_lost(converged: Lab, name: str, speed_limit: SpeedLimit) -> None:
    lab = converged
    lab.await_streaming(60)
    with writing(lab, clients=4) as load:
        load.keep_writing_for(0.5)
        load.reset()
        document = drilled(lab, name)
        load.keep_writing_for(0.5, deadline=90)
        seen = load.stop()
    (drill,) = document["drills"]
    figures = drill["figures"]
    print(f"{name}: {json.dumps({**figures, 'events': drill['events'], 'difference': drill['difference']})}")
    print(f"the test's own clients: {seen}")
    assert drill["problems"] == []
    assert (figures["lost"], figures["duplicated"]) == (0, 0)
    assert seen.lost == 0
    assert figures["pooled"]["acknowledged"] > 500
    if name in LEADERLESS:
        assert figures["pooled"]["errors"] <= document["workload"]["pooled"], drill["errors"]["pooled"]
    kept = json.loads((lab.directory / ".kbpg" / "measured.json").read_text())[lab.inventory.name]
    assert kept["system_identifier"] == lab.rest(lab.leader())["database_system_identifier"]
    # The test's clients never switch to another address, so only cluster-wide outages are comparable
    # In a bulk load commits wait before the fault
    if name not in ("proxy-poweroff", "pgbouncer-crash", "load-poweroff"):
        speed_limit(abs(figures["pooled"]["rto"] - seen.worst), APART)
    if name == "load-poweroff":
        at = {event["kind"]: event["at"] for event in drill["events"]}
        speed_limit(at["promoted"] - drill["fault_at"], drill["predicted"]["high"])
    in_order(lab)


@pytest.mark.faults
def test_killed_drill_is_undone_by_the_next_locking_command(converged: Lab) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    with killed_on_exit(lab.start("drill", "leader-partition")) as process:
        lab.until(lambda: "KBPG-DRILL" in lab.sh(leader, "iptables -S"), 60, "the leader is cut off")
        os.kill(process.pid, signal.SIGKILL)
        process.wait(10)
    told = lab.kbpg("status")
    assert "drill leader-partition was interrupted" in told.err
    assert "KBPG-DRILL" in lab.sh(leader, "iptables -S")
    # The command that was running exits by itself, and holds the lock until then
    lab.until(
        lambda: "drill leader-partition was interrupted" in lab.kbpg("step", "06").err,
        60,
        "the drill is undone",
    )
    assert "KBPG-DRILL" not in lab.sh(leader, "iptables -S")
    await_healthy_after_drill(lab)
    in_order(lab)


@pytest.mark.faults
def test_host_powered_off_by_a_killed_drill_is_powered_on(converged: Lab) -> None:
    lab = converged
    lab.await_streaming(60)
    leader = lab.leader()
    with killed_on_exit(lab.start("drill", "leader-poweroff")) as process:
        lab.until(lambda: not running(leader), 60, "the leader's host is off")
        os.kill(process.pid, signal.SIGKILL)
        process.wait(10)
    ran = lab.kbpg("apply-all")
    assert f"power on {leader}" in ran.err
    assert running(leader)
    await_healthy_after_drill(lab)
    in_order(lab)


def await_healthy_after_drill(lab: Lab) -> None:
    """Wait until the cluster is healthy, then drop the drill's database if that was impossible without a primary."""
    lab.await_streaming(90)
    if (lab.directory / ".kbpg" / "drill.json").exists():
        lab.apply()


def running(host: str) -> bool:
    argv = ["docker", "inspect", "--format", "{{.State.Running}}", f"kbpg-{host}"]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout.strip() == "true"


def test_drill_refuses_a_cluster_that_is_not_a_lab(lab: Lab, tmp_path: Path) -> None:
    """An inventory outside the lab's directory is not recognized as a lab, and no host is contacted."""
    inventory = tmp_path / "inventory.yaml"
    inventory.write_bytes(lab.inventory.read_bytes())
    journals = lambda: sorted((lab.directory / ".kbpg" / "journal").glob("*"))  # noqa: E731
    before = journals()
    argv = [*KBPG, "-i", str(inventory), "drill", "leader-poweroff"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2
    assert f"a drill disrupts the cluster, and {inventory} is not a lab inventory" in done.stderr
    assert "--i-mean-it keybuzz" in done.stderr
    assert not (tmp_path / ".kbpg").exists()
    assert journals() == before
    assert {running(host) for host in DB} == {True}


@pytest.mark.drills
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_drills_in_random_order_lose_no_rows(converged: Lab, seed: int) -> None:
    lab = converged
    lab.await_streaming(60)
    minutes = os.environ.get("KBPG_DRILL_MINUTES", "10")
    report = lab.directory / f"drills-{seed}"
    document = drilled(
        lab, "random", "--minutes", minutes, "--seed", str(seed), "--report", str(report),
        timeout=float(minutes) * 60 + 600,
    )  # fmt: skip
    print(f"seed {seed}: {[(d['name'], d['figures']['pooled']['rto']) for d in document['drills']]}")
    assert document["passed"]
    assert sum(d["figures"]["lost"] for d in document["drills"]) == 0
    in_order(lab)


def happened(drill: dict[str, Any]) -> dict[str, str]:
    """Return the drill's events by kind, and print them for their measurements."""
    print(f"{drill['name']}: {json.dumps([drill['figures'], drill['events']])}")
    assert drill["problems"] == []
    assert (drill["figures"]["lost"], drill["figures"]["duplicated"]) == (0, 0)
    return {event["kind"]: event["text"] for event in drill["events"]}


def data(lab: Lab) -> set[str]:
    """Return the entries next to each db host's data directory."""
    return {
        name for text in lab.everywhere("ls /opt/keybuzz/postgres/data", DB).values() for name in text.split()
    }


@pytest.mark.drills
def test_repository_outage_drill(lab: Lab, backed: Path) -> None:
    """The outage lasts as long as diagnose may take to report it."""
    document = drilled(lab, "repository-away", "--minutes", "2", inventory=backed)
    (drill,) = document["drills"]
    events = happened(drill)
    assert "kbpg diagnose" in events["named"]
    assert "all WAL was archived" in events["archived"]
    assert drill["figures"]["pooled"]["errors"] == 0
    in_order(lab, backed)


@pytest.mark.drills
def test_restore_drill_restores_and_undoes(lab: Lab, backed: Path) -> None:
    (drill,) = drilled(lab, "restore", inventory=backed)["drills"]
    events = happened(drill)
    assert {"restored", "returned"} <= set(events)
    assert data(lab) == {"pgdata"}
    in_order(lab, backed)


@pytest.mark.drills
def test_restore_drill_killed_after_the_cutover_is_undone(lab: Lab, backed: Path) -> None:
    """The next command switches back to the original data, which has the rows written after the recovery target."""
    with lab.connect("haproxy-01", 5432, admin=True) as connection:
        connection.execute("drop table if exists kept; create table kept (n int)")
    with killed_on_exit(lab.start("drill", "restore", inventory=backed)) as process:
        assert process.stderr
        assert any("recovery target: " in line for line in process.stderr), "it never got there"
        with lab.connect("haproxy-01", 5432, admin=True) as connection:
            connection.execute("insert into kept values (1)")
        assert any("later ones are absent" in line for line in process.stderr), "nothing was restored"
        os.kill(process.pid, signal.SIGKILL)
    assert lab.one("haproxy-01", 5432, "select count(*) from kept", admin=True) == 0
    ran = lab.apply(backed)
    assert "drill restore was interrupted" in ran.err
    assert lab.one("haproxy-01", 5432, "select count(*) from kept", admin=True) == 1
    lab.await_streaming(60)
    assert data(lab) == {"pgdata"}
    in_order(lab, backed)
