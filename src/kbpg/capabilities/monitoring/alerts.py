"""The alert rules and Alertmanager's inhibition rules.

There are few alerts, so that nobody turns them off: none fires during a planned switchover or restart, and one fault
causes one alert. Most exclusions are in the expressions, because the user's own Prometheus has its own Alertmanager.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from string import Template
from typing import Any

from kbpg.common.units import DAY, HOUR, MINUTE
from kbpg.common.wal import DEFAULT_SEGMENT_SIZE
from kbpg.inventory.model import Inventory

CRITICAL = "critical"
"""Clients are affected, or data is at risk."""
WARNING = "warning"
"""Clients are not affected yet."""
SEVERITY_FROM_FINDING = ""
"""The severity is that of kbpg's finding."""

DISK_MATCHER = 'mountpoint!~"/boot.*"'
"""The file systems to watch. A full /boot does not affect the cluster."""
FINDINGS_WITH_OWN_ALERT = (
    "backup-late|certificate-expires|maintenance-.*"
    "|patroni-paused|freeze-overdue|sequence-limit|checksum-failure"
)
"""Findings that have a dedicated alert here."""
OF_NEWEST_CHECK = """
and on (host) kbpg_check_finished_seconds{$here} == on () group_left () max(kbpg_check_finished_seconds{$here})
"""


@dataclass(frozen=True)
class AlertRule:
    """An alert rule. It fires once the PromQL expression `when` has been true for `seconds`.

    In `when`, `$here` is replaced by the cluster's label matcher, `$disks` by `DISK_MATCHER`, and other variables by
    entries of `numbers`. `summary` says what is wrong and where, `cause` the likely reason, `runbook` what to do;
    they may use Prometheus's `{{ … }}` templates.
    """

    name: str
    seconds: int
    severity: str
    when: str
    summary: str
    cause: str
    runbook: str
    numbers: Mapping[str, int] = field(default_factory=dict)

    def to_prometheus_rule(self, cluster: str) -> dict[str, Any]:
        expression = Template(self.when).substitute(
            self.numbers, here=f'cluster="{cluster}"', disks=DISK_MATCHER
        )
        labels = {"cluster": cluster} | ({"severity": self.severity} if self.severity else {})
        return {
            "alert": self.name,
            "expr": " ".join(expression.split()),
            "for": f"{self.seconds}s",
            "labels": labels,
            "annotations": {"summary": self.summary, "cause": self.cause, "runbook": self.runbook},
        }


