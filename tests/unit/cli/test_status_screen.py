"""The status screen and its headline, for realistic cluster states."""

import json
from dataclasses import replace
from datetime import datetime
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from kbpg.cli.console import WIDTH, to_plain_text
from kbpg.cli.inspecting.status_screen import SCREEN_HEIGHT, format_status_screen, status_to_json
from kbpg.cluster.assessment.rules import find_problems
from kbpg.cluster.assessment.state import (
    ClusterState,
    MemberStatus,
    PoolStatus,
    ProxyStatus,
    format_replication_lag,
)
from kbpg.cluster.assessment.verdict import Assessment, ClusterVerdict
from kbpg.health.status import ClusterStatus, DowntimePrediction, Endpoints
from kbpg.services.quorum import ConsensusSummary

# Noon wherever the test runs
NOON = datetime(2026, 11, 23, 12, 0, 0).astimezone()
LOST = "connection to 10.0.0.122:22 timed out after 2.5 s"


def leader(name: str = "db-master-01", address: str = "10.0.0.120", **more: Any) -> MemberStatus:
    known = {"timeline": 3, "postgresql": "16.11", "patroni": "4.1.5", "answers": True, "read_only": False}
    return MemberStatus(name, address, "leader", "running", **{**known, **more})


def replica(number: int, **more: Any) -> MemberStatus:
    known = {
        "timeline": 3,
        "lag_bytes": 0,
        "lag_seconds": 0.0,
        "sync": True,
        "postgresql": "16.11",
        "patroni": "4.1.5",
        "answers": True,
        "read_only": True,
    }
    name, address = f"db-slave-{number:02d}", f"10.0.0.{120 + number}"
    return MemberStatus(name, address, "replica", "streaming", **{**known, **more})


def proxy(number: int, **more: Any) -> ProxyStatus:
    pools = (
        PoolStatus("keybuzz", "kb_app", 12, 0, 3, 5, 0.0),
        PoolStatus("postgres", "pgbouncer_auth", 0, 0, 0, 1, 0.0),
    )
    readers = ("db-slave-01", "db-slave-02")
    known = {
        "routes_to": ("db-master-01",),
        "reads_from": readers,
        "paused": False,
        "pools": pools,
        "pgbouncer_version": "1.24.1",
    }
    return ProxyStatus(f"haproxy-{number:02d}", f"10.0.0.1{number}", True, True, **{**known, **more})


def unreachable(member: MemberStatus) -> MemberStatus:
    return MemberStatus(member.name, member.address, "unknown", "unreachable", problem=LOST)


def assessed(state: ClusterState) -> Assessment:
    streaming = {
        each.name: "sync" if each.sync else "async" for each in state.members if each.state == "streaming"
    }
    state = replace(state, sync_states=streaming)
    return Assessment(state, tuple(find_problems(state)))


def changed(status: ClusterStatus, **values: Any) -> ClusterStatus:
    return replace(status, health=assessed(replace(status.health.state, **values)))


