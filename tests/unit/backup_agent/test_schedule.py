"""When backups and restore tests are due, and which backups are kept."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.fakes.agent_host import NOON, SETTINGS, STANZA, at, backup, history

from kbpg.on_host.backup import backups, cluster, host, scheduler
from kbpg.on_host.backup.cluster import LocalStatus
from kbpg.on_host.backup.jobs import Job
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.backup.schedule import (
    backup_due,
    full_backups_to_keep,
    last_scheduled_time,
    restore_test_due,
)
from kbpg.on_host.backup.scheduler import RepoSchedule
from kbpg.on_host.protocol import AgentError

HOUR, DAY = 60, 1440
YESTERDAY = backup(-DAY, kind="incremental")


@pytest.mark.parametrize(
    ("taken", "due"),
    [
        ([], "full"),
        ([backup(-9 * HOUR)], None),  # after the 02:00 slot
        ([backup(-9 * HOUR, error=True)], None),  # the next one would have the same corrupt pages
        ([backup(-11 * HOUR)], "incr"),
        ([backup(-8 * DAY)], "full"),
        ([backup(-8 * DAY), YESTERDAY], "full"),
        ([backup(-7 * DAY), YESTERDAY], "full"),
        ([backup(-6 * DAY), YESTERDAY], "incr"),
        ([backup(-DAY, damaged="a page")], "full"),
    ],
)
def test_which_backup_is_due(taken, due):
    assert backup_due(taken, SETTINGS, NOON) == due


def test_an_urgent_backup_does_not_wait_for_its_slot():
    assert backup_due([backup(-HOUR)], SETTINGS, NOON, urgent=True) == "incr"


def test_a_slot_later_today_was_last_due_yesterday():
    assert last_scheduled_time(["14:30"], NOON) == at(-21.5 * HOUR)
    assert last_scheduled_time(["02:00", "14:30"], NOON) == at(-10 * HOUR)


@pytest.mark.parametrize(
    ("taken", "due"),
    [
        ([], False),
        ([backup(0)], True),
        ([backup(-9 * DAY, proven=at(-8 * DAY)), backup(0)], True),
        ([backup(-9 * DAY, proven=at(-6 * DAY)), backup(0)], False),
        ([backup(0, damaged="a page")], False),
    ],
)
def test_when_a_restore_test_is_due(taken, due):
    assert restore_test_due(taken, SETTINGS, NOON) is due
    assert not restore_test_due(taken, replace(SETTINGS, prove_every=0), NOON)


@pytest.mark.parametrize(("oldest", "limit", "count"), [(25, 0, 1), (15, 0, 2), (10, 0, 3), (5, 1, 1)])
def test_retention_keeps_the_full_backup_before_the_oldest_target(oldest, limit, count):
    taken = [backup(0), backup(10), backup(18, kind="incremental"), backup(20)]
    assert full_backups_to_keep(taken, history(1), at(oldest), limit) == count


@pytest.mark.parametrize("limit", [0, 1])
@pytest.mark.parametrize(
    "newest", [backup(20, error=True), backup(20, damaged="a page"), backup(20, lsn=900)]
)
def test_the_last_intact_backup_of_the_current_history_never_expires(newest, limit):
    assert full_backups_to_keep([backup(0), backup(10), newest], history(2, (1, 500)), at(99), limit) == 2


@pytest.mark.parametrize(
    ("error", "text"), [(AgentError("no response"), "no response"), (KeyError("label"), "KeyError: 'label'")]
)
def test_a_failed_backup_is_reported_and_not_repeated_at_once(disk, monkeypatch, error, text):
    attempts = []

    def take_backup(repo, kind):
        attempts.append(kind)
        raise error

    monkeypatch.setattr(backups, "expire", lambda repo: [])
    monkeypatch.setattr(backups, "take_backup", take_backup)
    schedule = RepoSchedule()
    for _ in range(2):
        schedule.expire_and_back_up_if_due(Repo(1, STANZA), [], history(1))
    assert (attempts, schedule.error) == (["full"], f"repository 1: {text}")


@pytest.mark.parametrize("is_standby", [False, True])
def test_only_the_source_site_runs_restore_tests(disk, monkeypatch, is_standby):
    host.write_state("state", {"info": [{}]})
    monkeypatch.setattr(scheduler, "backups_by_repository", lambda info: {Repo(1, STANZA): [backup(0)]})
    monkeypatch.setattr(cluster, "members", lambda: [{"name": "db-2", "state": "streaming"}])
    monkeypatch.setattr(cluster, "local_node_name", lambda: "db-2")
    monkeypatch.setattr(cluster, "is_standby_site", lambda: is_standby)
    monkeypatch.setattr(Job, "start", Mock())
    scheduler.schedule_restore_test(LocalStatus(False, 1, 0))
    assert Job.start.called != is_standby
