"""What reclaiming etcd's space, applying and restoring do differently while there is no primary."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
from tests.fakes.outage_hosts import OutageHosts
from tests.fakes.small_cluster import DATABASES, context, knowing

from kbpg.capabilities.backup.operations.restore_copy import _check_restore_without_primary
from kbpg.cluster.outage.reader import describe_missing_primary
from kbpg.common.errors import Refused
from kbpg.operations import etcd_space
from kbpg.services.etcd import NO_SPACE_ALARM
from kbpg.steps.resources.patroni import NotPausedIfResumable


@pytest.fixture
def cluster():
    return OutageHosts(context("consensus: etcd\n"))


# --- Reclaiming space ---


@pytest.fixture
def defragmented(cluster, monkeypatch):
    names = []
    cluster.set_members(alarms=(NO_SPACE_ALARM,))
    monkeypatch.setattr(etcd_space, "connect_as_root", lambda *_: nullcontext())
    monkeypatch.setattr(etcd_space, "shrink_and_disarm", names.extend)
    return names


def test_space_is_reclaimed_without_a_member_if_there_is_no_primary(cluster, defragmented):
    cluster.disconnect("db-1")
    etcd_space.reclaim_space(cluster.runtime())
    assert defragmented == ["db-2", "db-3"]


def test_with_a_primary_reclaiming_space_needs_every_member(cluster, defragmented):
    cluster.set_status("db-2", role="primary")
    etcd_space.reclaim_space(cluster.runtime())
    assert defragmented == list(DATABASES)
    defragmented.clear()
    cluster.disconnect("db-1")
    with pytest.raises(Refused, match="its member on db-1 is down"):
        etcd_space.reclaim_space(cluster.runtime())
    assert defragmented == []


def test_reclaiming_space_needs_a_quorum(cluster, defragmented):
    cluster.lose_quorum()
    with pytest.raises(Refused, match="has no quorum"):
        etcd_space.reclaim_space(cluster.runtime())
    assert defragmented == []


# --- Maintenance mode ---


def pause_problem(cluster):
    return NotPausedIfResumable(cluster.context).problem(knowing(cluster.answers, "db-3"))


def stop_two_members_while_paused(cluster):
    cluster.set_status("db-3", paused=True)
    cluster.stop_member("db-1")
    cluster.stop_member("db-2")
    cluster.lose_quorum()


def test_a_pause_lets_the_members_start_that_a_quorum_needs(cluster):
    stop_two_members_while_paused(cluster)
    assert pause_problem(cluster) == []


def test_the_pause_check_queries_what_it_needs_for_that(cluster):
    """A change on a host discards the facts that the preflight has gathered there."""
    stop_two_members_while_paused(cluster)
    required = {
        (host, fact.key)
        for host, fact in NotPausedIfResumable(cluster.context).required_facts("db-3", cluster.context)
    }
    for host, answers in cluster.answers.items():
        cluster.answers[host] = {key: value for key, value in answers.items() if (host, key) in required}
    assert pause_problem(cluster) == []


def test_a_pause_stops_the_run_if_the_store_has_a_quorum(cluster):
    cluster.set_status("db-3", paused=True)
    cluster.stop_member("db-1")
    assert "Patroni is paused" in pause_problem(cluster)[0]


def test_a_pause_stops_the_run_if_no_stopped_member_would_restore_the_quorum(cluster):
    stop_two_members_while_paused(cluster)
    cluster.disconnect("db-1", "db-2")
    assert "Patroni is paused" in pause_problem(cluster)[0]


# --- Restore ---


def check_restore(cluster, *, is_partial=False):
    """Return what is reported."""
    lines = []
    _check_restore_without_primary(replace(cluster.runtime(), report=lines.append), is_partial=is_partial)
    return lines


def test_a_partial_restore_is_refused_with_the_way_to_a_primary(cluster):
    with pytest.raises(Refused, match="there is no primary to load the restored data into") as caught:
        check_restore(cluster, is_partial=True)
    assert caught.value.hint == "kbpg failover --to db-1 --yes"


def test_a_restore_is_refused_until_the_store_works(cluster):
    cluster.lose_quorum()
    with pytest.raises(
        Refused, match="cannot restore: there is no primary, and etcd has no quorum"
    ) as caught:
        check_restore(cluster)
    assert caught.value.hint == "kbpg consensus rebuild"


def test_a_restore_reports_a_way_to_a_primary_that_keeps_the_data(cluster):
    assert check_restore(cluster)[1] == "to get one without a restore: kbpg failover --to db-1 --yes"
    cluster.disconnect("db-1")
    cause, advice = check_restore(cluster)
    assert cause == "there is no primary: db-1 may have commits that db-2 lacks"
    assert advice.startswith("to get one without a restore: bring db-1 back")


def test_a_restore_reports_only_the_cause_if_no_node_has_usable_data(cluster):
    for name in DATABASES:
        cluster.set_identifier(name, "")
    assert check_restore(cluster) == ["there is no primary: no node has readable data"]


# --- Plans and timeouts ---


def test_a_plan_gets_the_cause_and_the_way_out_only_without_a_primary(cluster):
    cluster.stop_patroni("db-1")
    cause, hint = describe_missing_primary(cluster.runtime())
    assert cause == "there is no primary: db-1 is stopped"
    assert hint.endswith("apply-all --host db-1")
    cluster.set_status("db-2", role="primary")
    assert describe_missing_primary(cluster.runtime()) == []
