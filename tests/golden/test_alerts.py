"""Each alert fires on its fault and on nothing else, checked with `promtool test rules`."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import groupby

import pytest
from tests.fakes.small_cluster import DATABASES, PROXIES, context
from tests.golden.containers import container, docker, server_image

from kbpg.capabilities.maintenance.state import MaintenanceState, RunRecord, render_metrics
from kbpg.capabilities.monitoring.alerts import alert_rules
from kbpg.capabilities.monitoring.prometheus import RULES, list_scrape_targets, render_prometheus_files

CONTEXT = context(
    "backup: {repositories: [{type: host}]}\nmonitoring: {}\nconsensus: etcd\n"
    "maintenance: {days: [sun], start: '04:00'}\n",
    "name: kb, failsafe_mode: true",
)
LOOK, LOOKS = 30, 150
"""Seconds between scrapes, and the number of scrapes."""
DAY = 86400
Series = Mapping[str, str]
"""Samples by series, as promtool writes them: `1x4` is a 1 and four more."""


def series(metric: str, host: str, value: str | float, **labels: str) -> Series:
    """Return one series. A number stands for a constant value."""
    pairs = {"cluster": "kb", "host": host, **labels}
    written = ", ".join(f"{name}={json.dumps(text)}" for name, text in pairs.items())
    return {f"{metric}{{{written}}}": value if isinstance(value, str) else f"{value}x{LOOKS}"}


def member(host: str, roles: str) -> Series:
    """Return the metrics of a node's Patroni. `roles` has one letter per scrape.

    L is the primary, R a streaming replica, r a replica that is not streaming, and s is stopped.
    """

    def over(metric: str, **values: float) -> Series:
        said = [str(values.get(role, 0)) for role in roles]
        return series(metric, host, " ".join(f"{v}x{len(list(same)) - 1}" for v, same in groupby(said)))

    return {
        **over("patroni_primary", L=1),
        **over("patroni_replica", R=1, r=1, s=1),
        **over("patroni_postgres_running", L=1, R=1, r=1),
        **over("patroni_postgres_streaming", R=1),
        **over("patroni_quorum_standby", R=1, r=1),
        **over("patroni_sync_standby"),
        **over("patroni_is_paused"),
        **over("patroni_xlog_location", L=5e9),
        **over("patroni_xlog_replayed_location", R=5e9, r=5e9),
    }


def proxies(metric: str, value: str | float, **labels: str) -> Series:
    return {key: text for name in PROXIES for key, text in series(metric, name, value, **labels).items()}


def finding(host: str = "px-1", **labels: str) -> Series:
    said = {"id": "drift", "severity": "warning", "on": "db-2", "title": "drift", "remedy": "kbpg apply-all"}
    return series("kbpg_finding", host, 1, **(said | labels))


def healthy() -> dict[str, str]:
    """Return the metrics of a healthy cluster that kbpg monitors continuously."""
    found: dict[str, str] = {}
    for target in list_scrape_targets(CONTEXT.inventory):
        found |= series("up", target.host.name, 1, job=target.job)
    for name in DATABASES:
        found |= member(name, ("L" if name == "db-1" else "R") * LOOKS)
        found |= series("patroni_dcs_last_seen", name, f"0+{LOOK}x{LOOKS}")
        found |= series("patroni_failsafe_mode_is_active", name, 0)
        found |= series("pg_stat_activity_count", name, 20, datname="kb")
        found |= series("pg_settings_max_connections", name, 330)
        found |= transaction(name, 2)
        found |= series("pg_stat_archiver_last_archive_age", name, 30)
        found |= series("pg_up", name, 1)
        found |= series("pg_database_wraparound_age_datfrozenxid_seconds", name, 1e6, datname="kb")
    found |= proxies("haproxy_backend_active_servers", 1, proxy="primary")
    found |= proxies("haproxy_backend_active_servers", 2, proxy="replicas")
    found |= proxies("pgbouncer_up", 1, job="pgbouncer")
    found |= proxies("pgbouncer_pools_client_maxwait_seconds", 0, database="kb")
    found |= proxies("kbpg_check_finished_seconds", f"0+{LOOK}x{LOOKS}")
    found |= proxies("kbpg_check_every_seconds", 300)
    found |= proxies("kbpg_backup_newest_seconds", 0)
    found |= proxies("kbpg_backup_proof_seconds", 0)
    found |= proxies("kbpg_certificate_expires_seconds", 100 * DAY, name="db-1")
    for name in (*DATABASES, *PROXIES):
        found |= disk(name, 5e10)
        found |= disk(name, 1e7, device="/dev/sda2", mountpoint="/boot")
    return found


def transaction(host: str, seconds: float) -> Series:
    labels = {"state": "idle in transaction", "datname": "kb", "usename": "app"}
    return series("pg_stat_activity_max_tx_duration", host, seconds, **labels)


def disk(host: str, free: str | float, *, device: str = "/dev/sda1", mountpoint: str = "/") -> Series:
    where = {"device": device, "mountpoint": mountpoint}
    return {
        **series("node_filesystem_size_bytes", host, 1e11, **where),
        **series("node_filesystem_avail_bytes", host, free, **where),
    }


def inodes(host: str, free: float, total: float) -> Series:
    where = {"device": "/dev/sda1", "mountpoint": "/"}
    return {
        **series("node_filesystem_files", host, total, **where),
        **series("node_filesystem_files_free", host, free, **where),
    }


def space_left(days: int, *, on: str = "db-1", disk: str = "data disk") -> Series:
    return proxies("kbpg_space_remaining_seconds", days * DAY, on=on, disk=disk)


def maintenance(result: str | None, *, host: str = "db-1", updated: int = 0, deadline: int = DAY) -> Series:
    """Return the metrics that kbpg writes for this state."""
    at = datetime.fromtimestamp(updated, UTC)
    state = MaintenanceState(
        schedule=CONTEXT.inventory.maintenance,
        updated=at,
        deadline=datetime.fromtimestamp(deadline, UTC),
        last_run=RunRecord(started=at, result=result) if result else None,
    )
    found: dict[str, str] = {}
    for name, label, value in re.findall(r'(?m)^(\w+)(?:\{result="(\w+)"\})? (\S+)$', render_metrics(state)):
        found |= series(name, host, float(value), **({"result": label} if label else {}))
    return found


def off(*names: str) -> Series:
    """Return the metrics of hosts that are powered off after the first scrape, so that their series go stale."""
    mine = {key for key in healthy() for name in names if f'host="{name}"' in key}
    return {key: f"1 0x{LOOKS}" if key.startswith("up{") else "1 stale" for key in mine}


# --- Each fault and the alerts that it fires, by name and, where relevant, host ------------------


NO_LEADER = proxies("haproxy_backend_active_servers", 0, proxy="primary")
STANDS = series("pg_stat_archiver_last_archive_age", "db-1", f"0+{LOOK}x{LOOKS}")
"""WAL archiving has stalled."""
NEVER = " ".join(["NaN"] * (LOOKS + 1))
"""The archive age of a node that has never archived."""
SOME = f"0+6e6x20 {20 * 6e6}x{LOOKS}"
"""WAL positions for ten minutes of writes, followed by none."""

FAULTS: Mapping[str, tuple[Series, tuple[str, ...]]] = {
    "no quorum": (
        {**off("db-2", "db-3"), **member("db-1", "r" * LOOKS), **NO_LEADER},
        ("HostDown db-2", "HostDown db-3", "NoSyncStandby", "NoWrites", "ReplicaMissing db-1"),
    ),
    "everything is off": (
        off(*DATABASES, *PROXIES),
        (*(f"HostDown {name}" for name in (*DATABASES, *PROXIES)), "NoWrites"),
    ),
    "a former leader goes on": (member("db-3", "L" * LOOKS), ("TwoLeaders",)),
    "the leader's host is off, another node leads": (
        {**off("db-1"), **member("db-2", "L" * LOOKS)},
        ("HostDown db-1",),
    ),
    "a proxy's host is off": (off("px-1"), ("HostDown px-1",)),
    "HAProxy is stopped": (
        {
            **series("up", "px-1", 0, job="haproxy"),
            **series("haproxy_backend_active_servers", "px-1", "stale", proxy="primary"),
        },
        ("ProxyDown px-1",),
    ),
    "PgBouncer is stopped": (series("pgbouncer_up", "px-2", 0, job="pgbouncer"), ("ProxyDown px-2",)),
    "one proxy is cut off from the leader": (
        series("haproxy_backend_active_servers", "px-2", 0, proxy="primary"),
        ("ProxyWithoutLeader px-2",),
    ),
    "a replica's container is stopped": (
        {
            **dict.fromkeys(member("db-2", "R"), "stale"),
            **series("up", "db-2", 0, job="patroni"),
        },
        ("ReplicaMissing db-2",),
    ),
    "a replica's PostgreSQL does not start": (
        {
            **member("db-3", "s" * LOOKS),
            **series("pg_up", "db-3", 0),
            **series("patroni_postgres_streaming", "db-3", "stale"),
        },
        ("ReplicaMissing db-3",),
    ),
    "no replica keeps up": (
        {**member("db-2", "s" * LOOKS), **member("db-3", "s" * LOOKS)},
        ("NoSyncStandby", "ReplicaMissing db-2", "ReplicaMissing db-3"),
    ),
    "both standbys run, but neither streams": (
        {**member("db-2", "r" * LOOKS), **member("db-3", "r" * LOOKS)},
        ("NoSyncStandby", "ReplicaMissing db-2", "ReplicaMissing db-3"),
    ),
    "a disk hangs": (series("kbpg_node_stall_seconds", "db-1", 99, cause="disk"), ("NodeStalled db-1",)),
    "a primary has fenced itself": (series("kbpg_node_recent_fencings", "db-2", 1), ("PrimaryFenced db-2",)),
    "replay is paused": (series("kbpg_node_replay_delay_seconds", "db-2", 99), ("ReplicaStale db-2",)),
    "the old version does not follow": (
        series("pg_replication_slots_active", "db-1", 0, slot_name="kbpg_upgrade_0_18_0"),
        ("UpgradeUndoLost",),
    ),
    "a checksum fails, and a crash resets the count": (
        series("pg_checksum_last_failure_seconds", "db-2", f"0x39 1200x2 0x{LOOKS}"),
        ("ChecksumFailure db-2",),
    ),
    "no checksum has failed": (series("pg_checksum_last_failure_seconds", "db-2", 0), ()),
    "a page is still damaged": (finding(id="checksum-failure", on="db-2"), ("ChecksumFailure db-2",)),
    "a lock queue": (series("kbpg_node_lock_waiters", "db-1", 50), ("LockQueue db-1",)),
    "an application leaks connections": (
        series("haproxy_backend_sessions_total", "px-1", f"0+1x{LOOKS}", proxy="refused"),
        ("DirectConnectionsRefused px-1",),
    ),
    "the horizon is held": (finding(id="freeze-overdue"), ("FreezeOverdue",)),
    "a sequence runs out": (finding(id="sequence-limit"), ("SequenceNearLimit",)),
    "multixacts run out": (
        series("pg_database_wraparound_age_datminmxid_seconds", "db-1", 1e9, datname="kb"),
        ("MultixactIdsWearOut",),
    ),
    "replay is slow": (series("patroni_xlog_replayed_location", "db-2", 4.9e9), ("ReplicaLag db-2",)),
    "a pool is full": (
        series("pgbouncer_pools_client_maxwait_seconds", "px-1", 9, database="kb"),
        ("PoolerQueue px-1",),
    ),
    "many connections": (
        series("pg_stat_activity_count", "db-1", 300, datname="kb"),
        ("ConnectionsNearlyUsedUp db-1",),
    ),
    "a transaction is left open": (transaction("db-1", 900), ("IdleTransaction db-1",)),
    "a disk is nearly full": (disk("db-2", 9e9), ("DiskNearlyFull db-2",)),
    "few inodes are free": (inodes("db-2", 119, 1e6), ("InodesNearlyUsedUp db-2",)),
    "a file system has no fixed number of inodes": (inodes("db-2", 0, 0), ()),
    "a disk fills fast": (disk("db-1", f"3e10-6e7x{LOOKS}"), ("DiskFullSoon db-1",)),
    "vacuum does not keep up": (
        series("pg_database_wraparound_age_datfrozenxid_seconds", "db-1", 6e8, datname="kb"),
        ("TransactionIdsWearOut",),
    ),
    "the primary runs in failsafe mode": (
        series("patroni_failsafe_mode_is_active", "db-1", 1),
        ("FailsafeActive",),
    ),
    "a replica cannot reach etcd": (series("patroni_dcs_last_seen", "db-2", 0), ("EtcdUnreachable db-2",)),
    "Patroni is paused": (series("patroni_is_paused", "db-1", 1), ("Paused",)),
    "an exporter is stopped": (series("up", "db-3", 0, job="postgresql"), ("TargetDown db-3",)),
    "a certificate ends": (
        proxies("kbpg_certificate_expires_seconds", 9 * DAY, name="db-1"),
        ("CertificateEnds",),
    ),
    "kbpg looks no more": (proxies("kbpg_check_finished_seconds", 60), ("KbpgSilent",)),
    "backups fail": (proxies("kbpg_backup_newest_seconds", -2 * DAY), ("BackupTooOld",)),
    "proofs fail": (proxies("kbpg_backup_proof_seconds", -9 * DAY), ("ProofTooOld",)),
    "all data disks fill up": (space_left(29) | space_left(20, on="db-2"), ("SpaceRunningOut",)),
    "a repository is too full": (space_left(0, disk="repository 1"), ("SpaceRunningOut",)),
    "the archive is away": (
        {**STANDS, **series("patroni_xlog_location", "db-1", f"0+6e6x{LOOKS}")},
        ("WalNotArchived db-1",),
    ),
    "the archive is away, and later nobody writes any more": (
        {**STANDS, **series("patroni_xlog_location", "db-1", SOME)},
        ("WalNotArchived db-1",),
    ),
    "the primary writes and has never archived": (
        {
            **series("pg_stat_archiver_last_archive_age", "db-1", NEVER),
            **series("patroni_xlog_location", "db-1", SOME),
        },
        ("WalNotArchived db-1",),
    ),
    "an idle primary fails to archive its first segment": (
        {
            **series("pg_stat_archiver_last_archive_age", "db-1", NEVER),
            **series("pg_stat_archiver_failed_count", "db-1", f"0+1x{LOOKS}"),
        },
        ("WalNotArchived db-1",),
    ),
    "the exporter cannot log in": (series("pg_up", "db-1", 0), ("ExporterCannotConnect db-1",)),
    "a finding": (finding(), ("KbpgFinding db-2",)),
    "maintenance has failed": (
        maintenance("failed") | maintenance("failed", host="db-2") | finding(id="maintenance-failed"),
        ("MaintenanceFailed",),
    ),
    "maintenance was skipped, which one host has missed": (
        maintenance("skipped", updated=60) | maintenance("done", host="db-2"),
        ("MaintenanceSkipped",),
    ),
    "maintenance has never run": (maintenance(None, deadline=600), ("MaintenanceMissed",)),
    "maintenance was killed": (maintenance("running", deadline=600), ("MaintenanceMissed",)),
    "the same finding from both proxies": (finding() | finding("px-2"), ("KbpgFinding db-2",)),
}
"""By title: the differences from a healthy cluster, and the alerts that must fire."""

PEACE: Mapping[str, Series] = {
    "all is well": {},
    "space for a month": space_left(30),
    "temporary files take the space for half an hour": proxies(
        "kbpg_space_remaining_seconds", "9e6x9 0x60 9e6x80", disk="data disk"
    ),
    "an old forecast on a proxy that was down": {
        **series("kbpg_space_remaining_seconds", "px-2", 0, disk="data disk"),
        **series("kbpg_check_finished_seconds", "px-2", 0),
    },
    "a switchover": {
        # One scrape finds no primary, and a waiting PgBouncer client
        **member("db-1", "L" * 100 + "s" + "R" * 50),
        **member("db-2", "R" * 101 + "L" * 50),
        **proxies("haproxy_backend_active_servers", "1x99 0 1x50", proxy="primary"),
        **proxies("pgbouncer_pools_client_maxwait_seconds", "0x99 9 0x50", database="kb"),
        # kbpg checked at that moment, and again after five minutes
        **proxies("kbpg_finding", "_x98 1x9 stale", id="no-leader", severity="critical", on="cluster"),
        # A replica's archive age does not count
        **series("pg_stat_archiver_last_archive_age", "db-2", f"0+{LOOK}x100 1x50"),
    },
    "each node is restarted": {
        **member("db-1", "L" * 120 + "s" + "L" * 30),
        **member("db-2", "R" * 100 + "sss" + "R" * 48),
        **member("db-3", "R" * 110 + "sss" + "R" * 38),
        **series("up", "db-2", "1x99 0x1 1x50", job="patroni"),
        **series("up", "db-3", "1x109 0x1 1x40", job="patroni"),
        **series("up", "px-1", "1x129 0 1x20", job="haproxy"),
        **series("pgbouncer_up", "px-1", "1x129 0 1x20", job="pgbouncer"),
    },
    "nobody writes, so that nothing is archived": STANDS,
    "an idle primary has had nothing to archive yet": series(
        "pg_stat_archiver_last_archive_age", "db-1", NEVER
    ),
    "a replica's archiver fails": {
        **series("pg_stat_archiver_last_archive_age", "db-2", NEVER),
        **series("pg_stat_archiver_failed_count", "db-2", f"0+1x{LOOKS}"),
    },
    "etcd elects a leader": {
        **series("patroni_failsafe_mode_is_active", "db-1", "0x99 1 0x50"),
        **series("patroni_dcs_last_seen", "db-1", f"0+{LOOK}x99 {99 * LOOK} {101 * LOOK}+{LOOK}x50"),
    },
    "maintenance is running": maintenance("running"),
    "maintenance has succeeded, which one host has missed": {
        **maintenance("done", updated=60),
        **maintenance("failed", host="db-2", deadline=30),
    },
    "maintenance starts at the second attempt": {
        **maintenance("done"),
        **series("kbpg_maintenance_result", "db-1", "1x22 0x128", result="skipped"),
    },
    "the exporter reconnects": series("pg_up", "db-1", "1x99 0x2 1x50"),
    "nobody ever runs the check": {key: "_" for key in healthy() if key.startswith("kbpg_")},
    "an old file of findings on a proxy that was away": {
        **finding("px-2"),
        **series("kbpg_check_finished_seconds", "px-2", 0),
    },
    "findings that are mere notices, or have an alarm of their own": {
        **finding(severity="notice"),
        **finding(id="backup-late"),
    },
}
"""By title: differences from a healthy cluster that must not fire any alert."""


def case(title: str, differs: Series, fires: Sequence[str] = ()) -> dict[str, object]:
    """Return a promtool test case in which exactly these alerts fire at some time."""
    expected = []
    for name, _, host in (each.partition(" ") for each in fires):
        labels = {"alertname": name} | ({"host": host} if host else {})
        written = ", ".join(f"{key}={json.dumps(value)}" for key, value in labels.items())
        expected.append({"labels": f"{{{written}}}", "value": 1})
    fired = 'group by (alertname, host) (max_over_time(ALERTS{alertstate="firing"}[2h]))'
    return {
        "name": title,
        "interval": f"{LOOK}s",
        "input_series": [{"series": s, "values": v} for s, v in (healthy() | dict(differs)).items()],
        "promql_expr_test": [{"expr": fired, "eval_time": f"{LOOK * LOOKS}s", "exp_samples": expected}],
    }


def wrong_with(cases: Iterable[Mapping[str, object]]) -> str:
    """Return promtool's failures for these cases, or an empty string. It needs a writable directory."""
    wanted = {"rule_files": [RULES], "evaluation_interval": f"{LOOK}s", "tests": list(cases)}
    given = {
        f"/alarms/{RULES}": render_prometheus_files(CONTEXT)[RULES].decode(),
        "/alarms/tests.yml": json.dumps(wanted),
    }
    command = ("promtool", "test", "rules", "/alarms/tests.yml")
    with container(server_image(), command, given, "--tmpfs", "/tmp:mode=1777") as name:
        done = docker("start", "-a", name, deadline=500)
        return "" if done.returncode == 0 else (done.stdout + done.stderr).decode()