HEALTHY = ClusterStatus(
    "keybuzz",
    NOON,
    assessed(
        ClusterState(
            "db-master-01",
            None,
            (leader(), replica(1), replica(2)),
            (proxy(1), proxy(2)),
            ConsensusSummary("db-master-01", True, 4, 3, 3),
            rpo_zero=True,
            paused=False,
        )
    ),
    endpoints=Endpoints(("10.0.0.11", "10.0.0.12"), 6432, 5432, 5433),
    predicted=(
        DowntimePrediction("postgresql-crash", "PostgreSQL crashes on the primary", 0.55, 5.25, 1.75),
        DowntimePrediction("leader-power-cut", "the primary's host loses power", 18.55, 25.75, 21.9),
        DowntimePrediction(
            "leader-network-cut", "the primary's host is cut off from the network", 18.55, 25.75, 21.9
        ),
        DowntimePrediction("switchover", "planned switchover", 1.55, 10.25, 1.85),
    ),
)
GONE = changed(
    HEALTHY,
    leader=None,
    problem="no node claims to be the primary",
    members=(
        unreachable(leader()),
        replica(1, lag_bytes=None, lag_seconds=None, sync=None),
        replace(replica(2, lag_bytes=None, lag_seconds=None, sync=None), state="running"),
    ),
    proxies=(proxy(1, routes_to=()), proxy(2, routes_to=())),
    consensus=ConsensusSummary("db-slave-01", True, 5, 3, 2, ("db-master-01",)),
    rpo_zero=None,
)
HOST_LOST = changed(
    HEALTHY,
    members=(leader(), replica(1), unreachable(replica(2))),
    consensus=ConsensusSummary("db-master-01", True, 4, 3, 2, ("db-slave-02",)),
)
LAGGING = changed(
    HEALTHY,
    members=(
        leader(),
        replica(1),
        replica(2, sync=False, lag_bytes=50 * 1024**2, lag_seconds=73.4, replay_paused=False),
    ),
)
POOL_PAUSED = changed(HEALTHY, proxies=(proxy(1, paused=True), proxy(2)))
TWO = changed(
    HEALTHY,
    leader=None,
    problem="db-master-01 and db-slave-01 each claim to be the primary",
    members=(leader(), leader("db-slave-01", "10.0.0.121", timeline=4), replica(2)),
    proxies=(proxy(1), proxy(2, routes_to=("db-master-01", "db-slave-01"))),
    rpo_zero=None,
)
PAUSED = changed(HEALTHY, paused=True)
ALONE = changed(
    HEALTHY,
    members=(leader(), unreachable(replica(1)), unreachable(replica(2))),
    proxies=(
        ProxyStatus("haproxy-01", "10.0.0.11", None, None, problem=LOST),
        proxy(2, paused=True, pools=(PoolStatus("keybuzz", "kb_app", 3, 40, 3, 0, 12.5),)),
    ),
    consensus=ConsensusSummary(None, False, 4, 3, 1, ("db-slave-01", "db-slave-02"), ("db-master-01",)),
    rpo_zero=False,
)
PROMOTING = changed(HEALTHY, members=(leader(read_only=True), replica(1), replica(2)))
BARE = ClusterStatus(
    "keybuzz",
    NOON,
    assessed(
        ClusterState(
            None,
            "Patroni is not responding on any host",
            tuple(unreachable(member) for member in HEALTHY.health.state.members),
            tuple(
                ProxyStatus(each.name, each.address, None, None, problem=LOST)
                for each in HEALTHY.health.state.proxies
            ),
        )
    ),
)
UPGRADING = changed(
    HEALTHY,
    members=(leader(), replica(1), replica(2, postgresql="16.14", patroni="4.1.6", pending_restart=True)),
)
ALL = {
    "healthy": (HEALTHY, ClusterVerdict.HEALTHY),
    "leader-gone": (GONE, ClusterVerdict.DOWN),
    "one-host-unreachable": (HOST_LOST, ClusterVerdict.DEGRADED),
    "replica-lagging": (LAGGING, ClusterVerdict.DEGRADED),
    "pgbouncer-paused": (POOL_PAUSED, ClusterVerdict.DEGRADED),
    "two-leaders": (TWO, ClusterVerdict.DOWN),
    "patroni-paused": (PAUSED, ClusterVerdict.DEGRADED),
    "leader-alone": (ALONE, ClusterVerdict.DEGRADED),
    "still-read-only": (PROMOTING, ClusterVerdict.DOWN),
    "nothing-answers": (BARE, ClusterVerdict.UNKNOWN),
    "mixed-versions": (UPGRADING, ClusterVerdict.HEALTHY),
}


@pytest.mark.parametrize("name", ALL)
def test_a_screen(name: str, snapshot: SnapshotAssertion) -> None:
    status, verdict = ALL[name]
    assert status.health.verdict is verdict
    assert to_plain_text(format_status_screen(status)) == snapshot


@pytest.mark.parametrize("name", ALL)
def test_a_screen_fits(name: str) -> None:
    shown = format_status_screen(ALL[name][0])
    assert len(shown) <= SCREEN_HEIGHT
    assert max(len(line.text) for line in shown) <= WIDTH


