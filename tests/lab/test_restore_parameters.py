"""A restore across a change of a parameter that may not be lower on a replica than on the primary."""

from tests.lab.backups import MARKS, shared_cluster
from tests.lab.conftest import DB
from tests.lab.faults import psql

pytestmark = MARKS

LIMIT = "max_locks_per_transaction"


def test_no_restart_is_pending_after_a_restore_to_a_time_with_a_higher_limit(lab):
    """A rewound replica exits when it replays the higher value. Patroni then starts it with that value."""
    cluster = shared_cluster(lab)
    current = cluster.sql(f"show {LIMIT}")
    cluster.apply(lambda settings: settings["postgresql"]["parameters"].update({LIMIT: 2 * int(current)}))
    cluster.back_up()
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.apply()

    for words, rows in ((("--to", target), [1]), (("--undo",), [1, 2])):
        print(cluster.ok("restore", *words, "--yes").output)

        assert cluster.rows(table) == rows
        assert {host: psql(lab, host, f"show {LIMIT}") for host in DB} == dict.fromkeys(DB, current)
        assert "pending-restart" not in cluster.findings()
