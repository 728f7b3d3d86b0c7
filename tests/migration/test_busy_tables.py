"""Tables that always have open write transactions, and a comparison that is interrupted."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import psycopg
import pytest
from tests.migration.servers import LiveImport, call, on_target, refusal

from kbpg.common import meter
from kbpg.common.wait import Poll
from kbpg.on_host.migration import checksums, comparison_progress, messages, snapshots
from kbpg.on_host.migration.apply_pause import ApplyPause

SCHEMA = """
create table busy (id serial primary key, n int default 0);
insert into busy (n) select 0 from generate_series(1, 100);
create table keyless (n int);
insert into keyless values (1), (1);
"""
INSERT = "with k as (insert into keyless values (1)) insert into busy default values returning id"
UPDATE = "update busy set n = n + 1 where id = 1 returning id"
TRACES = "select tgname from pg_trigger where tgname = 'kbpg_pause_apply'"


@pytest.fixture(autouse=True)
def no_table_is_small(monkeypatch):
    """Otherwise a lucky pair of snapshots would do."""
    monkeypatch.setattr(checksums, "SMALL_TABLE", -1)


class Writers:
    """Three clients with overlapping transactions, and two with short ones. All reconnect."""

    def __init__(self, node, seconds=3):
        self.acknowledged = set()
        self.errors = []
        self._node = node
        self._stop = threading.Event()
        self._threads = [threading.Timer(n * seconds / 3, self._write, (INSERT, seconds)) for n in range(3)]
        self._threads += [threading.Timer(0, self._write, (each, 0.005)) for each in (INSERT, UPDATE)]

    def _write(self, statement, seconds):
        while not self._stop.wait(0.1):
            try:
                with self._node.connect(options="-c default_transaction_read_only=off") as connection:
                    while not self._stop.is_set():
                        with connection.transaction():
                            (row,) = connection.execute(statement)
                            self._stop.wait(seconds)
                        self.acknowledged.add(row)
            except psycopg.Error as error:
                self.errors.append(str(error))

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        assert Poll(60, 0.1).until(lambda: self.acknowledged)
        return self

    def __exit__(self, *_):
        self._stop.set()
        for thread in self._threads:
            thread.join()


class KilledError(Exception):
    pass


def kill(*_):
    raise KilledError


@contextmanager
def before_each_call(owner, name, action):
    original = getattr(owner, name)

    def replacement(*arguments):
        action(*arguments)
        return original(*arguments)

    with patch.object(owner, name, replacement):
        yield


def test_overlapping_transactions_from_the_start_to_the_cutover(migration):
    migration.old.sql(SCHEMA)
    with Writers(migration.old) as writers:
        migration.prepare()
        migration.verify()
        assert writers.errors == []
        assert migration.cut_over().tables == 2
    assert set(migration.new.sql("select id from busy")) >= writers.acknowledged
    for query in ("table busy order by id", "table keyless"):
        assert migration.new.sql(query) == migration.old.admin(query)
    assert migration.new.sql(TRACES) == []
    with pytest.raises(psycopg.Error, match=r"has moved|too many connections"):
        migration.old.sql(f"begin read write; {UPDATE}")


def test_a_table_is_locked_between_the_transactions_of_job_workers(migration):
    migration.old.sql(SCHEMA)
    with Writers(migration.old, seconds=12) as writers:
        migration.prepare()
    assert writers.errors == []
    assert migration.old.sql("select relreplident::text from pg_class where relname = 'keyless'") == [("f",)]


def test_the_comparison_needs_no_lock_that_would_block_a_writer(migration):
    migration.old.sql(SCHEMA)
    migration.prepare()
    with migration.old.connect() as client, Writers(migration.old):
        client.execute("begin; lock table busy, keyless in row exclusive mode")
        assert migration.verify().tables == 2


@pytest.mark.parametrize(
    ("damage", "table"),
    [
        ("delete from busy where id = 1", "busy"),  # the row that changes all the time
        ("update busy set n = 7 where id = 50", "busy"),
        ("delete from keyless where ctid = '(0,1)'", "keyless"),  # the next insert adds an equal row
    ],
)
def test_one_wrong_row_in_a_busy_table_is_found(importing, damage, table):
    importing.old.sql(SCHEMA)
    importing.prepare()
    on_target(importing, damage)
    with Writers(importing.old):
        assert f"table public.{table} in database app" in refusal(importing.cut_over)


def test_the_oldest_source_with_two_slots_whose_sender_times_out_during_the_pause(node):
    source = node(13, options="-c max_replication_slots=2 -c wal_sender_timeout=2s")
    importing = LiveImport(source, node(16, options="-c default_transaction_isolation=serializable"))
    source.sql(SCHEMA)
    importing.prepare()
    with Writers(source), before_each_call(ApplyPause, "allow_up_to", lambda *_: time.sleep(3)):
        assert importing.verify().tables == 2
    assert "replication timeout" in (source.directory / "log").read_text()
    source.sql("select pg_create_physical_replication_slot('last')")
    assert "no free replication slot" in refusal(importing.verify)
    assert importing.cut_over(skip_checksums=True)


def test_a_table_that_is_truncated_after_the_snapshot_gets_another(importing):
    importing.old.sql(SCHEMA)
    importing.prepare()
    statements = iter(["insert into busy default values", "truncate keyless; insert into keyless values (2)"])

    def write_once(*_):
        for statement in statements:
            importing.old.sql(statement)

    with (
        before_each_call(ApplyPause, "allow_up_to", write_once),
        patch.object(snapshots, "create_slot", wraps=snapshots.create_slot) as create_slot,
    ):
        assert importing.verify().tables == 2
    assert create_slot.call_count == 2


def test_a_transaction_that_never_ends_is_named(importing, monkeypatch, capsys):
    monkeypatch.setattr(snapshots, "STALL_TIMEOUT", 3)
    monkeypatch.setattr(snapshots, "REPORT_INTERVAL", 0.1)
    importing.old.sql(SCHEMA)
    importing.prepare()
    with importing.old.connect("admin") as client:
        client.execute(f"begin; {UPDATE}")
        assert "has been open for 3 s" in refusal(importing.verify)
        assert f"transaction of process {client.info.backend_pid} " in capsys.readouterr().out
    assert importing.verify().tables == 2


def test_replication_resumes_if_the_agent_dies_during_the_pause(migration):
    migration.old.sql(SCHEMA)
    migration.prepare()
    with before_each_call(ApplyPause, "allow_up_to", kill), pytest.raises(KilledError):
        migration.verify()
    assert on_target(migration, TRACES)
    migration.old.sql(UPDATE)
    assert Poll(60, 0.1).until(lambda: on_target(migration, "select n from busy where n = 1"))
    migration.cut_over(skip_checksums=True)
    assert migration.new.sql(TRACES) == []


def interrupt_after_the_first_table(migration):
    def kill_at_the_larger_table(_sessions, table, _remaining):
        if table.name == "public.busy":
            kill()

    with before_each_call(checksums, "difference", kill_at_the_larger_table), pytest.raises(KilledError):
        migration.verify()


def compared_tables(migration):
    with patch.object(checksums, "difference", wraps=checksums.difference) as difference:
        assert migration.verify().tables == 2
    return [each.args[1].name.removeprefix("public.") for each in difference.call_args_list]


def test_an_interrupted_comparison_resumes_once_and_only_under_the_same_conditions(migration, monkeypatch):
    migration.old.sql(
        f"""{SCHEMA} insert into busy (n) select generate_series(1, 5000);
        create function f() returns int language sql set search_path = public as 'select 1';
        revoke execute on function f from public"""
    )
    migration.prepare()
    interrupt_after_the_first_table(migration)
    assert compared_tables(migration) == ["busy"]
    assert compared_tables(migration) == ["keyless", "busy"]

    interrupt_after_the_first_table(migration)
    migration.new.stop("fast")
    migration.new.start()
    assert compared_tables(migration) == ["keyless", "busy"]

    interrupt_after_the_first_table(migration)
    monkeypatch.setattr(comparison_progress, "MAX_AGE", 0)
    assert compared_tables(migration) == ["keyless", "busy"]


def test_a_comparison_that_is_still_running_is_awaited_while_it_advances(monkeypatch):
    reported = []
    monkeypatch.setattr(meter, "REPORT_INTERVAL", 0)
    monkeypatch.setattr(comparison_progress, "report_progress", reported.append)
    with ThreadPoolExecutor(1) as pool:
        with comparison_progress.running([]):
            waiting = pool.submit(call, messages.AwaitComparison())
            assert Poll(60, 0.1).until(lambda: str(reported).count("an earlier command") > 1)
            assert not waiting.done()
        waiting.result(60)

        monkeypatch.setattr(comparison_progress, "EARLIER_AGENT_TIMEOUT", 0.1)
        with comparison_progress.running([]):
            pool.submit(call, messages.AwaitComparison()).result(60)
