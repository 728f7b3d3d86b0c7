"""The alarms: when each fires, what it says, and which ones keep quiet beside which others.

Few, so that nobody switches them off: none fires in a planned switchover or restart, and one fault gives one alarm.
Most such exclusions stand in the expressions, as a Prometheus of the user's own has an Alertmanager of its own.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from string import Template
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kbpg.inventory.model import Inventory

CRITICAL = "critical"
"""Clients notice, or data is at risk."""
WARNING = "warning"
"""Nobody notices yet."""
OF_FINDING = ""
"""The severity is that of kbpg's finding."""

MINUTE, HOUR, DAY = 60, 3600, 86400
SEGMENT = 16 << 20
"""Bytes of a file of WAL."""
DISKS = 'mountpoint!~"/boot.*"'
"""File systems that anything grows on; a full /boot is not the cluster's business."""
TOLD = "backup-late|certificate-expires|patroni-paused"
"""Findings that have an alarm of their own here."""


@dataclass(frozen=True)
class Alarm:
    """One alarm: it fires once `when`, in PromQL, has held for `seconds`.

    In `when`, `$here` stands for the matcher of the cluster, `$disks` for `DISKS`, others for an entry of `numbers`.
    `summary` says what is wrong and where, `cause` why that may be, `runbook` what to do; in them `{{ … }}` is
    Prometheus's.
    """

    name: str
    seconds: int
    severity: str
    when: str
    summary: str
    cause: str
    runbook: str
    numbers: Mapping[str, int] = field(default_factory=dict)

    def rule(self, cluster: str) -> dict[str, Any]:
        """Return the rule as Prometheus reads it."""
        expression = Template(self.when).substitute(self.numbers, here=f'cluster="{cluster}"', disks=DISKS)
        labels = {"cluster": cluster} | ({"severity": self.severity} if self.severity else {})
        return {
            "alert": self.name,
            "expr": " ".join(expression.split()),
            "for": f"{self.seconds}s",
            "labels": labels,
            "annotations": {"summary": self.summary, "cause": self.cause, "runbook": self.runbook},
        }


