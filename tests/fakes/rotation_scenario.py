"""An in-memory cluster of roles, files and passwords that runs the real steps and accepts or rejects logins.

Every change is counted, so that a test can kill kbpg before or after any of them.
"""

import contextlib
import functools
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
import yaml
from tests.fakes.fake_docker import docker, image, with_docker
from tests.fakes.fake_host import FakeDirectory, FakeHost
from tests.fakes.small_cluster import DATABASES, HOSTS, PROXIES

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session import Session, read_context
from kbpg.common.secret import Secret
from kbpg.credentials import certificate_store, scram
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.file import parse, render, write
from kbpg.credentials.model import ExtraSecrets, all_secrets, generate
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.settings import NullRecorder
from kbpg.engine.transport.sql import Login
from kbpg.inventory.load import load as load_inventory
from kbpg.inventory.types import POOLER_ROLE
from kbpg.operations import password_verification, raft_password
from kbpg.services import pgbouncer, raft, templates
from kbpg.services.client_sessions import SessionRow, SessionRowsFact
from kbpg.services.data_directory import DataFact
from kbpg.services.haproxy import HaproxyFact
from kbpg.services.layout import host_paths
from kbpg.services.machine import DiskFact
from kbpg.services.running_config import PatroniInUseFact, WrittenSecretsFact
from kbpg.steps.images import patroni_image, proxy_images
from kbpg.steps.resources import rolling
from kbpg.steps.rotation import ALL_ROTATION_STEPS

INVENTORY = f"""
cluster: {{name: kb}}
pgbouncer: {{superuser_access: true}}
roles:
  - {{name: reporting}}
{HOSTS}"""
ADDRESSES = {name: f"192.0.2.{number}" for number, name in enumerate(DATABASES, 1)}
CONSOLE, POSTGRESQL, POOLED, PRIMARY = "pgbouncer", 5432, 6432, 5432
ALTERED = re.compile(r'(?:ALTER|CREATE) ROLE "(\w+)".*PASSWORD \'(SCRAM[^\']+)\'', re.DOTALL)


@functools.lru_cache
def _parsed(content: bytes) -> Any:
    return yaml.safe_load(content)


class Killed(BaseException):
    """Simulates SIGKILL within one process."""


