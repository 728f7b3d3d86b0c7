"""The query for unread notifications, and its remedy, against a real PostgreSQL."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from tests.migration.servers import Node, give_to_server

from kbpg.common.wait import Poll
from kbpg.health.incident_queries import NOTIFY_QUEUE_QUERY, NotifyBacklog
from kbpg.services.sessions import SESSIONS_QUERY, Backend, terminate_statement

pytestmark = pytest.mark.external
PATIENTLY = Poll(60, 0.1)
PAGES = {16: 34_000, 18: 400}
"""Above the threshold. The queue of PostgreSQL 16 has a fixed size."""


@pytest.fixture(scope="module", params=PAGES)
def node(request):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as directory:
        give_to_server(directory)
        node = Node(Path(directory, "node"), request.param)
        try:
            node.initialize()
            node.start("-c max_notify_queue_pages=1000" * (node.major > 16))
            yield node
        finally:
            node.stop()


def notify(node):
    with node.connect() as sender:
        query = "select count(pg_notify('jobs', rpad(n::text, 7900))) from generate_series(1, %s::int) n"
        sender.execute(query, [PAGES[node.major]])


def backlogs(node):
    return [NotifyBacklog(*row) for row in node.admin(NOTIFY_QUEUE_QUERY)]


def assert_terminating_empties_the_queue(node, pid):
    sessions = {row[0]: Backend(*row) for row in node.admin(SESSIONS_QUERY)}
    assert node.admin(terminate_statement(sessions[pid])) == [(True,)]
    assert PATIENTLY.until(lambda: not backlogs(node))


def test_a_listener_that_does_not_read(node):
    with closing(node.connect()) as listener, closing(node.connect()) as other:
        listener.execute("listen jobs")
        other.execute("listen mail")
        notify(node)
        assert PATIENTLY.until(lambda: backlogs(node)[0].not_reading)
        (backlog,) = backlogs(node)
        assert backlog.not_reading == [listener.info.backend_pid]
        assert backlog.size == pytest.approx(PAGES[node.major] * 8192, rel=0.02)
        assert_terminating_empties_the_queue(node, listener.info.backend_pid)


def test_a_listener_in_a_transaction_is_listed_before_an_older_one(node):
    with closing(node.connect()) as report, closing(node.connect()) as listener:
        report.execute("begin")
        listener.execute("listen jobs")
        listener.execute("begin")
        notify(node)
        assert PATIENTLY.until(lambda: backlogs(node)[0].seconds >= 2)
        (backlog,) = backlogs(node)
        assert backlog.not_reading == []
        assert backlog.in_transaction == [listener.info.backend_pid, report.info.backend_pid]
        assert_terminating_empties_the_queue(node, listener.info.backend_pid)


def test_a_transaction_that_does_not_listen_holds_nothing_back(node):
    with closing(node.connect()) as report:
        report.execute("begin")
        notify(node)
        assert backlogs(node) == []