COMMON_ALERTS = (
    AlertRule(
        "NoWrites",
        MINUTE,
        CRITICAL,
        '(max(haproxy_backend_active_servers{$here, proxy="primary"}) or vector(0)) == 0',
        "Writes are unavailable: no proxy can find a primary",
        "the db hosts have no quorum, no node is eligible for promotion, or both proxies are down",
        "kbpg diagnose",
    ),
    AlertRule(
        "TwoLeaders",
        MINUTE,
        CRITICAL,
        "sum(patroni_primary{$here}) > 1",
        "{{ $value }} nodes claim to be the primary",
        "a former primary has not noticed that another node was promoted",
        "kbpg diagnose",
    ),
    AlertRule(
        "NodeStalled",
        0,
        CRITICAL,
        "max by (host) (kbpg_node_stall_seconds{$here}) > 30",
        "{{ $labels.host }} has been stalled for {{ $value | humanizeDuration }}",
        "its disk hangs or is full, or one of PostgreSQL's processes hangs; on the primary, clients are waiting",
        "kbpg diagnose; if it is still the primary: kbpg failover fence",
    ),
    AlertRule(
        "PrimaryFenced",
        0,
        WARNING,
        "max by (host) (kbpg_node_recent_fencings{$here}) > 0",
        "{{ $labels.host }} stalled as the primary, and fenced itself",
        "its disk hung or was full, or its postmaster hung",
        "kbpg diagnose; kbpg logs --host {{ $labels.host }} patroni has the reason",
    ),
    AlertRule(
        "ChecksumFailure",
        0,
        CRITICAL,
        f"""
        max by (host) (
        time() - (max_over_time(pg_checksum_last_failure_seconds{{$here}}[1h]) > 0) < {HOUR}
        or label_replace(kbpg_finding{{$here, id="checksum-failure"}} {OF_NEWEST_CHECK}, "host", "$$1", "on", "(.*)"))
        """,
        "PostgreSQL on {{ $labels.host }} has read a damaged data page",
        "its disk or memory is faulty; queries that read the page fail",
        "kbpg diagnose names the table or index, and prints its repair",
    ),
    AlertRule(
        "LockQueue",
        30,
        WARNING,
        "max by (host) (kbpg_node_lock_waiters{$here}) >= 2",
        "{{ $value }} statements on {{ $labels.host }} are over 10 seconds old and waiting for locks",
        "usually an open transaction, with a schema change waiting behind it",
        "kbpg diagnose names the blocking session",
    ),
    AlertRule(
        "DirectConnectionsRefused",
        0,
        WARNING,
        'max by (host) (increase(haproxy_backend_sessions_total{$here, proxy="refused"}[5m])) > 0',
        "HAProxy on {{ $labels.host }} refuses clients that bypass PgBouncer",
        "an application leaks connections, or needs more than haproxy.max_direct_connections",
        "kbpg diagnose names the role and the application",
    ),
    AlertRule(
        "FreezeOverdue",
        0,
        SEVERITY_FROM_FINDING,
        f'max by (severity) (kbpg_finding{{$here, id="freeze-overdue"}} {OF_NEWEST_CHECK})',
        "A table is twice as old as its autovacuum_freeze_max_age, or its multixact equivalent",
        "a session, prepared transaction, replication slot or standby holds the horizon, or vacuum is too slow",
        "kbpg diagnose names the table and what holds the horizon",
    ),
    AlertRule(
        "SequenceNearLimit",
        0,
        SEVERITY_FROM_FINDING,
        f'max by (severity) (kbpg_finding{{$here, id="sequence-limit"}} {OF_NEWEST_CHECK})',
        "A sequence has used over three quarters of its range",
        "it or its column is an integer or a smallint; inserts fail at the limit",
        "kbpg diagnose names the sequence and its columns",
    ),
    AlertRule(
        "HostDown",
        3 * MINUTE,
        CRITICAL,
        "max by (host) (up{$here}) == 0",
        "{{ $labels.host }} is not responding",
        "the host is down or unreachable; the other hosts have taken over, but another failure may stop the cluster",
        "start {{ $labels.host }} again; if it lost its disk: kbpg apply-all",
    ),
    AlertRule(
        "ProxyDown",
        MINUTE,
        CRITICAL,
        """
        min by (host, job) (pgbouncer_up{$here} == 0 or up{$here, job="haproxy"} == 0)
        and on (host) max by (host) (up{$here}) == 1
        """,
        "{{ $labels.job }} on {{ $labels.host }} is not responding",
        "its container was stopped or cannot start; clients cannot connect through this proxy",
        "kbpg apply-all --host {{ $labels.host }}",
    ),
    AlertRule(
        "ProxyWithoutLeader",
        MINUTE,
        WARNING,
        """
        min by (host) (haproxy_backend_active_servers{$here, proxy="primary"}) == 0
        and on () max(haproxy_backend_active_servers{$here, proxy="primary"}) > 0
        """,
        "HAProxy on {{ $labels.host }} cannot find the primary, but another proxy can",
        "a network problem or a firewall between this proxy and the primary",
        "kbpg diagnose",
    ),
    AlertRule(
        "ReplicaMissing",
        2 * MINUTE,
        WARNING,
        """
        min by (host) (up{$here, job="patroni"} == 0
        or patroni_primary{$here} == 0 unless on (host) patroni_postgres_streaming{$here} == 1)
        and on (host) max by (host) (up{$here}) == 1
        """,
        "{{ $labels.host }} is not streaming from the primary",
        "its container was stopped, PostgreSQL cannot start there, or its data has diverged from the primary's",
        "kbpg diagnose names the cause and the fix",
    ),
    AlertRule(
        "PoolerQueue",
        MINUTE,
        WARNING,
        "max by (host, database) (pgbouncer_pools_client_maxwait_seconds{$here}) > 5",
        "Clients of {{ $labels.database }} have been waiting {{ $value | humanizeDuration }} for PgBouncer on "
        "{{ $labels.host }}",
        "all connections in the pool are in use, by slow queries or by transactions left open",
        "kbpg top shows who is using them; if the load is legitimate, raise pgbouncer.pool_size in the inventory",
    ),
    AlertRule(
        "ConnectionsNearlyUsedUp",
        2 * MINUTE,
        WARNING,
        """
        sum by (host) (pg_stat_activity_count{$here})
        / on (host) max by (host) (pg_settings_max_connections{$here}) > 0.85
        """,
        "{{ $value | humanizePercentage }} of PostgreSQL's connections on {{ $labels.host }} are in use",
        "clients bypass PgBouncer and keep their connections open",
        "kbpg diagnose names the role and the application; make them connect through PgBouncer",
    ),
    AlertRule(
        "IdleTransaction",
        MINUTE,
        WARNING,
        """
        max by (host, datname, usename)
        (pg_stat_activity_max_tx_duration{$here, state=~"idle in transaction.*"}) > 300
        """,
        "{{ $labels.usename }} has left a transaction open in {{ $labels.datname }} for "
        "{{ $value | humanizeDuration }}, on {{ $labels.host }}",
        "an application is waiting for something else between two statements, or did not commit; the transaction "
        "holds its locks and prevents vacuum from removing dead rows",
        "kbpg top shows the session",
    ),
    AlertRule(
        "DiskNearlyFull",
        2 * MINUTE,
        WARNING,
        """
        min by (host, device)
        (node_filesystem_avail_bytes{$here, $disks} / node_filesystem_size_bytes{$here, $disks}) < 0.10
        """,
        "Only {{ $value | humanizePercentage }} of disk {{ $labels.device }} on {{ $labels.host }} is free",
        "data growth, WAL retained for a replica or for archiving, or unrelated files",
        "kbpg diagnose names the file system and what uses its space",
    ),
    AlertRule(
        "InodesNearlyUsedUp",
        2 * MINUTE,
        WARNING,
        """
        min by (host, device)
        (node_filesystem_files_free{$here, $disks} / (node_filesystem_files{$here, $disks} > 0)) < 0.10
        """,
        "Only {{ $value | humanizePercentage }} of the inodes of {{ $labels.device }} on {{ $labels.host }} are free",
        "many small files; without a free inode, no file can be created although the disk has space",
        "kbpg diagnose names the file system and what uses its inodes",
    ),
    AlertRule(
        "DiskFullSoon",
        30 * MINUTE,
        CRITICAL,
        """
        min by (host, device) (predict_linear(node_filesystem_avail_bytes{$here, $disks}[1h], $horizon) < 0
        and node_filesystem_avail_bytes{$here, $disks} / node_filesystem_size_bytes{$here, $disks} < 0.4)
        """,
        "Disk {{ $labels.device }} on {{ $labels.host }} will be full in less than 4 hours",
        "predicted from the last hour's growth: a bulk load, or WAL retained for a replica or for archiving",
        "kbpg diagnose; PostgreSQL stops when the disk is full",
        {"horizon": 4 * HOUR},
    ),
    AlertRule(
        "TransactionIdsWearOut",
        10 * MINUTE,
        WARNING,
        "max(pg_database_wraparound_age_datfrozenxid_seconds{$here}) > 5e8",
        "A database has used {{ $value | humanize }} transaction IDs since it was last frozen",
        "vacuum is not keeping up, or an old transaction or slot holds it back; writes stop at 2.1 billion",
        "kbpg diagnose names the table and what holds the horizon",
    ),
    AlertRule(
        "MultixactIdsWearOut",
        10 * MINUTE,
        WARNING,
        "max(pg_database_wraparound_age_datminmxid_seconds{$here}) > 9e8",
        "A database has used {{ $value | humanize }} multixact IDs since it was last frozen",
        "vacuum is not keeping up, or an old transaction holds it back; shared row locks fail at 2.1 billion",
        "kbpg diagnose names the table and what holds the horizon",
    ),
    AlertRule(
        "Paused",
        15 * MINUTE,
        WARNING,
        "max(patroni_is_paused{$here}) == 1",
        "Automatic failover is off",
        "Patroni is in maintenance mode: if the primary fails, no replica is promoted",
        "kbpg resume",
    ),
    AlertRule(
        "TargetDown",
        5 * MINUTE,
        WARNING,
        """
        min by (host, job) (up{$here, job=~"host|postgresql|pgbouncer"}) == 0
        and on (host) max by (host) (up{$here}) == 1
        """,
        "The {{ $labels.job }} metrics of {{ $labels.host }} are missing",
        "the exporter's container was stopped or cannot start, or a firewall blocks it; alerts that need these "
        "metrics cannot fire",
        "kbpg apply-all --host {{ $labels.host }}",
    ),
    AlertRule(
        "ExporterCannotConnect",
        5 * MINUTE,
        WARNING,
        "min by (host) (pg_up{$here}) == 0 and on (host) patroni_postgres_running{$here} == 1",
        "The exporter on {{ $labels.host }} cannot connect to PostgreSQL",
        "its login is rejected, or PostgreSQL has no free connections; alerts on archiving, connections and "
        "transactions cannot fire",
        "kbpg diagnose",
    ),
    AlertRule(
        "CertificateEnds",
        10 * MINUTE,
        WARNING,
        "max by (name) (kbpg_certificate_expires_seconds{$here}) - time() < $left",
        "Certificate {{ $labels.name }} expires in {{ $value | humanizeDuration }}",
        "certificates are renewed only when kbpg runs, and it has not run for a long time",
        "kbpg apply-all; if the alert persists: kbpg diagnose",
        {"left": 14 * DAY},
    ),
    AlertRule(
        "KbpgSilent",
        MINUTE,
        WARNING,
        "time() - max(kbpg_check_finished_seconds{$here}) > 3 * max(kbpg_check_every_seconds{$here})",
        "kbpg has not checked the cluster for {{ $value | humanizeDuration }}",
        "kbpg monitoring watch has stopped, or cannot reach any host; its findings are stale",
        "restart kbpg monitoring watch",
    ),
)
"""The alerts that every cluster has."""
DELAYED_REPLICA_EXCEPTIONS = {
    "ReplicaMissing": "kbpg_node_replaying_delayed_wal{$here} == 1",
    "ReplicaLag": "kbpg_node_apply_delay_seconds{$here} > 0",
    "ExporterCannotConnect": "kbpg_node_apply_delay_seconds{$here} > 0",
}
"""By alert: the hosts on which its condition is normal. ReplicaStale reports lag beyond the delay."""


