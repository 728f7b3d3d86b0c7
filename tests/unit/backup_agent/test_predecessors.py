"""Which backups from before a major version upgrade expire."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from kbpg.on_host.backup import backups, host
from kbpg.on_host.backup.repository import ArchivedFile, Repo

UPGRADES = {"archive/kb-18/18-1": ("17", 200), "archive/kb-17/17-1": ("16", 100)}


def at(seconds):
    return datetime.fromtimestamp(seconds, UTC)


@pytest.mark.parametrize(
    ("until", "last_backup_of_17", "expected"),
    [(199, 150, []), (200, 150, ["kb-16", "kb-17"]), (900, 250, [])],
    ids=["within the retention", "past it", "restored and in use again"],
)
def test_only_replaced_clusters_expire(monkeypatch, until, last_backup_of_17, expected):
    started = {"kb-15": 1, "kb-16": 50, "kb-17": last_backup_of_17}

    def list_files(repo, directory):
        former, time = UPGRADES.get(directory, ("gone", 0))
        return {backups.PREDECESSOR + former: ArchivedFile("", time, "")}

    def info(repo):
        return [{"db": [{"version": repo.stanza[3:]}] * (repo.stanza in started), "backup": [repo.stanza]}]

    monkeypatch.setattr(host, "settings", lambda: SimpleNamespace(cluster="kb"))
    monkeypatch.setattr(
        backups.SeenBackup, "parse", lambda name: SimpleNamespace(label=name, started=at(started[name]))
    )
    monkeypatch.setattr(Repo, "list_files", list_files)
    monkeypatch.setattr(Repo, "info", info)
    monkeypatch.setattr(Repo, "delete_stanza", lambda repo: started.pop(repo.stanza))
    assert backups._expire_predecessors(Repo(1, "kb-18"), 18, at(until)) == expected
    assert started.keys() == {"kb-15", "kb-16", "kb-17"} - {*expected}
