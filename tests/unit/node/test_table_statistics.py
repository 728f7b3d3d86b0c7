"""When a node looks for tables to analyze. tests/contract has the queries."""

from unittest.mock import Mock

from kbpg.on_host.node import table_statistics


def test_it_queries_once_per_timeline_and_in_its_own_session(monkeypatch):
    monkeypatch.setattr(table_statistics, "START_DELAY", 0)
    node = Mock(is_paused=False, postgres=Mock(role="primary"))
    node.postgres.query_in_new_session.return_value = [(None,)]
    statistics = table_statistics.TableStatistics(node)
    for timeline in (1, 1, None, 1, 2, 2):
        node.store.leader_timeline = timeline
        statistics.analyze_if_due()
        statistics.cancel_if_blocking()
    assert node.postgres.query_in_new_session.call_count == 2
    node.postgres.query_from_thread.assert_not_called()