def alert_rules(inventory: Inventory) -> Iterator[AlertRule]:
    """Yield the alerts for this cluster, critical ones first."""
    rules = sorted(
        [
            *COMMON_ALERTS,
            *_replication_alerts(inventory),
            *_consensus_alerts(inventory),
            *_backup_alerts(inventory),
            *_site_alerts(inventory),
            *_maintenance_alerts(inventory),
            _finding_alert(inventory),
        ],
        key=lambda alert: alert.severity != CRITICAL,
    )
    exceptions = DELAYED_REPLICA_EXCEPTIONS if inventory.topology.delayed else {}
    for each in rules:
        unless = exceptions.get(each.name)
        yield replace(each, when=f"({each.when}) unless on (host) {unless}") if unless else each


def _replication_alerts(inventory: Inventory) -> Iterator[AlertRule]:
    yield AlertRule(
        "ReplicaLag",
        5 * MINUTE,
        WARNING,
        """
        max by (host) (scalar(max(patroni_xlog_location{$here})) - patroni_xlog_replayed_location{$here}
        and patroni_replica{$here} == 1 and patroni_postgres_running{$here} == 1) > $lag
        """,
        "{{ $labels.host }} is {{ $value | humanize1024 }}B behind the primary",
        "its disk or the network is too slow, or a long query delays WAL replay; reads go to other nodes meanwhile",
        "kbpg status",
        {"lag": inventory.haproxy.replica_max_lag},
    )
    if inventory.haproxy.replica_max_delay:
        yield AlertRule(
            "ReplicaStale",
            MINUTE,
            WARNING,
            """
            max by (host) (kbpg_node_replay_delay_seconds{$here}) > $delay
            and on (host) patroni_postgres_streaming{$here} == 1
            unless on (host) ALERTS{$here, alertname=~"NodeStalled|ReplicaLag"}
            """,
            "The data on {{ $labels.host }} is {{ $value | humanizeDuration }} out of date",
            "WAL replay is paused, or a long query delays it; reads go to other nodes meanwhile",
            "kbpg diagnose",
            {"delay": inventory.haproxy.replica_max_delay},
        )
    # From an upgrade's cutover on, the namespace has the time that is also in the names of its slots
    upgraded = re.fullmatch(r"pg\d+-(\d+)", inventory.cluster.namespace or "")
    yield AlertRule(
        "UpgradeUndoLost",
        MINUTE,
        CRITICAL,
        """
        min(avg_over_time(pg_replication_slots_active{$here, slot_name=~"kbpg_upgrade_${stamp}_.*"}[1m])
        and pg_replication_slots_active{$here} and on (host) patroni_primary{$here} == 1) < 0.6
        """,
        "The old PostgreSQL version has stopped following the new one, so the upgrade cannot be undone",
        "its host is down, or it cannot apply a change; its PostgreSQL log has the reason",
        "kbpg upgrade resync",
        {"stamp": int(upgraded[1]) if upgraded else 0},
    )
    if inventory.slot_names:
        yield AlertRule(
            "SlotLagging",
            2 * MINUTE,
            WARNING,
            """
            min by (host, slot_name) (pg_replication_slot_safe_wal_size_bytes{$here, slot_type="logical"})
            < max by (host, slot_name) (pg_replication_slots_pg_wal_lsn_diff{$here})
            and on (host) patroni_primary{$here} == 1
            """,
            "Slot {{ $labels.slot_name }} will be invalidated after another {{ $value | humanize1024 }}B of WAL",
            "its consumer has stopped or cannot keep up; it will miss changes, and have to copy the data again",
            "start or repair the consumer; kbpg slots list shows its progress",
        )
    if inventory.has_synchronous_standby:
        yield AlertRule(
            "NoSyncStandby",
            2 * MINUTE,
            CRITICAL,
            # In strict mode, the last standbys keep that role while they are not streaming
            'sum(max by (host) ({__name__=~"patroni_(quorum|sync)_standby", $here})'
            " * on (host) max by (host) (patroni_postgres_streaming{$here})) == 0"
            + (" unless max(kbpg_site_standby{$here}) == 1" if inventory.site else ""),
            "There is no synchronous standby",
            "all replicas are down or lagging: commits wait, or exist only on the primary",
            "kbpg diagnose",
        )