ALWAYS = (
    Alarm(
        "NoWrites",
        MINUTE,
        CRITICAL,
        '(max(haproxy_backend_active_servers{$here, proxy="primary"}) or vector(0)) == 0',
        "Nobody can write: no proxy finds a leader",
        "the db hosts have no quorum, no node is fit to lead, or both proxies are down",
        "kbpg diagnose",
    ),
    Alarm(
        "TwoLeaders",
        MINUTE,
        CRITICAL,
        "sum(patroni_primary{$here}) > 1",
        "{{ $value }} nodes say that they lead",
        "a former leader does not notice that another one has taken over",
        "kbpg diagnose",
    ),
    Alarm(
        "HostDown",
        3 * MINUTE,
        CRITICAL,
        "max by (host) (up{$here}) == 0",
        "{{ $labels.host }} does not answer",
        "the host is off or cut off; the others do its work, and the next failure may stop the cluster",
        "start {{ $labels.host }} again; if it lost its disk: kbpg apply-all",
    ),
    Alarm(
        "ProxyDown",
        MINUTE,
        CRITICAL,
        """
        min by (host, job) (pgbouncer_up{$here} == 0 or up{$here, job="haproxy"} == 0)
        and on (host) max by (host) (up{$here}) == 1
        """,
        "{{ $labels.job }} on {{ $labels.host }} does not answer",
        "its container was stopped or cannot start; clients that use this proxy get no connection",
        "kbpg apply-all --limit {{ $labels.host }}",
    ),
    Alarm(
        "ProxyWithoutLeader",
        MINUTE,
        WARNING,
        """
        min by (host) (haproxy_backend_active_servers{$here, proxy="primary"}) == 0
        and on () max(haproxy_backend_active_servers{$here, proxy="primary"}) > 0
        """,
        "HAProxy on {{ $labels.host }} finds no leader, the other one does",
        "the network between this proxy and the leader, or a firewall",
        "kbpg diagnose",
    ),
    Alarm(
        "ReplicaMissing",
        2 * MINUTE,
        WARNING,
        """
        min by (host) (up{$here, job="patroni"} == 0
        or patroni_postgres_streaming{$here} == 0 unless on (host) patroni_primary{$here} == 1)
        and on (host) max by (host) (up{$here}) == 1
        """,
        "{{ $labels.host }} does not follow the leader",
        "its container was stopped, PostgreSQL does not start there, or its data has left the leader's way",
        "kbpg diagnose; if that says that its data is of no use: kbpg reinit {{ $labels.host }}",
    ),
    Alarm(
        "PoolerQueue",
        MINUTE,
        WARNING,
        "max by (host, database) (pgbouncer_pools_client_maxwait_seconds{$here}) > 5",
        "Clients of {{ $labels.database }} wait {{ $value | humanizeDuration }} for PgBouncer on {{ $labels.host }}",
        "all connections of the pool are in use, by slow queries or by transactions left open",
        "kbpg top shows who has them; if all do honest work, raise pgbouncer.pool_size in the inventory",
    ),
    Alarm(
        "ConnectionsNearlyUsedUp",
        2 * MINUTE,
        WARNING,
        """
        sum by (host) (pg_stat_activity_count{$here})
        / on (host) max by (host) (pg_settings_max_connections{$here}) > 0.85
        """,
        "{{ $value | humanizePercentage }} of PostgreSQL's connections on {{ $labels.host }} are taken",
        "clients that connect past PgBouncer, and keep what they have",
        "kbpg top; let them connect through PgBouncer",
    ),
    Alarm(
        "IdleTransaction",
        MINUTE,
        WARNING,
        """
        max by (host, datname, usename)
        (pg_stat_activity_max_tx_duration{$here, state=~"idle in transaction.*"}) > 300
        """,
        "{{ $labels.usename }} has left a transaction open in {{ $labels.datname }} for "
        "{{ $value | humanizeDuration }}, on {{ $labels.host }}",
        "an application waits for something else between two statements, or has forgotten to commit; its locks stay, "
        "and vacuum removes nothing",
        "kbpg top shows whose it is",
    ),
    Alarm(
        "DiskNearlyFull",
        2 * MINUTE,
        WARNING,
        """
        min by (host, device)
        (node_filesystem_avail_bytes{$here, $disks} / node_filesystem_size_bytes{$here, $disks}) < 0.10
        """,
        "{{ $value | humanizePercentage }} of the disk {{ $labels.device }} on {{ $labels.host }} is free",
        "data that grows, WAL that is kept for a replica or an archive, or files of others",
        "kbpg diagnose says what takes the room that is kbpg's",
    ),
    Alarm(
        "DiskFullSoon",
        30 * MINUTE,
        CRITICAL,
        """
        min by (host, device) (predict_linear(node_filesystem_avail_bytes{$here, $disks}[1h], $horizon) < 0
        and node_filesystem_avail_bytes{$here, $disks} / node_filesystem_size_bytes{$here, $disks} < 0.4)
        """,
        "The disk {{ $labels.device }} on {{ $labels.host }} will be full in less than 4 hours",
        "it fills as fast as in the last hour: a load of data, or WAL that is kept for a replica or an archive",
        "kbpg diagnose; PostgreSQL stops when the disk is full",
        {"horizon": 4 * HOUR},
    ),
    Alarm(
        "TransactionIdsWearOut",
        10 * MINUTE,
        WARNING,
        "max(pg_database_wraparound_age_datfrozenxid_seconds{$here}) > 5e8",
        "A database has used {{ $value | humanize }} transaction IDs since it was frozen last",
        "vacuum does not keep up, or an old transaction or slot holds it back; at 2.1 billion writes stop",
        "kbpg top shows old transactions; docs/monitoring.md has the query for slots",
    ),
    Alarm(
        "Paused",
        15 * MINUTE,
        WARNING,
        "max(patroni_is_paused{$here}) == 1",
        "Automatic failover is off",
        "somebody has paused Patroni: if the leader dies now, nobody takes over",
        "kbpg resume",
    ),
    Alarm(
        "TargetDown",
        5 * MINUTE,
        WARNING,
        """
        min by (host, job) (up{$here, job=~"host|postgresql|pgbouncer"}) == 0
        and on (host) max by (host) (up{$here}) == 1
        """,
        "The metrics of {{ $labels.job }} on {{ $labels.host }} are missing",
        "the exporter's container was stopped or cannot start, or a firewall is between; alarms that need them are "
        "silent",
        "kbpg apply-all --limit {{ $labels.host }}",
    ),
    Alarm(
        "ExporterCannotConnect",
        5 * MINUTE,
        WARNING,
        "min by (host) (pg_up{$here}) == 0 and on (host) patroni_postgres_running{$here} == 1",
        "The exporter on {{ $labels.host }} cannot connect to PostgreSQL",
        "its login is rejected, or PostgreSQL has no free connections; alerts on archiving, connections and "
        "transactions cannot fire",
        "kbpg diagnose",
    ),
    Alarm(
        "CertificateEnds",
        10 * MINUTE,
        WARNING,
        "max by (name) (kbpg_certificate_expires_seconds{$here}) - time() < $left",
        "The certificate {{ $labels.name }} ends in {{ $value | humanizeDuration }}",
        "only a run of kbpg renews certificates, and there was none for long",
        "kbpg apply-all; if it stays: kbpg diagnose",
        {"left": 14 * DAY},
    ),
    Alarm(
        "KbpgSilent",
        MINUTE,
        WARNING,
        "time() - max(kbpg_check_finished_seconds{$here}) > 3 * max(kbpg_check_every_seconds{$here})",
        "kbpg has not looked at the cluster for {{ $value | humanizeDuration }}",
        "kbpg monitoring watch has ended, or reaches no host; its findings are old",
        "start kbpg monitoring watch again",
    ),
)
"""Those of every cluster."""