def test_long_names_and_addresses_fit_too() -> None:
    members = tuple(
        replace(m, name=f"{m.name}-{'x' * 40}", address="fd00:1234:5678:9abc:def0:1234:5678:9abc")
        for m in HOST_LOST.health.state.members
    )
    status = changed(HOST_LOST, members=members, leader=members[0].name)
    shown = format_status_screen(status)
    assert status.health.state.accepts_writes
    assert max(len(line.text) for line in shown) <= WIDTH
    assert any("streaming" in line.text for line in shown)


def test_headline_summarizes_the_cluster_state() -> None:
    first = {name: format_status_screen(status)[0].text for name, (status, _) in ALL.items()}
    assert first["healthy"] == "healthy: primary db-master-01, 2/2 replicas streaming, RPO 0"
    assert first["leader-gone"] == "down: there is no primary; db-master-01 unreachable"
    assert first["two-leaders"].startswith("down: two primaries, db-master-01 and db-slave-01 each claim")
    assert first["pgbouncer-paused"].endswith("; PgBouncer on haproxy-01 is paused")


@pytest.mark.parametrize(("count", "ending"), [(1, "; 1 problem"), (2, "; 2 problems")])
def test_headline_counts_problems_whose_titles_do_not_fit(count: int, ending: str) -> None:
    paused = tuple(replace(proxy(n, paused=True), name=f"haproxy-{n}-{'x' * 40}") for n in range(count))
    status = changed(HEALTHY, proxies=paused)
    assert format_status_screen(status)[0].text == f"degraded: {status.health.summary}{ending}"


def test_problems_that_do_not_fit_on_the_screen_are_counted() -> None:
    members = tuple(unreachable(replace(replica(1), name=f"db-{n:02d}")) for n in range(40))
    shown = [line.text for line in format_status_screen(changed(HEALTHY, members=(leader(), *members)))]
    assert sum("unreachable: connection to" in text for text in shown) == 1
    assert "and 40 more" in shown  # commits wait too, because no replica streams
    assert shown[0].endswith("commits wait for a replica")
    assert shown[-2].startswith("hint: kbpg diagnose")
    assert shown[-1].endswith("kbpg failover --to db-master-01 --accept-loss")


@pytest.mark.parametrize(
    ("member", "lags"),
    [
        (replica(2, lag_bytes=16 * 1024**2), False),
        (replica(2, lag_bytes=16 * 1024**2 + 1), True),
        (replica(2, lag_bytes=8192, lag_seconds=9.9), False),
        (replica(2, lag_bytes=8192, lag_seconds=10.1), True),
        (replica(2, lag_bytes=0, lag_seconds=500.0), False),
        (replica(2, lag_bytes=None, lag_seconds=None), False),
    ],
)
def test_replica_lag_thresholds(member: MemberStatus, lags: bool) -> None:
    status = changed(HEALTHY, members=(leader(), replica(1), member))
    assert [problem.title for problem in status.health.listed_problems] == (
        ["db-slave-02 is lagging"] if lags else []
    )


@pytest.mark.parametrize(
    ("lag_bytes", "lag_seconds", "text"),
    [
        (None, None, "-"),
        (0, 0.0, "0 B, 0 ms"),
        (1023, 0.0126, "1023 B, 13 ms"),
        (1024, None, "1.0 kB"),
        (5 * 1024**3, 59.94, "5.0 GB, 59.9 s"),
        (3 * 1024**4, 60.0, "3.0 TB, 1 min"),
    ],
)
def test_replication_lag_format(lag_bytes: int | None, lag_seconds: float | None, text: str) -> None:
    assert format_replication_lag(replica(1, lag_bytes=lag_bytes, lag_seconds=lag_seconds)) == text


def test_asynchronous_cluster_is_healthy_and_reports_nonzero_rpo() -> None:
    status = changed(HEALTHY, synchronous=False, rpo_zero=False)
    assert status.health.verdict is ClusterVerdict.HEALTHY
    assert status.health.summary == "primary db-master-01, 2/2 replicas streaming, RPO not 0"