def _site_alerts(inventory: Inventory) -> Iterator[AlertRule]:
    if not inventory.site:
        return
    yield AlertRule(
        "SiteFenced",
        30,
        CRITICAL,
        "max(kbpg_site_fenced{$here}) == 1",
        "PostgreSQL is stopped at this site, because the other site was promoted",
        "this site has returned after a disaster, and may have commits that the other lacks",
        "kbpg site rejoin",
    )
    yield AlertRule(
        "SiteNotStreaming",
        MINUTE,
        WARNING,
        "max(kbpg_site_streaming{$here}) == 0",
        "The standby site is not streaming from the source",
        "one of the sites, or the network between them, is down",
        "kbpg diagnose, at both sites",
    )
    yield AlertRule(
        "SiteLag",
        30,
        WARNING,
        "max(kbpg_site_lag_seconds{$here}) > $lag",
        "The standby site is {{ $value | humanizeDuration }} behind the source",
        "it is not streaming, or the network or its disk is too slow; a promotion may lose that much",
        "kbpg diagnose, at both sites",
        {"lag": inventory.site.max_lag},
    )


def _consensus_alerts(inventory: Inventory) -> Iterator[AlertRule]:
    if inventory.cluster.failsafe_mode:
        yield AlertRule(
            "FailsafeActive",
            MINUTE,
            CRITICAL,
            "max(patroni_failsafe_mode_is_active{$here}) == 1",
            "The primary is running without the consensus store",
            "it has no quorum or is unreachable; there is no failover, and writes stop if any db host fails",
            "kbpg consensus status",
        )
    if "EtcdUnreachable" in inventory.store_profile.alerts:
        yield AlertRule(
            "EtcdUnreachable",
            MINUTE,
            WARNING,
            "max by (host) (timestamp(patroni_dcs_last_seen{$here}) - patroni_dcs_last_seen{$here}) > $ttl",
            "Patroni on {{ $labels.host }} has not reached etcd for {{ $value | humanizeDuration }}",
            "etcd has no quorum, rejects the login, or is unreachable from this host, which cannot be promoted",
            "kbpg consensus status",
            {"ttl": inventory.timers.ttl},
        )