def alarms(inventory: Inventory) -> Iterator[Alarm]:
    """Yield the alarms of this cluster, the worst first."""
    yield from sorted(
        [*ALWAYS, *_of_replication(inventory), *_of_backups(inventory), _finding(inventory)],
        key=lambda alarm: alarm.severity != CRITICAL,
    )


def _of_replication(inventory: Inventory) -> Iterator[Alarm]:
    yield Alarm(
        "ReplicaLag",
        5 * MINUTE,
        WARNING,
        """
        max by (host) (scalar(max(patroni_xlog_location{$here})) - patroni_xlog_replayed_location{$here}
        and patroni_replica{$here} == 1 and patroni_postgres_running{$here} == 1) > $lag
        """,
        "{{ $labels.host }} is {{ $value | humanize1024 }}B behind the leader",
        "its disk or the network is too slow, or a long query holds up replay; reads go to the others meanwhile",
        "kbpg status",
        {"lag": inventory.haproxy.replica_max_lag},
    )
    if inventory.cluster.synchronous != "off":
        yield Alarm(
            "NoSyncStandby",
            2 * MINUTE,
            CRITICAL,
            'sum({__name__=~"patroni_(quorum|sync)_standby", $here}) == 0',
            "No replica confirms commits",
            "all replicas are away, or none keeps up: what is committed now is on the leader's disk alone, or waits "
            "(cluster.synchronous: strict)",
            "kbpg diagnose",
        )