@dataclass
class Scenario:
    """`roles` are PostgreSQL's verifiers, and `logins` are PgBouncer's. `poolers`, `patronis` and `rafts` are the
    passwords that those services have loaded.

    `restarts` are the db hosts whose container was restarted, each with the members that then formed a Raft quorum
    with the leader. `sessions` returns those on the primary.
    """

    directory: Path
    roles: dict[str, str] = field(default_factory=dict)
    poolers: dict[str, str] = field(default_factory=dict)
    logins: dict[str, dict[str, str]] = field(default_factory=dict)
    patronis: dict[str, str] = field(default_factory=dict)
    rafts: dict[str, str] = field(default_factory=dict)
    leader: str = "db-1"
    restarts: list[tuple[str, frozenset[str]]] = field(default_factory=list)
    paused: set[str] = field(default_factory=set)
    acts: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    hosts: dict[str, FakeHost] = field(default_factory=dict)
    kill: tuple[int, str] | None = None
    counting: bool = False
    is_standby: bool = False
    sessions: Callable[[], Sequence[SessionRow]] = tuple
    lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def path(self) -> Path:
        return self.directory / "credentials" / "postgres.env"

    @property
    def options(self) -> Options:
        return Options(chosen=self.directory / "inventory.yaml", color=False, capabilities=CAPABILITIES)

    @contextlib.contextmanager
    def act(self, text: str) -> Iterator[None]:
        """Make a change, before or after which kbpg can be killed."""
        if not self.counting:
            yield
            return
        with self.lock:
            number = len(self.acts)
            self.acts.append(text)
        if self.kill == (number, "before"):
            raise Killed
        yield
        if self.kill == (number, "after"):
            raise Killed

    def run(self, context: Any) -> Run:
        return Run(context, self.hosts, LocalHost())

    # --- Raft ---------------------------------------------------------------------------------------

    def side(self, name: str) -> frozenset[str]:
        """Return the members that this one can communicate with, including itself."""
        return frozenset(each for each in self.rafts if self.rafts[each] == self.rafts[name])

    def restarted(self, name: str) -> None:
        """Patroni rereads its files, and the side with a majority keeps running."""
        secrets = _parsed(self.hosts[name].files["/opt/keybuzz/patroni/secrets.yml"].content)
        self.rafts[name] = secrets["raft"]["password"]
        load(self, name)
        self.restarts.append((name, self.side(self.leader)))

    # --- logins -------------------------------------------------------------------------------------

    def lets_in(self, host: str, login: Login, password: Secret) -> str:
        """Return why a login is rejected, or an empty string if it succeeds."""
        if host in DATABASES or login.port == PRIMARY:
            return self._by_server(login.user, password)
        if login.user == POOLER_ROLE:
            if password.reveal() != self.poolers[host]:
                return "SASL authentication failed"
            return "" if login.database == CONSOLE else self._pooler_itself(host)
        if login.user in self.logins[host]:
            if not scram.verifier_matches(self.logins[host][login.user], password):
                return "SASL authentication failed"
        elif why := self._pooler_itself(host):
            return why
        return self._by_server(login.user, password, "SASL authentication failed")

    def _by_server(self, user: str, password: Secret, text: str = "password authentication failed") -> str:
        return "" if scram.verifier_matches(self.roles.get(user), password) else f"{text} for user {user}"

    def _pooler_itself(self, host: str) -> str:
        """Return the error for a client whose password PgBouncer must look up with its auth_query."""
        fits = scram.verifier_matches(self.roles.get(POOLER_ROLE), Secret(self.poolers[host]))
        return "" if fits else "server login failed"

    def client_login_error(self, host: str) -> str:
        """Return the error for a new login through this PgBouncer, or an empty string if it succeeds or waits."""
        return "" if host in self.paused else self._pooler_itself(host)


class Host(FakeHost):
    """A fake host whose files and programs are those of the scenario."""

    scenario: Scenario

    @contextlib.contextmanager
    def forward_port(self, port: int, *, address: str | None = None) -> Iterator[int]:  # type: ignore[override]
        yield [*DATABASES, *PROXIES].index(self.name)

    def write(self, path: str, content: bytes, *, owner: str, mode: int) -> None:
        with self.scenario.act(f"{self.name}: write {path.rpartition('/')[2]}"):
            super().write(path, content, owner=owner, mode=mode)


@dataclass
class Connection:
    """A connection that PostgreSQL or PgBouncer has accepted."""

    scenario: Scenario
    host: str
    login: Login
    adapters: Any = psycopg.adapters
    connection: None = None
    rows: Sequence[tuple[Any, ...]] = ()
    later_results: Sequence[list[tuple[Any, ...]]] = ()
    description: Sequence[SimpleNamespace] = ()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *exc: object) -> None:
        pass

    def fetchall(self) -> Sequence[tuple[Any, ...]]:
        return self.rows

    def execute(self, query: Any) -> Connection:
        text = query.decode() if isinstance(query, bytes) else query.as_string(self)
        self.rows, *self.later_results = map(self._answer, text.split("\n;"))
        return self

    def nextset(self) -> bool:
        if not self.later_results:
            return False
        self.rows, *self.later_results = self.later_results
        return True

    def _answer(self, text: str) -> list[tuple[Any, ...]]:
        scenario = self.scenario
        if text.startswith("select rolname, rolcanlogin"):
            special = {"kb_admin": (True, True), "replicator": (False, True)}
            return [
                (name, True, *special.get(name, (False, False)), verifier, True)
                for name, verifier in scenario.roles.items()
            ]
        if text.strip() == SessionRowsFact.query.strip():
            return list(scenario.sessions()) if self.host == scenario.leader else []
        if "rolconnlimit" in text:
            return [(name, -1, False, False, False, True, []) for name in scenario.roles]
        if found := ALTERED.search(text):
            with scenario.act(f"alter {found[1]}"):
                scenario.roles[found[1]] = found[2]
        elif text in ("PAUSE", "RESUME"):
            with scenario.act(f"{self.host}: {text}"):
                (scenario.paused.add if text == "PAUSE" else scenario.paused.discard)(self.host)
        elif "pg_last_wal_replay_lsn" in text:
            return [(1,)]
        elif "pg_is_in_recovery" in text:
            return [(self.host != scenario.leader,)]
        elif "inet_server_addr" in text:
            return [(ADDRESSES[scenario.leader],)]
        elif text in ("SHOW CONFIG", "SHOW SERVERS", "SHOW ACTIVE_SOCKETS"):
            return []
        elif text == "SHOW POOLS":
            columns = ("database", "user", "cl_active", "cl_waiting", "sv_login")
            self.description = [SimpleNamespace(name=name) for name in columns]
            return [
                ("keybuzz", "kb_app", 2, 0, 0),
                ("keybuzz_ro", "kb_app", 0, 0, 0),
                ("keybuzz", "reporting", 0, 0, 0),
                ("gone", "kb_app", 0, 0, 0),  # a pool outlives its database
            ]
        elif "pg_database" in text:
            return [("keybuzz",), ("postgres",)]
        return [(1,)]


