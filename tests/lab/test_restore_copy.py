"""The restored copy outlives the command that started it, and has no effect on other servers."""

from contextlib import contextmanager

from psycopg.conninfo import make_conninfo
from tests.lab.backups import DATA, MARKS, shared_cluster, unique, until
from tests.lab.conftest import DB, killed_on_exit
from tests.lab.faults_patroni import configured

pytestmark = MARKS

COPY = f"{DATA}/copy-restored"


def copies(lab):
    """Return the inode and creation time of the copy on each host that has one."""
    found = lab.everywhere(f"stat -c '%i %w' {COPY} || true", DB)
    return {host: identity for host, identity in found.items() if identity}


@contextmanager
def restore_in_progress(cluster, table, target):
    lab = cluster.lab
    process = lab.start("restore", "--to", target, "--table", f"public.{table}", inventory=cluster.inventory)
    with killed_on_exit(process):
        lab.until(lambda: bool(copies(lab)), 60, "the copy is being restored")
        (host,) = copies(lab)
        yield process, host


def await_recovery(lab, host):
    ready = f"grep -E '^(ready|standby)' {COPY}/postmaster.pid"
    until(lambda: lab.sh(host, ready, check=False), 60, "the host to start the copy by itself")


def test_copy_is_reused_after_a_typo_in_the_table_name(lab):
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    mistyped = ("restore", "--to", target, "--table", "public.mistyped")

    assert cluster.run(*mistyped).code == 1
    assert copies(lab), "the copy was deleted"
    restored = cluster.restore_table(table, target)
    assert (restored["values"], restored["reused"]) == ([1], True)

    assert cluster.run(*mistyped).code == 1
    other_target = cluster.restore_table(table, cluster.now())
    assert (other_target["values"], other_target["reused"]) == ([1, 2], False)


def test_restore_continues_on_the_host_while_ssh_is_unresponsive(lab):
    cluster = shared_cluster(lab)
    table, target = cluster.create_table(1), cluster.now()
    cluster.insert(table, 2)
    rule = "INPUT -p tcp --dport 22 -j DROP"
    with (
        restore_in_progress(cluster, table, target) as (process, host),
        cluster.fault(f"iptables -I {rule}", f"iptables -D {rule}", host),
    ):
        assert process.wait(180) == 1
        await_recovery(lab, host)
    lab.sh(host, "flock --timeout 120 /run/kbpg.lock true", timeout=130)  # until sshd sees the disconnect

    with_first_copy = copies(lab)
    cluster.ok("resume")
    assert copies(lab) == with_first_copy, "another command deleted the copy"
    restored = cluster.restore_table(table, target)
    assert (restored["values"], restored["reused"]) == ([1], True)


def test_copy_of_a_killed_restore_is_reported_until_discarded(lab):
    cluster = shared_cluster(lab)
    with restore_in_progress(cluster, cluster.create_table(1), cluster.now()) as (process, host):
        process.kill()
    await_recovery(lab, host)

    cluster.apply()
    assert list(copies(lab)) == [host]
    assert "restore-copy" in cluster.findings()

    cluster.ok("restore", "--discard", "--yes")
    assert not copies(lab)
    assert "restore-copy" not in cluster.findings()


def test_copy_runs_no_subscription(lab):
    """It would consume changes from the publisher's slot, and the live subscriber would never get them."""
    cluster, name = shared_cluster(lab), unique("feed")
    table = cluster.create_table()
    publisher = make_conninfo(
        host=lab.addresses[lab.leader()],
        dbname=name,
        user="kb_admin",
        password=lab.credentials["POSTGRES_SUPERPASS"],
    )
    with cluster.broken_on_failure():
        configured({"ignore_slots": [{"name": name}]})(lab)  # or Patroni drops the slot
        cluster.sql(f"create database {name}")
        cluster.sql(f"create table {table} (n int); create publication {name} for table {table}", name)
        cluster.sql(f"select pg_create_logical_replication_slot('{name}', 'pgoutput')", name)
        cluster.sql(
            f"create subscription {name} connection $c${publisher}$c$ publication {name}"
            " with (create_slot = false, copy_data = false)"
        )
        cluster.insert(table, 1, database=name)
        until(lambda: cluster.rows(table) == [1], 30, "the subscription to start")
        target = cluster.now()
        cluster.sql(f"alter subscription {name} disable")
        until(lambda: not cluster.sql("select count(pid) from pg_stat_subscription"), 30, "it to stop")
        cluster.insert(table, 2, database=name)

        assert cluster.restored_rows(table, target) == [1]

        cluster.sql(f"alter subscription {name} enable")
        until(lambda: cluster.rows(table) == [1, 2], 30, "the live subscriber to get the second row")
        cluster.sql(f"drop subscription {name}")
        cluster.sql(f"drop database {name} with (force)")
        configured({"ignore_slots": None})(lab)
