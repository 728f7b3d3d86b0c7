"""An upgrade neither begins, cuts over nor finishes while a restore would fail."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.fakes.agent_host import backup
from tests.fakes.small_cluster import context
from tests.fakes.upgrade_simulation import UpgradeSimulation

from kbpg.capabilities.backup.operations import backups
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.migration.operations import upgrade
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


def repository_with(monkeypatch, existing, next_backup):
    contents = SimpleNamespace(own=SimpleNamespace(backups=existing))
    monkeypatch.setattr(backups, "read_repository_contents", lambda runtime: contents)
    monkeypatch.setattr(
        backups, "back_up", Mock(return_value=(next_backup, ["public.t"] * next_backup.error))
    )
    return Mock(context=context("backup: {repositories: [{type: host}]}\n"))


@pytest.mark.parametrize(
    ("existing", "is_taken"),
    [
        ([], True),
        ([backup(0)], False),
        ([backup(0, damaged="a page")], True),
        ([backup(0, error=True)], True),
    ],
)
def test_finishing_takes_a_backup_unless_one_is_usable(monkeypatch, existing, is_taken):
    upgrade._require_backup(repository_with(monkeypatch, existing, backup(1)))
    assert backups.back_up.called == is_taken


def test_the_old_data_is_not_removed_while_the_new_version_has_corrupt_pages(monkeypatch):
    with pytest.raises(Refused, match="found corrupt pages") as refused:
        upgrade._require_backup(repository_with(monkeypatch, [], backup(1, error=True)))
    assert list(refused.value.detail) == ["public.t"]
