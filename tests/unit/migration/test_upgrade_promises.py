"""Neither an upgrade nor its cutover begins while a restore would fail."""

from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.upgrade_simulation import UpgradeSimulation

from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.common.errors import Refused
from kbpg.on_host.backup.verdict import BACKUPS, Verdict


class WithBackups(UpgradeSimulation):
    verdicts = ()

    def answer(self, host, fact):
        if isinstance(fact, BackupStateFact):
            return SimpleNamespace(verdicts=self.verdicts, now=0.0)
        return super().answer(host, fact)


@pytest.fixture
def cluster(monkeypatch, clock):
    return WithBackups(monkeypatch, context("backup: {repositories: [{type: host}]}\n"))


@pytest.mark.parametrize("prepared", [False, True])
def test_a_damaged_backup_is_an_obstacle(cluster, capsys, prepared):
    if prepared:
        cluster.upgrade("prepare --to 17")
    cluster.verdicts = [Verdict(BACKUPS, 1, 0.0, problem="files have disappeared")]
    with pytest.raises(Refused, match="1 obstacle"):
        cluster.upgrade("--to 17")
    assert "a restore would fail" in capsys.readouterr().err
    cluster.assert_serves(16)


def test_an_unverified_backup_is_reported(cluster):
    cluster.upgrade("--to 17")
    assert any(text.startswith("not verified: backups") for text in cluster.said)