def _programs(host: Host) -> None:
    scenario = host.scenario

    def run(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if argv[0] == "restart" and host.name in DATABASES:
            with scenario.act(f"{host.name}: restart"):
                scenario.restarted(host.name)
        if argv[0] != "exec":
            return docker(host, argv, stdin)
        container = argv[1]
        with scenario.act(f"{host.name}: {argv[-1]} {container}"):
            if argv[-1] == "kill -HUP 1":
                load(scenario, host.name)
        return Output(0, "")

    def over(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        """Emulates the script that restarts the primary, with or without pausing PgBouncer clients."""
        assert scenario.paused == (set() if scenario.is_standby else set(PROXIES))
        with scenario.act(f"{host.name}: restart as leader"):
            scenario.restarted(host.name)
        return Output(0, "")

    host.programs["docker"] = run
    host.programs["setsid"] = over


def load(scenario: Scenario, name: str) -> None:
    """Make the service on this host reread its files."""
    base = "/opt/keybuzz"
    files = scenario.hosts[name].files
    if name in PROXIES:
        lines = files[f"{base}/pgbouncer/userlist.txt"].content.decode().splitlines()
        listed = dict(line.replace('"', "").split(" ") for line in lines)
        scenario.poolers[name] = listed.pop(POOLER_ROLE)
        scenario.logins[name] = listed
    else:
        secrets = _parsed(files[f"{base}/patroni/secrets.yml"].content)
        scenario.patronis[name] = secrets["restapi"]["authentication"]["password"]


def _encryption(host: FakeHost) -> dict[str, str]:
    """Return the SHOW CONFIG row for PgBouncer's server TLS mode, according to its file."""
    name = "server_tls_sslmode"
    lines = host.files["/opt/keybuzz/pgbouncer/pgbouncer.ini"].content.decode().splitlines()
    return {"key": name, "value": dict(line.split(" = ", 1) for line in lines if " = " in line)[name]}


def _certificate(host: FakeHost) -> str | None:
    """Return the certificate that the REST API presents, according to its files."""
    if "certfile" not in _parsed(host.files["/opt/keybuzz/patroni/patroni.yml"].content)["restapi"]:
        return None
    return host.files["/opt/keybuzz/patroni/tls/server.crt"].content.decode()


def written(host: FakeHost) -> Output:
    """Return a Patroni's secrets file."""
    file = host.files.get("/opt/keybuzz/patroni/secrets.yml")
    return Output(0, file.content.decode()) if file else Output(44, "")


def in_use(host: FakeHost) -> Output:
    """Return the passwords in a Patroni's secrets file."""
    return Output(0, f"file\n{written(host).stdout}")


def _member(scenario: Scenario) -> Any:
    """Return a Raft member's response (`raft._send_command`)."""

    def answer(reader: Any, port: int, password: Secret, words: list[str], timeout: float) -> Any:
        name = reader.name
        if password.reveal() != scenario.rafts[name]:
            raise raft.RaftPasswordMismatch("closed the connection")
        side = scenario.side(name)
        partners = {f"{ADDRESSES[each]}:{port}": 2 * (each in side) for each in DATABASES if each != name}
        quorum = len(side) > len(DATABASES) / 2
        return {
            "self": f"{ADDRESSES[name]}:{port}",
            "leader": f"{ADDRESSES[min(side)]}:{port}" if quorum else None,
            "has_quorum": quorum,
            "raft_term": 1,
            "commit_idx": 1,
            "log_len": 1,
            "state": 0,
            **{f"partner_node_status_server_{address}": up for address, up in partners.items()},
        }

    return answer


def _rest(scenario: Scenario) -> Any:
    def request(
        reader: Any,
        method: str,
        port: int,
        path: str,
        body: Any = None,
        *,
        login: Any = None,
        in_clear: Any = None,
        timeout: float = 5,
        anyway: bool = False,
    ) -> rest.Response:
        name = reader.name
        if method == "GET":
            leads = name == scenario.leader
            replicas = [
                {
                    "application_name": n,
                    "state": "streaming",
                    "sync_state": "async" if scenario.is_standby else "quorum",
                }
                for n in DATABASES
                if n != scenario.leader
            ]
            node = {"state": "running", "role": "primary" if leads else "replica", "timeline": 1}
            own = {"replication": replicas} if leads else {"replication_state": "streaming"}
            return rest.Response(200, {**node, **own})
        if login[1].reveal() != scenario.patronis[name]:
            return rest.Response(401, "not authenticated")
        if path == "/reload":
            with scenario.act(f"{name}: reload"):
                load(scenario, name)
        return rest.Response(200, "")

    return request


def build(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Scenario:
    """Return a cluster that matches its inventory and credentials file."""
    scenario = Scenario(directory)
    (directory / "inventory.yaml").write_text(INVENTORY)
    made = generate("kb_admin", "kb_app", ExtraSecrets(("reporting",)))
    write(scenario.path, render(made))
    inventory = load_inventory(directory / "inventory.yaml")
    certificate_store.write(pki_for_inventory(inventory), certificate_store.load(inventory.pki_path))
    _instead(scenario, monkeypatch)
    # Its own tests are in test_canary.py; here each command counts
    monkeypatch.setattr("kbpg.engine.canary.WriteCanary.start", lambda canary: None)
    context, _ = read_context(scenario.options)
    paths = host_paths(context)
    specs = (patroni_image(context), *proxy_images(context))
    for number, name in enumerate((*DATABASES, *PROXIES), 1):
        host = Host(name, f"192.0.2.{number}")
        host.scenario = scenario
        with_docker(host)
        own = (paths.patroni_dir, paths.pgbouncer_dir, paths.haproxy_dir)
        for path in (*own, *(f"{each}/tls" for each in own), f"{paths.base}/kbpg/loaded"):
            host.directories[path] = FakeDirectory()
        for spec in specs:
            host.images[spec.name] = image(spec.inputs, spec.name)
        scenario.hosts[name] = host
        host.answers[PatroniInUseFact] = lambda host, fact: in_use(host)
        host.answers[WrittenSecretsFact] = lambda host, fact: written(host)
        host.answers[HaproxyFact] = lambda host, fact: Output(1, "", "HAProxy is not simulated")
        host.answers[DiskFact] = lambda host, fact: Output(
            0, f"{fact.path}\n1000000 4096 1000 2000 xfs\nrw\n", ""
        )
        host.answers[DataFact] = lambda host, fact: Output(
            0, f"{fact.mount}/pgdata\n16\n7123456789\n1700000000\n"
        )
        _programs(host)
    for user, password in (
        ("kb_admin", made.superuser_password),
        ("kb_app", made.app_password),
        ("replicator", made.replication_password),
        ("rewind_user", made.rewind_password),
        (POOLER_ROLE, made.pgbouncer_password),
        ("reporting", made.roles["reporting"]),
    ):
        scenario.roles[user] = scram.make_verifier(password)
    scenario.poolers = dict.fromkeys(PROXIES, made.pgbouncer_password.reveal())
    scenario.logins = {name: {} for name in PROXIES}
    scenario.patronis = dict.fromkeys(DATABASES, made.rest_password.reveal())
    scenario.rafts = dict.fromkeys(DATABASES, made.raft_password.reveal())
    _converge(scenario, context)
    for name in PROXIES:
        load(scenario, name)
    scenario.counting = True
    return scenario


def _converge(scenario: Scenario, context: Any) -> None:
    """Start the containers and write the files, as the steps do."""
    from kbpg.engine.model import Stage, Step
    from kbpg.steps import s02_patroni, s04_pgbouncer

    for stages in (s02_patroni.stages, s04_pgbouncer.stages):
        chosen = [Stage(s.title, s.items) for s in stages(context) if s.title == "nodes"]
        files = ALL_ROTATION_STEPS[0].stages(context) if stages is s02_patroni.stages else []
        chosen = [*(Stage(s.title, s.items) for s in files if s.title == "files"), *chosen]
        report = scenario.run(context).apply([Step(9, "start", "", lambda _, c=chosen: c)])  # type: ignore[misc]
        assert not report.has_failures, [each.lines for each in report.outcomes]


_DOCKERFILES: dict[tuple[str, str], str] = {}


def _dockerfile(template: str, inventory: Any) -> str:
    """Render each Dockerfile only once; every stage of a rotation needs them."""
    key = (template, inventory.model_dump_json(warnings=False))
    if key not in _DOCKERFILES:
        _DOCKERFILES[key] = templates.render(template, inventory=inventory)
    return _DOCKERFILES[key]


def _instead(scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [*DATABASES, *PROXIES]

    def attempt(reader: Any, login: Login, port: int, **more: Any) -> Any:
        why = scenario.lets_in(names[port], login, login.password)
        if why:
            scenario.refused.append(f"{login.user} at {names[port]}:{login.port}: {why}")
            raise psycopg.OperationalError(f"FATAL:  {why}")
        return Connection(scenario, names[port], login)

    @contextlib.contextmanager
    def uncut(*_: object) -> Iterator[None]:
        yield

    @contextlib.contextmanager
    def opened(options: Any, *_: object, **more: object) -> Iterator[Session]:
        context, found = read_context(options, credentials_exist=True)
        yield Session(context, found, scenario.hosts, LocalHost(), NullRecorder())

    monkeypatch.setattr("kbpg.steps.images.render", _dockerfile)
    monkeypatch.setattr(sql, "connect_via_local_port", attempt)
    monkeypatch.setattr(
        pgbouncer, "run_show_command", lambda context, host, what: [_encryption(scenario.hosts[host.name])]
    )
    monkeypatch.setattr(
        rest, "fetch_server_certificate", lambda host, port: _certificate(scenario.hosts[host.name])
    )
    monkeypatch.setattr(
        "kbpg.cluster.pooler_reconnect.reconnect_servers", lambda context, host, through=None: None
    )
    monkeypatch.setattr(sql, "disconnect_after", uncut)
    monkeypatch.setattr(rest, "request", _rest(scenario))
    monkeypatch.setattr(raft, "RECONNECT_GRACE", 0.0)
    monkeypatch.setattr(raft, "_send_command", _member(scenario))
    monkeypatch.setattr("kbpg.engine.model.POLL_INTERVAL", 0.01)
    for deadline in ("POLL_INTERVAL", "RESPONSE_TIMEOUT", "READY_TIMEOUT", "REJOIN_TIMEOUT"):
        monkeypatch.setattr(raft_password, deadline, 0.01 if deadline == "POLL_INTERVAL" else 0.1)
    monkeypatch.setattr(rolling, "LISTEN_DEADLINE", 0.0)
    monkeypatch.setattr(password_verification, "RELOAD_MARGIN", -100.0)  # nothing changes by waiting here
    monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)


def secrets_in(text: str) -> list[str]:
    """Return every password of a credentials file."""
    from kbpg.credentials.file import complete_credentials

    found = parse(text, path="f", extra_secrets=ExtraSecrets(("reporting",)))
    return [secret.reveal() for secret in all_secrets(complete_credentials(found))]
