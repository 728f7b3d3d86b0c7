"""The script that moves a primary past the timelines of a split brain, against real servers."""

import tempfile
from pathlib import Path

import pytest
from tests.migration.servers import Node, give_to_server

from kbpg.common.local import load_host_script
from kbpg.services.layout import CONTAINER_DATA_PATH

pytestmark = pytest.mark.external

ABANDONED = ("00000002.history", "1\t0/100000\tno recovery target specified\n")


@pytest.fixture(params=[16, 17, 18])
def primary(request):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as base:
        give_to_server(base)
        node = Node(Path(base, "primary"), request.param)
        try:
            node.initialize()
            with (node.data / "postgresql.conf").open("a") as settings:
                settings.write("max_prepared_transactions = 1\n")
            node.start()
            yield node
        finally:
            node.stop()


def test_the_primary_gets_a_later_timeline_and_keeps_its_data(primary):
    primary.admin("select pg_create_logical_replication_slot('changes', 'pgoutput')")
    primary.sql("create table t as select 1 as n")
    primary.sql("begin; insert into t values (2); prepare transaction 'open'")

    script = load_host_script("new-timeline.sh").replace(CONTAINER_DATA_PATH, str(primary.directory))
    primary.run("sh", "-c", script, "sh", *ABANDONED)

    primary.start()
    assert primary.admin("select timeline_id, pg_is_in_recovery() from pg_control_checkpoint()") == [
        (3, False)
    ]
    assert primary.admin("select slot_name, wal_status from pg_replication_slots") == [
        ("changes", "reserved")
    ]
    primary.sql("commit prepared 'open'")
    assert primary.sql("select n from t order by n") == [(1,), (2,)]
