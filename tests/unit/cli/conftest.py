"""An in-memory cluster behind the real command line: real parsing, engine and output, but no hosts."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.steps import use_steps

from kbpg.__main__ import run_command_line
from kbpg.cli.session import Session, UserInteraction, read_context
from kbpg.cli.session.checks import check_declared
from kbpg.common.errors import HostError
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.journal import Redactor
from kbpg.engine.model import (
    ABSENT,
    CLUSTER,
    Change,
    Impact,
    Placed,
    Resource,
    Runtime,
    Stage,
    State,
    Step,
    Want,
)
from kbpg.engine.needs import Needs, Situation
from kbpg.engine.transport.connect import raise_if_unreachable
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.settings import NullRecorder
from kbpg.inventory.load import load

INVENTORY = """\
cluster: {name: test}
db:
  - {name: db-1, address: 192.0.2.1}
  - {name: db-2, address: 192.0.2.2}
  - {name: db-3, address: 192.0.2.3}
proxies:
  - {name: proxy-1, address: 192.0.2.11}
  - {name: proxy-2, address: 192.0.2.12}
"""
PASSWORD = "wonderful-secret-0123456789"
CREDENTIALS = "".join(
    f"{name}='{value}'\n"
    for name, value in {
        "POSTGRES_SUPERUSER": "kb_admin",
        "POSTGRES_SUPERPASS": f"{PASSWORD}-a",
        "POSTGRES_APP_USER": "kb_app",
        "POSTGRES_APP_PASS": f"{PASSWORD}-b",
        "POSTGRES_REPLICATION_PASS": f"{PASSWORD}-c",
        "POSTGRES_REWIND_PASS": f"{PASSWORD}-d",
        "PGBOUNCER_AUTH_PASS": f"{PASSWORD}-e",
        "RAFT_PASS": f"{PASSWORD}-f",
        "PATRONI_REST_PASS": f"{PASSWORD}-g",
    }.items()
)
DATABASES = ("db-1", "db-2", "db-3")
PROXIES = ("proxy-1", "proxy-2")

Fix = Callable[[Runtime, Change], None]


@dataclass
class Scenario:
    """The current state, by place and resource. A missing entry is absent, and a NotKnown one is unreadable."""

    states: dict[tuple[str, str], State | NotKnown] = field(default_factory=dict)
    broken: dict[tuple[str, str], Fix] = field(default_factory=dict)
    unreachable: dict[str, HostError] = field(default_factory=dict)
    opened: list[tuple[str, Needs]] = field(default_factory=list)

    def fails(self, place: str, resource: str) -> None:
        """Make a resource's fix fail, by running a real command that fails."""
        script = "echo 'no space left on device' >&2; exit 3"
        self.broken[place, resource] = lambda runtime, change: _run(runtime, "sh", "-c", script)

    def does_nothing(self, place: str, resource: str) -> None:
        """Make a resource's fix have no effect."""
        self.broken[place, resource] = lambda runtime, change: _run(runtime, "true")


def _run(runtime: Runtime, *argv: str) -> None:
    runtime.host.run(argv)


class Thing(Resource):
    """A resource of the scenario at one place."""

    def __init__(self, scenario: Scenario, place: str, name: str, want: State, impact: Impact) -> None:
        self.id, self._scenario, self._place, self._want, self._impact = name, scenario, place, want, impact

    def want(self, facts: Facts) -> Want:
        return self._want

    def have(self, facts: Facts) -> Want:
        state = self._scenario.states.get((self._place, self.id), ABSENT)
        if isinstance(state, NotKnown):
            raise state
        return state

    def impact(self, change: Change, facts: Facts) -> Impact:
        return self._impact

    def diff(self, change: Change, facts: Facts) -> list[str]:
        lines = change.diff_lines()
        if self.id.startswith("file:") and lines != ["create"]:
            return [f"-maxconn {change.have['max']}", f"+maxconn {change.want['max']}"]  # type: ignore[index]
        return lines

    def fix(self, runtime: Runtime, change: Change) -> None:
        broken = self._scenario.broken.get((self._place, self.id))
        if broken:
            broken(runtime, change)
        else:
            self._scenario.states[self._place, self.id] = self._want

    def failure_details(self, runtime: Runtime) -> list[str]:
        if not self.id.startswith("container:"):
            return []
        return ["last lines of the container's log:", "  FATAL:  data directory has invalid permissions"]


