"""A restore returns exactly the transactions committed up to its target, or fails."""

from tests.lab.backups import MARKS, shared_cluster, unique

pytestmark = MARKS


def test_dropped_database_comes_back(lab):
    """No commit lies between the target and the drop, which marks the database invalid before it commits."""
    cluster, name = shared_cluster(lab), unique("dropped")
    cluster.sql(f"create database {name}")
    cluster.sql("create table items as select 1 as n", name)
    target = cluster.now()
    cluster.sql(f"drop database {name}")

    restored = cluster.json("restore", "--to", target, "--database", name)["database"]

    assert cluster.rows("items", restored) == [1]
    cluster.sql(f"drop database {restored} with (force)")


def test_lsn_transaction_id_and_restore_point_are_targets(lab):
    cluster, point = shared_cluster(lab), unique("point")
    table = cluster.create_table(1)
    lsn = cluster.sql("select pg_current_wal_insert_lsn()::text")
    cluster.insert(table, 2)
    xid = cluster.sql(f"insert into {table} values (3) returning pg_current_xact_id()::text")  # noqa: S608
    cluster.insert(table, 4)
    cluster.sql(f"select pg_create_restore_point('{point}')")
    cluster.insert(table, 5)

    restored = cluster.restore_table(table, f"lsn:{lsn}")
    assert restored["values"] == [1]
    assert cluster.sql(f"select '{restored['recovered']['lsn']}'::pg_lsn >= '{lsn}'")
    assert cluster.restored_rows(table, f"xid:{xid}") == [1, 2, 3]
    assert cluster.restored_rows(table, f"xid:{xid}", "--exclusive") == [1, 2]
    assert cluster.restored_rows(table, f"name:{point}") == [1, 2, 3, 4]
    for unreachable in ("lsn:FF/0", "name:never_created"):
        ran = cluster.run("restore", "--to", unreachable, "--table", f"public.{table}")
        assert ran.code == 1, ran.output


def test_restore_works_with_a_read_only_repository(lab):
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    cluster.archive()

    with cluster.read_only_repository():
        assert cluster.restored_rows(table, target) == [1]
        cluster.ok("restore", "--to", target, "--yes")
        assert cluster.rows(table) == [1]
        cluster.insert(table, 3)

    lab.await_streaming(60)
    assert cluster.restored_rows(table, "latest") == [1, 3]
