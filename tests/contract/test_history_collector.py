"""The collector of the query history, against the oldest and the newest supported PostgreSQL."""

import tempfile
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from tests.fakes.history_hosts import new_host, read  # noqa: F401 (a fixture)
from tests.migration.servers import Node, give_to_server

from kbpg.capabilities.history.statements import sum_variants
from kbpg.common.wait import Poll
from kbpg.on_host.history.messages import StatementFilter
from kbpg.on_host.history.model import TimeRange
from kbpg.on_host.history.recorder import Recorder, Recording
from kbpg.on_host.history.source import APPLICATION_NAME, Source
from kbpg.on_host.protocol import AgentError

OPTIONS = "-c shared_preload_libraries=pg_stat_statements -c max_prepared_transactions=1"
ALWAYS = TimeRange(0, 1 << 40)
COUNT = "select count(*) from items"
PATIENTLY = Poll(60, 0.05)


@pytest.fixture(scope="module", params=[16, 18])
def node(request):
    with tempfile.TemporaryDirectory(prefix="kbpg-") as directory:
        give_to_server(directory)
        node = Node(Path(directory, "node"), request.param)
        try:
            node.initialize()
            node.start(OPTIONS)
            admin(node, "create extension pg_stat_statements; create role metrics login in role pg_monitor")
            node.sql("create table items as select 'a' as name")
            yield node
        finally:
            node.stop()


def admin(node, statement):
    return node.sql(statement, "admin", "postgres")


def connect(node):
    return Source({**node.parameters, "user": "metrics"}, [])


class Collector:
    """Takes real samples, at times that the test chooses."""

    def __init__(self, source, host):
        self.source = source
        self.host = host
        self.now = 0
        self.recording = Recording("db-1", source, host.store, self.now)

    def sample(self, seconds):
        self.now += seconds
        self.recording.add(replace(self.source.sample(), at=self.now))

    def pass_minute(self):
        self.sample(30)
        self.sample(30)

    def await_blocked(self, count):
        assert PATIENTLY.until(
            lambda: sum(bool(group.blocker) for group in self.source.sample().groups) == count
        )


@pytest.fixture
def collector(node, new_host):  # noqa: F811
    admin(node, "select pg_stat_statements_reset()")
    node.sql(COUNT)  # before the recording
    with closing(connect(node)) as source:
        yield Collector(source, new_host())


def calls(host):
    totals = read(host).statements(ALWAYS, StatementFilter(role="owner"))
    return {total.statement.text: total.usage.calls for total in totals}


def test_calls_add_up_across_resets(node, collector):
    node.sql(f"{COUNT};" * 2)
    collector.pass_minute()
    admin(node, "select pg_stat_statements_reset()")
    node.sql(f"{COUNT};" * 10)
    collector.pass_minute()
    admin(node, "select pg_stat_statements_reset('owner'::regrole)")
    node.sql(f"{COUNT};" * 4)
    collector.pass_minute()
    collector.pass_minute()
    assert collector.recording.problem is None
    assert calls(collector.host) == {COUNT: 16}


def test_variants_have_one_total(node, collector):
    with node.connect() as session, session.transaction(force_rollback=True):
        for length in (*range(1, 40), 3000):
            values = ["'a'"] * length
            session.execute(f"{COUNT} where name in ({', '.join(values)}) limit 1")
            session.execute(f"insert into items values ({'), ('.join(values)}) returning name")  # noqa: S608
            session.execute(f'savepoint "s1_x{length}"')
            session.execute(f'declare "_django_curs_1_sync_{length}" cursor for select {length}')
    collector.pass_minute()
    totals = read(collector.host).statements(ALWAYS, StatementFilter(role="owner"))
    assert sorted(cost.usage.calls for cost in sum_variants(totals)) == [1, 1, 40, 40, 40, 40]
    assert [total.usage.calls for total in totals].count(40) == 2, "generated names are stored once"


@pytest.mark.parametrize("names", [0, 4000])
def test_slow_call_is_counted_once_whether_or_not_it_is_evicted(node, collector, names):
    slow = "select pg_advisory_xact_lock(1)"
    with closing(node.connect()) as session:
        with node.connect("admin") as holder, holder.transaction():
            holder.execute(slow)
            session.pgconn.send_query(slow.encode())
            collector.await_blocked(1)
            collector.sample(1)
            collector.sample(1)
        while session.pgconn.get_result():
            pass
    # From PostgreSQL 17 on, savepoints share an entry
    node.sql("".join(f"declare c{n} cursor for select; close c{n};" * 2 for n in range(names)) + COUNT)
    assert admin(node, "select count(*) from pg_stat_statements where query ~ 'xact_lock'") == [
        (0 if names else 2,)
    ]
    collector.pass_minute()
    collector.pass_minute()
    history = read(collector.host)
    (total,) = (
        each
        for each in history.statements(ALWAYS, StatementFilter(role="owner"))
        if "xact_lock" in (each.statement.text or "")
    )
    assert total.usage.calls == 1
    assert total.usage.total_seconds >= 0.25
    assert bool(history.coverage(ALWAYS)[0].evictions) == bool(names)


def test_literals_that_pg_stat_statements_keeps_are_not_stored(node, collector):
    with node.connect() as session:
        prepared = "select name from items where name = 'hunter2'"
        session.execute(prepared, prepare=True)
        admin(node, "select pg_stat_statements_reset()")
        session.execute(prepared, prepare=True)
        session.execute("alter role owner password 'hunter2'")
        session.execute("do $$ begin perform 'hunter2'; end $$")
        session.execute("select /* hunter2 */ 1")
    assert admin(node, "select count(*) from pg_stat_statements where query ~ 'hunter2'") == [(4,)]
    collector.pass_minute()
    assert "select name from items where name = $1" in calls(collector.host)
    assert not any(b"hunter2" in path.read_bytes() for path in collector.host.files())


