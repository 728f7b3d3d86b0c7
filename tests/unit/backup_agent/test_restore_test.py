"""Which failures of a restore test are recorded, and so become the finding `backup-test-failed`."""

from unittest.mock import Mock

import pytest

from kbpg.on_host.backup import cluster, host, restore_test
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.messages import RestoreTest
from kbpg.on_host.backup.repository import PgBackRestError
from kbpg.on_host.backup.sources import WalSources
from kbpg.on_host.protocol import AgentError

STREAMING = LocalStatus(primary=False, timeline=1, lsn=0)
NOT_STREAMING = LocalStatus(primary=False, timeline=0, lsn=0)
PROMOTED = LocalStatus(primary=True, timeline=2, lsn=0)


def fail_a_test(monkeypatch, before, after):
    """Return the recorded error of a test whose repository fails, while the node's status changes."""

    def fail(sources, repositories):
        monkeypatch.setattr(cluster, "local_status", lambda: after)
        raise AgentError("the repository is unreachable")

    monkeypatch.setattr(cluster, "local_status", lambda: before)
    monkeypatch.setattr(WalSources, "add_repositories", fail)
    with pytest.raises(AgentError):
        restore_test.run_test(RestoreTest())
    return host.read_state("restore-test").get("error")


def test_a_failure_on_a_streaming_replica_is_recorded(disk, monkeypatch):
    assert fail_a_test(monkeypatch, STREAMING, STREAMING) == "the repository is unreachable"


@pytest.mark.parametrize(
    ("before", "after"),
    [(NOT_STREAMING, STREAMING), (None, STREAMING), (STREAMING, NOT_STREAMING), (STREAMING, PROMOTED)],
)
@pytest.mark.parametrize("earlier", [None, "not enough disk space"])
def test_a_failover_neither_records_nor_clears_a_failure(disk, monkeypatch, before, after, earlier):
    if earlier:
        host.write_state("restore-test", {"error": earlier})
    assert fail_a_test(monkeypatch, before, after) == earlier


@pytest.mark.parametrize(
    ("code", "message", "is_damaged"),
    [
        (29, "zst error: [-10] Unknown frame descriptor", True),
        (55, "unable to open missing file '/repository/bundle/1' for read", True),
        (29, "HTTP response status 'x' should be CR-terminated", False),
        (55, "unable to open file '/data/copy-proof/base/1' for write in missing path", False),
        (95, "unable to verify certificate presented by 'storage:443'", False),
        (41, "unable to open file '/repository/bundle/1' for read: [13] Permission denied", False),
    ],
)
def test_only_a_fault_of_the_backup_counts_against_it(disk, monkeypatch, code, message, is_damaged):
    error = PgBackRestError(code, f"ERROR: [{code:03}]: {message}")
    monkeypatch.setattr(restore_test, "recover", Mock(side_effect=error))
    with pytest.raises(restore_test.DamagedBackup if is_damaged else PgBackRestError):
        restore_test._restore_and_verify(Mock(), Mock(), Mock(), Mock())