def _stages(scenario: Scenario) -> dict[str, Callable[[Any], list[Stage]]]:
    def placed(names: tuple[str, ...], what: str, want: State, impact: Impact = Impact.NONE) -> list[Placed]:
        return [Placed(name, Thing(scenario, name, what, want, impact)) for name in names]

    hosts = DATABASES + PROXIES
    return {
        "credentials": lambda _: [
            Stage("credentials", tuple(placed(("controller",), "credentials", {"mode": "0600"})))
        ],
        "prepare": lambda _: [
            Stage("requirements", tuple(placed(hosts, "require:disk", {"fit": True})), requirement=True),
            Stage("directories", tuple(placed(hosts, "directory:/opt/keybuzz", {"mode": "0700"}))),
        ],
        "patroni": lambda _: [
            Stage(
                "containers",
                tuple(placed(DATABASES, "container:patroni", {"state": "running"}, Impact.RESTART)),
            ),
            Stage("cluster", tuple(placed((CLUSTER,), "probe:1 leader, 2 streaming", {"whole": True}))),
        ],
        "haproxy": lambda _: [
            Stage(
                "configuration",
                tuple(placed(PROXIES, "file:/opt/keybuzz/haproxy/haproxy.cfg", {"max": 6000}, Impact.RELOAD)),
            )
        ],
        "diagnostics": lambda _: [
            Stage("checks", tuple(placed((CLUSTER,), "check:leader", {"leader": True})))
        ],
    }


NUMBERS = {"credentials": 0, "prepare": 1, "patroni": 2, "haproxy": 3, "diagnostics": 6}


@pytest.fixture
def scenario(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Scenario:
    """An empty scenario, steps that build it, and an inventory in the current directory."""
    scenario = Scenario()
    steps = tuple(
        Step(NUMBERS[name], name, f"summary of {name}", stages) for name, stages in _stages(scenario).items()
    )
    for place in DATABASES + PROXIES:
        scenario.states[place, "require:disk"] = {"fit": True}
    use_steps(monkeypatch, steps)
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(INVENTORY)
    Path("credentials").mkdir()
    Path("credentials/postgres.env").write_text(CREDENTIALS)
    Path("credentials/postgres.env").chmod(0o600)
    inventory = load(Path("inventory.yaml"))
    write(pki_for_inventory(inventory), StoredCertificates(inventory.pki_path))

    @contextlib.contextmanager
    def opened(
        options: Any,
        doing: str,
        needs: Needs,
        talk: UserInteraction,
        *,
        preparation: Any = None,
        **more: Any,
    ) -> Iterator[Session]:
        check_declared(options, needs)
        scenario.opened.append((doing, needs))
        context, found = read_context(
            options, credentials_exist=needs.is_refused_by(Situation.MISSING_CREDENTIALS)
        )
        options.run.masks.append(Redactor.from_context(context).mask)
        hosts = {
            name: LocalHost(name=name) for name in DATABASES + PROXIES if name not in scenario.unreachable
        }
        controller = LocalHost()
        if preparation:
            raise_if_unreachable(
                scenario.unreachable,
                options.limit,
                lambda: preparation.unreachable_details(context, hosts, controller),
            )
        yield Session(context, found, hosts, controller, NullRecorder(), scenario.unreachable)

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)
    return scenario


@pytest.fixture
def whole(scenario: Scenario) -> Scenario:
    """A scenario without any difference."""
    assert run_command_line(["apply-all", "--json"]) == 0
    scenario.opened.clear()
    return scenario