def test_lock_queue_is_attributed_to_its_head(node, collector):
    with closing(node.connect()) as migration, closing(node.connect()) as reader:
        with node.connect(application_name="report") as holder, holder.transaction():
            pid = holder.info.backend_pid
            holder.execute("select from items where name = 'hunter2'")
            migration.pgconn.send_query(b"alter table items alter name drop default")
            collector.await_blocked(1)
            reader.pgconn.send_query(b"select 'hunter2' from items")
            collector.await_blocked(2)
            collector.pass_minute()
        migration.pgconn.get_result()
        reader.pgconn.get_result()
    history = read(collector.host)
    blocked = {each.waiting.text: each for each in history.blocking(ALWAYS)}["select $1 from items"]
    assert (blocked.blocker.pid, blocked.blocker.application, blocked.seconds) == (pid, "report", 60)
    assert blocked.blocker.statement.text == "select from items where name = $1"
    assert [point.seconds["Lock"] / point.recorded_seconds for point in history.load(ALWAYS)] == [2]
    assert not any(b"hunter2" in path.read_bytes() for path in collector.host.files())


def test_prepared_transaction_blocks_a_session_in_another_encoding(node, collector):
    admin(node, "create database latin encoding 'LATIN1' locale 'C' template template0")
    node.sql('create role "rené"; grant "rené" to owner', "admin", "latin")
    node.sql("begin; select pg_advisory_xact_lock(1); prepare transaction 'p'", database="latin")
    with closing(node.connect(database="latin")) as waiter:
        waiter.execute('set role "rené"')
        waiter.pgconn.send_query("select pg_advisory_xact_lock(1) as thés".encode("latin1"))
        collector.await_blocked(1)
        collector.pass_minute()
        node.sql("rollback prepared 'p'", database="latin")
        waiter.pgconn.get_result()
    assert [each.blocker.state for each in read(collector.host).blocking(ALWAYS)] == ["prepared transaction"]
    assert collector.recording.problem is None


@pytest.mark.parametrize("seconds", [-5, 600])
def test_hang_or_clock_step_is_a_gap_and_not_a_spike(node, collector, seconds):
    collector.sample(10)
    node.sql(COUNT)
    with pytest.raises(AgentError):
        collector.sample(seconds)
    collector.recording.store_minute()
    assert calls(collector.host) == {}
    assert read(collector.host).coverage(ALWAYS)[0].recorded_seconds == 10


def test_waits_are_recorded_without_the_extension(node, collector):
    admin(node, "drop extension pg_stat_statements")
    collector.pass_minute()
    admin(node, "create extension pg_stat_statements")
    assert "not installed" in collector.recording.problem
    assert len(read(collector.host).load(ALWAYS)) == 1
    collector.pass_minute()
    assert collector.recording.problem is None
    assert calls(collector.host) == {}


def test_session_holds_no_snapshot_between_samples(node, collector):
    collector.pass_minute()
    sessions = admin(node, "select application_name, state, backend_xmin from pg_stat_activity")
    assert {row[1:] for row in sessions if row[0] == APPLICATION_NAME} == {("idle", None)}


@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_recorder_resumes_after_a_restart_and_stores_its_last_minute(node, new_host, mode):  # noqa: F811
    host = new_host()
    stopping = threading.Event()
    node.sql(COUNT)
    recorder = Recorder("db-1", lambda: connect(node), host.store, stopping)
    recorder.start()
    try:
        assert PATIENTLY.until(lambda: recorder.status.problem is None)
        node.stop(mode)
        assert PATIENTLY.until(lambda: recorder.status.problem)
        node.start(OPTIONS)
        assert PATIENTLY.until(lambda: recorder.status.problem is None), recorder.status
        node.sql(f"{COUNT}; select pg_sleep(3)")
    finally:
        stopping.set()
        recorder.join()
    assert calls(host)[COUNT] == 1
    assert "PgSleep" in {wait.wait_event for wait in read(host).waits(ALWAYS)}


def reconfigure(node, collector, action):
    def loaded_at():
        return collector.source._fetch("select pg_conf_load_time()")

    before = loaded_at()
    admin(node, f"alter system {action}")
    admin(node, "select pg_reload_conf()")
    assert PATIENTLY.until(lambda: loaded_at() != before)
    collector.pass_minute()


@pytest.mark.parametrize(
    ("name", "value"),
    [("pg_stat_statements.track", "none"), ("compute_query_id", "off"), ("track_activities", "off")],
)
def test_a_minute_without_the_collectors_own_statements_is_a_problem(node, collector, name, value):
    for _ in range(6):  # psycopg now uses prepared statements, which keep their queryid
        collector.pass_minute()
    try:
        reconfigure(node, collector, f"set {name} = '{value}'")
        verified_at = collector.recording.verified_at
        collector.pass_minute()
        assert name in collector.recording.problem
        assert collector.recording.verified_at == verified_at
    finally:
        reconfigure(node, collector, f"reset {name}")
    assert collector.recording.problem is None
    assert collector.recording.verified_at > verified_at


def test_a_rejected_login_is_a_failure_but_a_stopped_node_is_not(node, new_host):  # noqa: F811
    stopping = threading.Event()
    parameters = {**node.parameters, "user": "dropped"}
    recorder = Recorder("db-1", lambda: Source(parameters, []), new_host().store, stopping)
    recorder.start()
    try:
        assert PATIENTLY.until(lambda: recorder.status.failing_seconds)
        node.stop()
        assert PATIENTLY.until(lambda: not recorder.status.failing_seconds)
    finally:
        stopping.set()
        recorder.join()
        node.start(OPTIONS)