def test_missing_synchronous_standby_blocks_commits_or_raises_rpo() -> None:
    alone = changed(HEALTHY, members=(leader(), replica(1, sync=False), replica(2, sync=False)))
    assert [problem.title for problem in alone.health.listed_problems] == ["commits are blocked"]
    unsafe = changed(alone, rpo_zero=False)
    assert [problem.title for problem in unsafe.health.listed_problems] == ["RPO is not 0"]


def test_primary_that_rejects_kbpg_login_still_accepts_writes() -> None:
    refusing = leader(read_only=None, postgresql=None, refused="password authentication failed")
    status = changed(HEALTHY, members=(refusing, *HEALTHY.health.state.members[1:]))
    assert status.health.state.accepts_writes
    assert [problem.title for problem in status.health.listed_problems] == [
        "PostgreSQL on db-master-01 rejects kbpg's login"
    ]


def test_primary_with_unresponsive_postgresql_is_down() -> None:
    status = changed(HEALTHY, members=(leader(answers=False), *HEALTHY.health.state.members[1:]))
    assert status.health.verdict is ClusterVerdict.DOWN
    headline = format_status_screen(status)[0].text
    assert "is the primary but does not accept writes, PostgreSQL is not responding" in headline
    assert not headline.endswith("…")


def test_slow_node_may_be_the_primary_unless_haproxy_rules_it_out() -> None:
    late = MemberStatus("db-master-01", "10.0.0.120", "unknown", "late", problem="no response within 2 s")
    silent = tuple(proxy(n, routes_to=None, haproxy_problem="no response within 2 s") for n in (1, 2))
    status = changed(GONE, members=(late, *GONE.health.state.members[1:]), proxies=silent)
    assert status.health.verdict is ClusterVerdict.UNKNOWN
    assert not status.health.state.accepts_writes
    assert format_status_screen(status)[0].text.startswith(
        "unknown: none of the responding nodes is the primary; db-master-01 is not responding"
    )
    assert changed(status, proxies=GONE.health.state.proxies).health.verdict is ClusterVerdict.DOWN
    refuses = replace(late, state="no answer")
    assert (
        changed(status, members=(refuses, *GONE.health.state.members[1:])).health.verdict
        is ClusterVerdict.DOWN
    )


def test_the_document_is_plain_json_with_the_documented_keys() -> None:
    found = json.loads(json.dumps(status_to_json(POOL_PAUSED)))
    assert (found["status"], found["serves"], found["leader"]) == ("degraded", True, "db-master-01")
    assert found["problems"] == [
        {
            "title": "PgBouncer on haproxy-01 is paused",
            "detail": "clients wait until RESUME or ENABLE is run on its admin console",
        }
    ]
    assert found["members"][1]["lag_seconds"] == 0.0
    assert found["proxies"][0]["pools"][0]["clients_active"] == 12
    assert datetime.fromisoformat(found["at"]) == NOON


@pytest.mark.parametrize(
    ("reads", "fallback", "line"),
    [
        ((("db-slave-01", "db-slave-02"),) * 2, "primary", "db-slave-01, db-slave-02"),
        (
            (("db-slave-01", "db-slave-02"), ("db-slave-01",)),
            "primary",
            "db-slave-01, db-slave-02; haproxy-02: db-slave-01",
        ),
        (((), ()), "primary", "the primary (no replica available)"),
        (((), ()), "none", "no replica available"),
        ((("db-slave-01",), None), "none", "db-slave-01"),
    ],
)
def test_screen_shows_which_nodes_serve_reads(
    reads: tuple[tuple[str, ...] | None, ...], fallback: str, line: str
) -> None:
    proxies = tuple(proxy(number, reads_from=nodes) for number, nodes in enumerate(reads, 1))
    endpoints = Endpoints(("10.0.0.11",), 6432, 5432, 5433, "keybuzz_ro", fallback)
    shown = [
        each.text
        for each in format_status_screen(replace(changed(HEALTHY, proxies=proxies), endpoints=endpoints))
    ]
    assert [text for text in shown if text.startswith("reads")] == [f"reads      {line}"]