def _of_backups(inventory: Inventory) -> Iterator[Alarm]:
    backup = inventory.backup
    if backup or inventory.postgresql.parameters.get("archive_mode") in ("on", "always", True):
        # An idle primary archives nothing, so the alert needs a filled segment or a failed attempt; it then lasts
        # until a segment is archived. The age is NaN before the first one, and only NaN differs from itself.
        yield Alarm(
            "WalNotArchived",
            5 * MINUTE,
            WARNING,
            """
            group by (host) (pg_stat_archiver_last_archive_age{$here} > 300
            or pg_stat_archiver_last_archive_age{$here} != pg_stat_archiver_last_archive_age{$here})
            and on (host) patroni_primary{$here} == 1
            and on (host) (patroni_xlog_location{$here} - patroni_xlog_location{$here} offset 10m >= $segment
            or increase(pg_stat_archiver_failed_count{$here}[5m]) > 0
            or ALERTS{$here, alertname="WalNotArchived"})
            """,
            "{{ $labels.host }} has archived no WAL for more than 5 minutes",
            "the repository is unreachable, full, or rejects the login; WAL accumulates on the data disk, and the "
            "recovery window ends at the last archived segment",
            "kbpg backup check" if backup else "kbpg logs {{ $labels.host }} patroni",
            {"segment": SEGMENT},
        )
    if not backup:
        return
    # How old it was when kbpg last looked: that nobody looks has an alarm of its own
    age = "max(kbpg_check_finished_seconds{$here}) - max(%s{$here}) > $oldest"
    yield Alarm(
        "BackupTooOld",
        10 * MINUTE,
        WARNING,
        age % "kbpg_backup_newest_seconds",
        "The newest backup is {{ $value | humanizeDuration }} old",
        "the last one failed or was not begun; a restore takes the longer",
        "kbpg backup, which says what is in its way",
        {"oldest": 26 * HOUR},
    )
    if backup.prove_every:
        yield Alarm(
            "ProofTooOld",
            10 * MINUTE,
            WARNING,
            age % "kbpg_backup_proof_seconds",
            "No backup was proven for {{ $value | humanizeDuration }}",
            "the trial restore failed, or there is no room for it: nobody knows whether the backups are good",
            "kbpg backup list",
            {"oldest": backup.prove_every + DAY},
        )


def _finding(inventory: Inventory) -> Alarm:
    """Return the alarm for what `kbpg diagnose` finds, in its words.

    The metrics come from several hosts, and an old file on one of them says what was once: the newest counts. One
    look may fall into a switchover, so a second has to find it too; who looks seldom is not kept waiting for that.
    """
    every = inventory.monitoring.check_every if inventory.monitoring else 0
    return Alarm(
        "KbpgFinding",
        min(max(2 * every, 10 * MINUTE), HOUR),
        OF_FINDING,
        f"""
        label_replace(max by (id, severity, on, title, remedy) (
        kbpg_finding{{$here, severity=~"critical|warning", id!~"{TOLD}"}} and on (host)
        kbpg_check_finished_seconds{{$here}} == on () group_left () max(kbpg_check_finished_seconds{{$here}})
        ), "host", "$$1", "on", "(.*)")
        """,
        "{{ $labels.on }}: {{ $labels.title }}",
        "kbpg diagnose says why it matters, and what was seen",
        "{{ $labels.remedy }}",
    )


# --- Alertmanager: one fault, one message ---


INHIBITIONS: Sequence[Mapping[str, Any]] = (
    {
        "source_matchers": ['alertname="NoWrites"'],
        "target_matchers": ['alertname=~"NoSyncStandby|ReplicaMissing|PoolerQueue|KbpgFinding"'],
        "equal": ["cluster"],
    },
    {
        "source_matchers": ['alertname=~"HostDown|ProxyDown|ProxyWithoutLeader|ReplicaMissing|Disk.*"'],
        "target_matchers": ['alertname="KbpgFinding"'],
        "equal": ["cluster", "host"],
    },
    {
        "source_matchers": ['alertname="DiskFullSoon"'],
        "target_matchers": ['alertname="DiskNearlyFull"'],
        "equal": ["cluster", "host", "device"],
    },
)
"""Who is silent beside whom: what follows from another fault."""
