"""Every finding is caused by a real fault in a lab test, or is listed here as unit-tested only."""

from pathlib import Path

import pytest
from tests.lab import test_findings

from kbpg.health import diagnose

ELSEWHERE = {
    "archive-failing": "test_archive.py",
    "backup-same-host": "test_single_host.py",
    "no-failover": "test_single_host.py",
    "keepalived-down": "test_virtual_ip.py",
    "virtual-ip": "test_virtual_ip.py",
    "backup-stream": "test_backup.py",
    "cluster-unmanaged": "test_adoption.py",
    "collation-version": "test_collations.py",
    "consensus-lost": "test_consensus_loss.py",
    "raft-unpatched": "test_images.py",
    "consensus-migration": "test_consensus_migration.py",
    **dict.fromkeys(("etcd-down", "etcd-no-quorum"), "test_etcd.py"),
    **dict.fromkeys(("external-etcd-unusable", "external-etcd-endpoint"), "test_external_etcd.py"),
    "data-unreadable": "test_repair.py",
    "docker-restart": "test_docker_settings.py",
    "docker-settings": "test_docker_settings.py",
    "haproxy-replica-down": "test_read_side.py",
    "file-owner": "test_replica_trouble.py",
    "host-empty": "test_docker_settings.py",
    "import-in-progress": "test_import.py",
    "index-rebuild": "test_upgrade.py",
    "memory-promised": "test_findings.py",
    "nofile-low": "test_findings.py",
    "password-recorded": "test_secrets.py",
    "pause-unfinished": "test_switchover.py",
    "pgvector-vulnerable": "test_upgrade.py",
    "pgbouncer-remote": "test_findings.py",
    "pgbouncer-vulnerable": "test_images.py",
    "prometheus-container": "test_alarms.py",
    "raft-deprecated": "test_findings.py",
    "raft-log-damaged": "test_findings.py",
    "raft-rebuild-unfinished": "test_raft.py",
    "replica-no-checkpoint": "test_repair.py",
    "restore-copy": "test_backup.py",
    "restore-unfinished": "test_backup.py",
    "session-left-over": "test_pooled_clients.py",
    "replica-identity-missing": "test_cdc.py",
    "slot-lagging": "test_cdc.py",
    "slot-lost": "test_cdc.py",
    "slot-unmanaged": "test_cdc.py",
    "statement-unknown": "test_pooled_clients.py",
    "unlogged-tables": "test_unlogged.py",
    "unmanaged": "test_roles.py",
    "upgrade-in-progress": "test_major_upgrade_faults.py",
    "upgrade-not-following": "test_major_upgrade_faults.py",
    "volume-unmounted": "test_servers.py",
}
"""Findings that are not in `FAULTS`, and the lab test that causes each."""
UNITS = (
    "address-missing",
    "etcd-alarm",
    "etcd-ghost",
    "etcd-unreachable",
    "external-etcd-certificate",
    "archive-conflict",
    "archive-discarded",
    "backup-container",
    "backup-damaged",
    "backup-failed",
    "backup-first",
    "backup-gap",
    "backup-late",
    "backup-none",
    "backup-page-errors",
    "backup-repository",
    "backup-repository-space",
    "backup-test-failed",
    "connections-full",
    "exporter-container",
    "identity-differs",
    "leader-disagreement",
    "memory-swapped",
    "slot-not-replicated",
    "plugin-refused",
    "raft-member-missing",
    "reads-on-leader",
    "reads-unusable",
    "replica-foreign",
    "replica-replay-paused",
    "vector-unusable",
    "versions-differ",
)
"""Findings that only unit tests cover."""


def test_every_finding_is_listed_once():
    listed = [*{fault.id for fault in test_findings.FAULTS}, *ELSEWHERE, *UNITS]
    assert sorted(listed) == sorted(check.id for check in diagnose.ALL_CHECKS)


@pytest.mark.parametrize("id_", ELSEWHERE)
def test_lab_test_listed_for_a_finding_checks_for_it(id_):
    shown = {"pause-unfinished": "the guard let the clients of pgbouncer resume"}
    text = Path(test_findings.__file__).with_name(ELSEWHERE[id_]).read_text()
    assert shown.get(id_, f'"{id_}"') in text or f": {id_}" in text
