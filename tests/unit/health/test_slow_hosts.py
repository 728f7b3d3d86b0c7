"""A host that answers late is slow, one that stays silent is hung, and missing answers prove nothing."""

import io
import select
import socket
from contextlib import nullcontext
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import Scenario

from kbpg.cluster.assessment.verdict import ClusterVerdict
from kbpg.cluster.assessment.write_promise import WritableSessionFact
from kbpg.common.errors import Exit, LoginTimeout, Unreachable
from kbpg.common.secret import Secret
from kbpg.engine.facts import CallFact, ConnectTimeout, Facts, FactStore, FactTimeout, NotChecked, NotKnown
from kbpg.engine.gather import gather
from kbpg.engine.transport.connect import _log_in_or_retry
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.sql import Login, is_timeout
from kbpg.health.batch import QUERY_TIMEOUT, _overdue_queries, query_hosts
from kbpg.health.collect import SECONDS_PER_DATABASE, confirm_connect_timeouts, late_timeouts
from kbpg.health.finding import Severity
from kbpg.health.slowness import DIAGNOSIS_TIMEOUTS, Slowness, SlownessFact, find_slow_hosts
from kbpg.health.status import build_status, status_queries
from kbpg.inventory.hosts import Ssh
from kbpg.services.connectivity import ConnectivityFact
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.etcd import EtcdFact
from kbpg.services.files import NOT_FOUND_STATUS, FileFact
from kbpg.services.path_mtu import PathMtuFact
from kbpg.services.patroni import NodeFact
from kbpg.services.pgbouncer import PgBouncerStatus, PoolerFact
from kbpg.services.quorum import ConsensusMember
from kbpg.services.virtual_ip import ClientQueryFact

NEVER = 1e9


@dataclass(frozen=True)
class Delayed(CallFact[str]):
    """A query that is answered after `seconds`, unless its own `timeout` is shorter."""

    name: str
    seconds: float
    clock: Clock
    timeout: float = NEVER

    @property
    def key(self) -> str:
        return self.name

    def fetch(self, reader: Reader) -> str:
        timeout = max(self.timeout, reader.min_timeout)
        self.clock.block(min(self.seconds, timeout))
        if self.seconds > timeout:
            raise ConnectTimeout("timed out")
        return "answer"


class Host(FakeHost):
    def with_min_timeout(self, seconds: float) -> Reader:
        patient = Host(self.name)
        patient.min_timeout = seconds
        return patient


@pytest.fixture
def clock(clock, monkeypatch):
    """No time passes until each query has begun. On a busy machine, its thread may start late."""
    monkeypatch.setattr("kbpg.health.query_threads.run_in_background", clock.run_in_background)
    return clock


def query(*facts: Delayed, host: Host | None = None) -> Facts:
    facts_by_host = {"db-1": facts}
    return query_hosts({"db-1": host or Host("db-1")}, facts_by_host, late=DIAGNOSIS_TIMEOUTS).for_place(
        "db-1"
    )


def slowness(facts: Facts) -> Slowness | None:
    return find_slow_hosts(facts, ["db-1"]).get("db-1")


def test_a_prompt_host_is_not_slow(clock: Clock) -> None:
    assert slowness(query(Delayed("one", 1, clock))) is None
    assert clock.now < QUERY_TIMEOUT


@pytest.mark.parametrize("timeout", [NEVER, 3], ids=["still running", "repeated"])
def test_a_late_answer_is_used_and_recorded(clock: Clock, timeout: float) -> None:
    late = Delayed("late", 8, clock, timeout)
    facts = query(Delayed("prompt", 1, clock), late)
    assert facts.get(late) == "answer"
    found = slowness(facts)
    assert found
    assert (found.late, found.unchecked) == (("late",), ())


@pytest.mark.parametrize("timeout", [NEVER, 3])
def test_a_hung_query_keeps_its_timeout(clock: Clock, timeout: float) -> None:
    hung = Delayed("hung", NEVER, clock, timeout)
    facts = query(Delayed("prompt", 1, clock), hung)
    assert type(facts.get_error(hung, "db-1")) in (FactTimeout, ConnectTimeout)
    assert slowness(facts) is None
    assert clock.now == pytest.approx(1 + DIAGNOSIS_TIMEOUTS.silence, abs=0.5)