@pytest.mark.docker
def test_each_fault_fires_exactly_its_alerts() -> None:
    assert wrong_with(case(title, *fault) for title, fault in FAULTS.items()) == ""


@pytest.mark.docker
def test_no_alert_fires_without_a_fault() -> None:
    assert wrong_with(case(title, differs) for title, differs in PEACE.items()) == ""


@pytest.mark.docker
def test_a_wrong_expectation_would_be_noticed() -> None:
    differs, _ = FAULTS["Patroni is paused"]
    assert 'alertname="Paused"' in wrong_with([case("paused", differs)])
    assert 'alertname="NoWrites"' in wrong_with([case("healthy", {}, ["NoWrites"])])


@pytest.mark.docker
def test_label_values_appear_verbatim_in_annotations() -> None:
    odd = '{{ $value }} <b>"no"</b> \\n'
    wanted = {
        "eval_time": "30m",
        "alertname": "KbpgFinding",
        "exp_alerts": [
            {
                "exp_labels": {
                    "cluster": "kb",
                    "id": "drift",
                    "severity": "warning",
                    "on": "db-2",
                    "host": "db-2",
                    "title": odd,
                    "remedy": odd,
                },
                "exp_annotations": {
                    "summary": f"db-2: {odd}",
                    "cause": "kbpg diagnose shows the details and the impact",
                    "runbook": odd,
                },
            }
        ],
    }
    given = case("odd texts", finding(title=odd, remedy=odd), ["KbpgFinding db-2"])
    assert wrong_with([{**given, "alert_rule_test": [wanted]}]) == ""


def test_every_alert_has_a_fault_that_fires_it() -> None:
    fired = {each.partition(" ")[0] for _, names in FAULTS.values() for each in names}
    assert fired == {alarm.name for alarm in alert_rules(CONTEXT.inventory)}