def _backup_alerts(inventory: Inventory) -> Iterator[AlertRule]:
    backup = inventory.backup
    if backup or inventory.postgresql.parameters.get("archive_mode") in ("on", "always", True):
        # An idle primary archives nothing, so the alert needs a filled segment or a failed attempt; it then lasts
        # until a segment is archived. The age is NaN before the first one, and only NaN differs from itself.
        yield AlertRule(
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
            "kbpg backup check" if backup else "kbpg logs --host {{ $labels.host }} patroni",
            {"segment": DEFAULT_SEGMENT_SIZE},
        )
    if not backup:
        return
    # The age at kbpg's last check. If the checks stop, KbpgSilent fires instead
    age = "max(kbpg_check_finished_seconds{$here}) - max(%s{$here}) > $oldest"
    yield AlertRule(
        "BackupTooOld",
        10 * MINUTE,
        WARNING,
        age % "kbpg_backup_newest_seconds",
        "The newest backup is {{ $value | humanizeDuration }} old",
        "the last backup failed or did not start; a restore would take longer",
        "kbpg backup, which reports why it cannot take one",
        {"oldest": 26 * HOUR},
    )
    yield AlertRule(
        "SpaceRunningOut",
        HOUR,
        WARNING,
        f"min by (disk) (kbpg_space_remaining_seconds{{$here}} {OF_NEWEST_CHECK}) / {DAY} < 30",
        "{{ $labels.disk }}: about {{ $value }} days until it is too full to take or test backups",
        "predicted from the growth of the last weeks; a restore test needs space for a second copy of the data",
        "kbpg status names the host; enlarge its disk, then kbpg apply-all",
    )
    if backup.restore_test_every:
        yield AlertRule(
            "ProofTooOld",
            10 * MINUTE,
            WARNING,
            age % "kbpg_backup_proof_seconds",
            "No restore test has passed for {{ $value | humanizeDuration }}",
            "the restore test failed, or there is not enough disk space for it; the backups are unverified",
            "kbpg backup list",
            {"oldest": backup.restore_test_every + DAY},
        )