@pytest.mark.parametrize(("seconds", "is_hung"), [(8, False), (NEVER, True)])
def test_a_query_is_repeated_after_another_host_has_read_many_databases(clock, seconds, is_hung):
    login = Delayed("login", seconds, clock, timeout=5)
    queries = {"px-1": [login], "db-1": [Delayed("databases", 24, clock)]}
    hosts = {name: Host(name) for name in queries}
    deadline = QUERY_TIMEOUT + SECONDS_PER_DATABASE * 200
    facts = query_hosts(hosts, queries, deadline=deadline, late=late_timeouts(200))
    assert isinstance(facts.get_error(login, "px-1"), ConnectTimeout) is is_hung


def test_a_query_that_hangs_on_a_slow_host_is_still_hung(clock: Clock) -> None:
    hung = Delayed("hung", NEVER, clock)
    assert type(query(Delayed("late", 12, clock), hung).get_error(hung, "db-1")) is FactTimeout


@pytest.mark.parametrize(("pause", "is_hung"), [(5, False), (25, True)])
def test_a_long_script_is_awaited_while_it_prints(clock: Clock, pause: int, is_hung: bool) -> None:
    class PrintingHost(Host):
        def with_output_listener(self, listener):
            self.listener = listener
            return self

        def read(self, questions, **_):
            for _ in range(25 // pause):
                clock.block(pause)
                self.listener()
            return {each.key: Output(NOT_FOUND_STATUS, "", "") for each in questions}

    file = FileFact("/etc/one")
    facts = query(file, host=PrintingHost("db-1"))
    assert isinstance(facts.get_error(file, "db-1"), FactTimeout) is is_hung
    assert (slowness(facts) is None) is is_hung


@pytest.mark.parametrize(("is_paused", "is_awaited"), [(False, True), (True, False)])
@pytest.mark.parametrize("query_as", [WritableSessionFact, lambda login: ClientQueryFact("127.0.0.1", login)])
def test_a_query_that_a_paused_pgbouncer_holds_is_not_awaited(query_as, is_paused, is_awaited):
    login = Login("app", Secret("password"), "app", 6432)
    held = query_as(login)
    results = {
        NodeFact(8008): SimpleNamespace(is_primary=True),
        PoolerFact(login): PgBouncerStatus(is_paused=is_paused),
        held: FactTimeout("no response"),
    }
    store = FactStore()
    store.put("db-1", {fact.key: result for fact, result in results.items()})
    overdue = _overdue_queries(Facts(store, "db-1"), {"db-1": list(results)})
    assert (held in overdue["db-1"]) == is_awaited


@pytest.mark.slow
def test_a_query_through_the_virtual_ip_address_may_wait_for_a_slow_server_login(monkeypatch):
    client, server = socket.socketpair()

    def execute(query):
        if select.select([client], [], [], 2)[0]:
            raise OSError("disconnected")

    connection = SimpleNamespace(fileno=client.fileno, execute=execute)
    monkeypatch.setattr(
        "kbpg.engine.transport.sql.connect_via_local_port", lambda *_, **__: nullcontext(connection)
    )
    reader = SimpleNamespace(min_timeout=0, forward_port=lambda port, address: nullcontext(port))
    with client, server:
        assert ClientQueryFact("127.0.0.1", Login("app", Secret("password"), "app", 6432)).fetch(reader) == ""


def test_waiting_ends_although_answers_keep_arriving(clock: Clock) -> None:
    queries = [Delayed(f"after {seconds}", seconds, clock) for seconds in (8, 16, 24, 32, 60)]
    facts = query(*queries)
    assert isinstance(facts.get_error(queries[-1], "db-1"), NotChecked)
    found = slowness(facts)
    assert found
    assert found.describe().endswith(" s: after 8, after 16, after 24, after 32; not checked: after 60")
    assert clock.now == pytest.approx(DIAGNOSIS_TIMEOUTS.limit, abs=0.5)


@pytest.mark.parametrize(
    ("shell_queries", "script_seconds", "other_seconds", "login_seconds", "is_reported"),
    [
        pytest.param(130, 8, 1, 0, False, id="long script"),
        pytest.param(130, 12, 1, 0, True, id="slow long script"),
        pytest.param(80, 8, 1, 0, True, id="slow short script"),
        pytest.param(130, 8, 6, 0, True, id="slow service"),
        pytest.param(200, 8, 1, 5, True, id="slow login"),
    ],
)
def test_scripts_get_time_for_each_of_their_queries(
    clock, shell_queries, script_seconds, other_seconds, login_seconds, is_reported
):
    class BusyHost(Host):
        def read(self, queries, **_):
            clock.block(script_seconds)
            return {each.key: Output(NOT_FOUND_STATUS, "") for each in queries}

    host = BusyHost("db-1")
    host.late_login_seconds = login_seconds
    files = [FileFact(f"/file{number}") for number in range(shell_queries)]
    facts = query(*files, Delayed("service", other_seconds, clock), host=host)

    scenario = Scenario()
    scenario.answers["db-1"][SlownessFact().key] = slowness(facts)
    assert faults(scenario) == ({("db-1", "host-slow")} if is_reported else set())


@pytest.mark.parametrize(("files_seconds", "is_expected"), [(1, False), (8, True)])
def test_other_scripts_explain_a_slow_docker_only_if_they_are_late_too(clock, files_seconds, is_expected):
    class SlowDockerHost(Host):
        def read(self, queries, **_):
            clock.block(8 if DB_CONTAINERS in queries else files_seconds)
            return {
                each.key: Output(0, "[]") if each.asks_docker else Output(NOT_FOUND_STATUS, "")
                for each in queries
            }

    files = [FileFact(f"/file{number}") for number in range(130)]
    found = slowness(query(DB_CONTAINERS, *files, host=SlowDockerHost("db-1")))
    assert "Docker" in found.late
    assert found.is_expected == is_expected


class PeerProbes(EtcdFact):
    def fetch(self, reader: Reader) -> ConsensusMember:
        partners = self._probe_partners(reader, sorted({"db-1", "db-2"} - {reader.name}))
        return ConsensusMember("db-1", True, 1, 1, 0, partners, reader.name)


@pytest.mark.parametrize(("seconds", "connected"), [(8, True), (1, False)], ids=["slow host", "prompt host"])
def test_etcd_peers_get_more_time_if_a_host_is_slow(monkeypatch, clock, seconds, connected):
    monkeypatch.setattr("kbpg.services.etcd.reaches_peer", lambda reader, timeout, peer: timeout > 3)
    member = PeerProbes(port=2379, password=Secret("password"), prefix="/service/")
    queries = {"db-1": [member], "db-2": [member, Delayed("other", seconds, clock)]}
    facts = query_hosts({name: Host(name) for name in queries}, queries, late=DIAGNOSIS_TIMEOUTS)
    assert facts.get(member, "db-1").partners == {"db-2": connected}


@pytest.mark.parametrize(("seconds", "kind"), [(0, NotKnown), (6, FactTimeout)])
def test_a_connection_that_patroni_closes_late_is_a_timeout(monkeypatch, clock: Clock, seconds, kind) -> None:
    def request(*_: object, **__: object) -> None:
        clock.sleep(seconds)
        raise ConnectionResetError

    monkeypatch.setattr("kbpg.engine.transport.rest.request", request)
    store, fact = FactStore(), NodeFact(8008)
    gather({"db-1": Host("db-1")}, store, {"db-1": [fact]})
    assert type(Facts(store, "db-1").get_error(fact, "db-1")) is kind


@pytest.mark.parametrize(
    ("message", "seconds", "expected"),
    [("unexpected eof", 10, True), ("unexpected eof", 0.1, False), ("FATAL:  no such database", 10, False)],
)
def test_an_sql_connection_that_is_lost_late_is_a_timeout(
    message: str, seconds: float, expected: bool
) -> None:
    assert is_timeout(psycopg.OperationalError(message), seconds) is expected


def ssh_settings() -> Ssh:
    inventory = Scenario().context.inventory
    return replace(inventory.ssh_settings_for(inventory.host("db-1")), connect_timeout=4)


def test_a_late_login_makes_the_host_slow(clock: Clock) -> None:
    timeouts: list[float] = []

    def log_in(settings: Ssh) -> Any:
        timeouts.append(settings.connect_timeout)
        clock.sleep(min(6, settings.connect_timeout))
        if settings.connect_timeout < 6:
            raise LoginTimeout("db-1", "SSH handshake timed out")
        return Host("db-1")

    host: Any = _log_in_or_retry(log_in, ssh_settings(), 15)
    assert timeouts == [4, 15]
    assert slowness(query(host=host)) == Slowness(10, ("the SSH login",))


@pytest.mark.parametrize(("error", "longer"), [(Unreachable, 15), (LoginTimeout, 0)])
def test_other_connection_failures_are_not_retried(error: type[Unreachable], longer: float) -> None:
    attempts: list[Ssh] = []

    def log_in(settings: Ssh) -> Any:
        attempts.append(settings)
        raise error("db-1", "timed out")

    with pytest.raises(error):
        _log_in_or_retry(log_in, ssh_settings(), longer)
    assert len(attempts) == 1


@pytest.mark.parametrize(("connected", "state"), [(["db-1", "db-2"], "open"), (["db-1"], "timeout")])
def test_a_port_test_that_timed_out_is_repeated(monkeypatch, connected: list[str], state: str) -> None:
    """Except towards a host that is down."""
    scenario = Scenario()
    inventory = scenario.context.inventory
    fact = ConnectivityFact.for_source_host(inventory, inventory.host("db-1"))
    endpoint = (inventory.host("db-2").address, 5432)
    scenario.report("db-1", fact, {**scenario.get("db-1", fact), endpoint: "timeout"})
    monkeypatch.setattr(Host, "open_tcp", lambda *_, **__: io.BytesIO())
    hosts = {name: Host(name) for name in connected}
    facts = confirm_connect_timeouts(scenario.context, hosts, scenario.snapshot().facts)
    assert facts.get(fact, "db-1")[endpoint] == state


# --- Findings ---


def leave_unchecked(scenario: Scenario, host: str, keys: list[str]) -> None:
    for key in keys:
        scenario.answers[host][key] = NotChecked("not checked")
    scenario.answers[host][SlownessFact().key] = Slowness(40, unchecked=("Docker",))


def faults(scenario: Scenario) -> set[tuple[str, str]]:
    return {(f.host, f.id) for f in scenario.diagnose().findings if f.severity > Severity.NOTICE}


@pytest.mark.parametrize(
    "hosts",
    [["db-1"], ["db-2"], ["proxy-1"], ["db-2", "db-3"], ["db-1", "db-2", "db-3", "proxy-1", "proxy-2"]],
)
def test_unchecked_hosts_are_only_reported_as_slow(hosts: list[str]) -> None:
    scenario = Scenario()
    for host in hosts:
        leave_unchecked(scenario, host, list(scenario.answers[host]))
    diagnosis = scenario.diagnose()
    assert faults(scenario) == {(host, "host-slow") for host in hosts}
    assert diagnosis.exit_code is Exit.DIFFERS
    assert diagnosis.unknown > 0
    assert diagnosis.findings[0].seen == "not checked: Docker"


@pytest.mark.slow
@pytest.mark.parametrize("host", ["db-1", "db-2", "proxy-1"])
def test_no_kind_of_unchecked_query_causes_another_finding(host: str) -> None:
    named = Scenario().named[host]
    for kind in {type(fact) for fact in named.values()}:
        scenario = Scenario()
        leave_unchecked(scenario, host, [key for key, fact in named.items() if type(fact) is kind])
        assert faults(scenario) == {(host, "host-slow")}, kind


def test_a_slow_host_does_not_hide_a_stopped_service() -> None:
    scenario = Scenario()
    scenario.stop("proxy-1", "pgbouncer")
    leave_unchecked(scenario, "proxy-1", [scenario.ask.haproxy.key])
    assert faults(scenario) == {("proxy-1", "host-slow"), ("proxy-1", "container-stopped")}


def test_status_reports_an_unchecked_replica_as_slow() -> None:
    scenario = Scenario()
    leave_unchecked(scenario, "db-2", list(scenario.answers["db-2"]))
    ask = status_queries(scenario.context, ())
    for proxy in scenario.context.proxy_names:
        scenario.answers[proxy] |= {port.key: True for port in (ask.haproxy_port, ask.pgbouncer_port) if port}
    status = build_status(scenario.context, scenario.snapshot().facts, ask, {})
    assert status.health.verdict is ClusterVerdict.DEGRADED
    assert [problem.title for problem in status.health.listed_problems] == ["db-2 is slow"]
    assert status.notes == ("db-2 is slow; not checked: Docker",)


def test_once_every_mtu_probe_has_answered_the_queries_that_it_explains_are_not_awaited(clock, monkeypatch):
    class NarrowHost(Host):
        def read(self, queries, **_):
            clock.block(8 if self.name == "db-2" else 3)
            return {each.key: Output(0, "127.0.0.3 1300 1500") for each in queries}

    probe = PathMtuFact(8008, ("127.0.0.3",))
    hung = Delayed("hung", NEVER, clock)
    monkeypatch.setattr("kbpg.health.batch._members_missing_a_live_partner", lambda *_: {"db-1": [hung]})
    hosts = {name: NarrowHost(name) for name in ("db-1", "db-2")}
    facts = query_hosts(hosts, dict.fromkeys(hosts, (probe, hung)), late=DIAGNOSIS_TIMEOUTS)
    assert all(facts.get(probe, name) for name in hosts)
    assert isinstance(facts.get_error(hung, "db-1"), NotChecked)
    assert not find_slow_hosts(facts, hosts)
    assert clock.now == pytest.approx(8, abs=0.5)
