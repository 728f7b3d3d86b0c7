"""The order of kbpg's rules in Patroni's HA loop."""

from unittest.mock import Mock

import pytest

from kbpg.on_host.node.extension import Extension


@pytest.fixture
def extension():
    """A registered replica that no rule objects to."""
    found = Extension(Mock(), Mock())
    found.node.store.is_empty = False
    found.node.store.final_sync_state = None
    found.node.postgres = Mock(role="replica", is_starting=False, is_primary=lambda: False)
    found.monitor.yields_election.return_value = False
    found.site = Mock(clones_first=False, enforce=lambda: None, why_not_promote=lambda: None)
    found.timelines = Mock(may_take_lock=lambda others_agree: others_agree())
    return found


def test_a_fenced_site_comes_before_a_fenced_node_and_both_skip_patronis_cycle(extension):
    extension.monitor.fence.enforce.return_value = "node"
    assert extension.run_cycle(pytest.fail) == "fenced: node"
    extension.site.enforce = lambda: "site"
    assert extension.run_cycle(pytest.fail) == "fenced: site"
    extension.monitor.fence.enforce.assert_called_once()


def test_a_stalled_replica_yields_unless_it_has_its_sites_only_data(extension):
    assert extension.may_take_lock(lambda: True)
    assert not extension.may_take_lock(lambda: False)
    extension.monitor.yields_election.return_value = True
    assert not extension.may_take_lock(pytest.fail)
    extension.site.clones_first = True
    assert extension.may_take_lock(pytest.fail)


def test_only_a_later_timeline_releases_the_lock(extension):
    assert extension.promote(lambda: "promoted") == "promoted"
    extension.timelines.may_promote.return_value = False
    extension.site.why_not_promote = lambda: "the other site"
    assert extension.promote(pytest.fail) == "not promoting: the other site"
    extension.node.release_lock.assert_not_called()
    extension.site.why_not_promote = lambda: None
    assert "later commits" in extension.promote(pytest.fail)
    extension.node.release_lock.assert_called_once()


def test_only_a_written_status_counts_as_contact_and_a_removed_node_writes_none(extension):
    assert extension.publish_status(lambda: True)
    assert not extension.publish_status(lambda: False)
    extension.node.store.has_member.return_value = False
    extension.node.store.host_lists.return_value = [["192.0.2.2"]]
    assert not extension.publish_status(pytest.fail)
    extension.monitor.store_has_responded.assert_called_once()
