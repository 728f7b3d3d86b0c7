"""The first finding is the cause, and its remedy works. tests/lab/soak has more incidents, and their alerts."""

import pytest
from tests.lab import incidents
from tests.lab.load import writing
from tests.lab.stalls import await_no_findings, run_as_printed


@pytest.mark.keeps_cluster
@pytest.mark.parametrize("incident", [incidents.lock_queue, incidents.connection_leak])
def test_the_printed_remedy_ends_it(cluster, incident):
    with writing(cluster) as load, incident(cluster) as expected:
        run_as_printed(incidents.diagnosed(cluster, expected))
        await_no_findings(cluster)
    assert load.seen().errors == ()


def test_a_disk_without_inodes_is_reported_and_the_printed_remedy_frees_them(cluster):
    with incidents.no_inodes(cluster) as expected:
        run_as_printed(incidents.diagnosed(cluster, expected))
        await_no_findings(cluster)


@pytest.mark.keeps_cluster
def test_a_listener_that_does_not_read_is_named_and_the_printed_remedy_ends_it(cluster):
    with incidents.stalled_listener(cluster) as expected:
        run_as_printed(incidents.diagnosed(cluster, expected))
        await_no_findings(cluster)


@pytest.mark.keeps_cluster
def test_top_shows_a_statement_of_a_latin1_database(cluster):
    statement = "select 'caf\xe9'"
    create = "create database legacy encoding 'LATIN1' locale 'C' locale_provider libc template template0"
    incidents.execute(cluster, create, admin=True)
    try:
        with cluster.connect(cluster.proxies[0], 5432, admin=True, dbname="legacy") as session:
            session.execute("begin")
            session.execute(statement)
            assert statement in [each["statement"] for each in cluster.json("top")["sessions"]]
    finally:
        incidents.execute(cluster, "drop database legacy with (force)", admin=True)