def _maintenance_alerts(inventory: Inventory) -> Iterator[AlertRule]:
    """Only the newest copy of the metrics counts: a host may have been down during the last run."""
    if inventory.maintenance is None:
        return
    newest = "and on (host) topk(1, kbpg_maintenance_updated_seconds{$here})"
    yield AlertRule(
        "MaintenanceFailed",
        MINUTE,
        WARNING,
        f'max(kbpg_maintenance_result{{$here, result="failed"}} {newest}) == 1',
        "The last maintenance run failed",
        "an image could not be built or was rolled back, or a host could not be updated",
        "kbpg maintenance status",
    )
    yield AlertRule(
        "MaintenanceSkipped",
        30 * MINUTE,  # the timer tries again meanwhile
        WARNING,
        f'max(kbpg_maintenance_result{{$here, result="skipped"}} {newest}) == 1',
        "The last maintenance run skipped some or all of its work",
        "the cluster was unhealthy or busy, it differs from the inventory, or the window is too short",
        "kbpg maintenance status",
    )
    yield AlertRule(
        "MaintenanceMissed",
        5 * MINUTE,
        WARNING,
        f"max(kbpg_maintenance_deadline_seconds{{$here}} {newest}) < time()",
        "A maintenance window ended without a result",
        "the controller is down, its timer is not enabled or cannot log in, or the run was killed",
        "kbpg maintenance status, and the log of the controller's kbpg-maintenance service",
    )


def _finding_alert(inventory: Inventory) -> AlertRule:
    """Return the alert that forwards the findings of `kbpg diagnose`.

    Several hosts export them, and one may have a stale file, so only the newest counts. A single check may coincide
    with a switchover, so a second one must confirm the finding, unless that would take more than an hour.
    """
    every = inventory.monitoring.check_every if inventory.monitoring else 0
    return AlertRule(
        "KbpgFinding",
        min(max(2 * every, 10 * MINUTE), HOUR),
        SEVERITY_FROM_FINDING,
        f"""
        label_replace(max by (id, severity, on, title, remedy) (
        kbpg_finding{{$here, severity=~"critical|warning", id!~"{FINDINGS_WITH_OWN_ALERT}"}} {OF_NEWEST_CHECK}
        ), "host", "$$1", "on", "(.*)")
        """,
        "{{ $labels.on }}: {{ $labels.title }}",
        "kbpg diagnose shows the details and the impact",
        "{{ $labels.remedy }}",
    )


# --- Inhibition rules ---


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
        "source_matchers": ['alertname="LockQueue"'],
        "target_matchers": ['alertname=~"PoolerQueue|IdleTransaction"'],
        "equal": ["cluster"],
    },
    {
        "source_matchers": ['alertname="NodeStalled"'],
        "target_matchers": ['alertname=~"PrimaryFenced|ReplicaMissing|ReplicaLag|KbpgFinding"'],
        "equal": ["cluster", "host"],
    },
    {
        "source_matchers": ['alertname="DiskFullSoon"'],
        "target_matchers": ['alertname="DiskNearlyFull"'],
        "equal": ["cluster", "host", "device"],
    },
)
"""Suppress alerts that are only consequences of another fault."""
