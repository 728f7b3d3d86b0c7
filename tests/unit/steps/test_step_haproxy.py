"""Step 03: HAProxy validates a configuration before it is written, and reloads without dropping clients."""

from collections.abc import Sequence
from typing import Any

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_docker import docker, image, with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, runtime

from kbpg.common.errors import HostError, LockLost, NotConverged
from kbpg.engine.context import Context
from kbpg.engine.model import Placed, Runtime, Stage, StartFailed, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output, Reader
from kbpg.services.haproxy import CheckedFact
from kbpg.steps import s03_haproxy
from kbpg.steps.images import proxy_images
from kbpg.steps.resources.container import LoadedConfiguration

CONFIG, MARKER = "/opt/keybuzz/haproxy/haproxy.cfg", "/opt/keybuzz/kbpg/loaded/haproxy"


class Scenario:
    """A proxy with both images.

    `refuses` is HAProxy's configuration error, and `answers` are its reload responses.
    """

    def __init__(self, settings: str = "") -> None:
        self.host = with_docker(
            FakeHost("px-1"),
            "/opt/keybuzz/haproxy",
            "/opt/keybuzz/haproxy/tls",
            "/opt/keybuzz/kbpg",
            "/opt/keybuzz/kbpg/loaded",
        )
        self.host.programs["docker"] = self._docker
        self.set(context(settings))
        self.host.images = {spec.name: image(spec.inputs, spec.name) for spec in proxy_images(self.context)}
        self.refuses: str | None = None
        self.checked: list[bytes] = []
        self.answers: list[str] = []
        self.pgbouncer: list[str] = []

    def set(self, wanted: Context) -> None:
        self.context = wanted
        nodes = s03_haproxy.stages(wanted)[1]
        items = tuple(Placed("px-1", item.resource) for item in nodes.items if item.place == "px-1")
        self.step = Step(3, "haproxy", "", lambda _: [Stage("nodes", items)])

    def _docker(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if list(argv[-4:]) == ["haproxy", "-c", "-f", "/dev/stdin"]:
            self.checked.append(stdin)
            return Output(1, "", self.refuses) if self.refuses else Output(0, "")
        if argv[0] == "exec":
            return Output(0, self.answers.pop(0) if len(self.answers) > 1 else self.answers[0])
        return docker(host, argv, stdin)

    def apply(self) -> list[Status]:
        self.host.journal.clear()
        run = Run(self.context, {"px-1": self.host}, FakeHost("controller"))
        self.report = run.apply([self.step])
        return [outcome.status for outcome in self.report.outcomes]

    def ran(self) -> list[str]:
        return [" ".join(argv[:3]) for argv in self.host.journal]


@pytest.fixture
def scenario(monkeypatch: pytest.MonkeyPatch) -> Scenario:
    """A HAProxy in its desired state, and a PgBouncer console that records its commands."""
    scenario = Scenario()

    def reconnect(context: Context, host: Reader, through: str) -> None:
        scenario.pgbouncer.append(f"RECONNECT {through}")

    monkeypatch.setattr("kbpg.cluster.pooler_reconnect.reconnect_servers", reconnect)
    assert scenario.apply() == [*[Status.CHANGED] * 13, Status.OK, Status.OK]
    assert scenario.apply() == [Status.OK] * 15
    scenario.checked.clear()
    return scenario


def test_a_configuration_that_haproxy_refuses_never_reaches_the_disk(scenario: Scenario) -> None:
    before = scenario.host.files[CONFIG].content
    scenario.set(context("haproxy: {max_connections: 777}\n"))
    scenario.refuses = "[ALERT] config : parsing [/dev/stdin:3] : unknown keyword"
    assert scenario.apply()[11] is Status.FAILED
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert isinstance(failed.error, NotConverged)
    assert failed.error.message == "HAProxy rejected the new configuration"
    assert failed.error.detail[0] == scenario.refuses
    assert scenario.host.files[CONFIG].content == before
    assert MARKER in scenario.host.files


def test_a_changed_configuration_is_checked_written_and_reloaded(scenario: Scenario) -> None:
    scenario.set(context("haproxy: {max_connections: 777}\n"))
    scenario.answers = ["Success=1\n"]
    assert scenario.apply() == [*[Status.OK] * 11, Status.CHANGED, Status.OK, Status.OK, Status.CHANGED]
    assert scenario.checked == [scenario.host.files[CONFIG].content]
    assert b"777" in scenario.checked[0]
    assert scenario.ran() == [
        "docker exec --interactive",
        f"rm -f {MARKER}",
        f"write {CONFIG} 999:999",
        "docker exec haproxy",
        f"write {MARKER} 0:0",
    ]
    assert scenario.pgbouncer == []  # there is none here


@pytest.mark.parametrize("balance", ["roundrobin", "leastconn"])
def test_changed_balance_algorithm_is_a_reload(scenario: Scenario, balance: str) -> None:
    assert b"    balance hash var(sess.client)\n" in scenario.host.files[CONFIG].content
    scenario.set(context(f"haproxy: {{balance: {balance}}}\n"))
    scenario.answers = ["Success=1\n"]
    assert scenario.apply() == [*[Status.OK] * 11, Status.CHANGED, Status.OK, Status.OK, Status.CHANGED]
    assert f"    balance {balance}\n".encode() in scenario.host.files[CONFIG].content


def test_higher_connection_and_memory_limits_need_only_a_reload(scenario: Scenario) -> None:
    before = scenario.host.containers["haproxy"]["Id"]
    scenario.set(context("haproxy: {max_connections: 20000}\n"))
    scenario.answers = ["Success=1\n"]
    assert scenario.apply() == [*[Status.OK] * 11, Status.CHANGED, Status.OK, Status.CHANGED, Status.CHANGED]
    assert scenario.ran() == [
        "docker exec --interactive",  # beside the running one, although its limit is another
        f"rm -f {MARKER}",
        f"write {CONFIG} 999:999",
        "docker update --memory=2281701376",  # 2176 MB, enough for that many connections
        "docker exec haproxy",
        f"write {MARKER} 0:0",
    ]
    assert scenario.host.containers["haproxy"]["Id"] == before


def test_check_uses_a_one_off_container_if_the_image_differs(scenario: Scenario) -> None:
    scenario.host.answers[CheckedFact] = lambda *_: Output(0, "1\n# srv_name srv_check_status\ndb-1 15\n")
    scenario.host.containers["haproxy"]["Config"]["Labels"]["kbpg.inputs"] = "0" * 64
    scenario.set(context("haproxy: {max_connections: 777}\n"))
    scenario.answers = ["Success=1\n"]
    assert Status.FAILED not in scenario.apply()
    check = scenario.host.journal[0]
    assert check[:2] == ["docker", "run"]
    assert "--rm" in check
    assert check[check.index("--network") + 1] == "none"


PGBOUNCER = {"Name": "/pgbouncer", "State": {"Status": "running"}}
STOPPED = {"Name": "/pgbouncer", "State": {"Status": "exited"}}


def reload(scenario: Scenario, at: Runtime | None = None) -> None:
    """Reload as the resource would."""
    (loaded,) = [
        i.resource
        for i in scenario.step.stages(scenario.context)[0].items
        if isinstance(i.resource, LoadedConfiguration)
    ]
    loaded._reload(at or there(scenario))


def there(scenario: Scenario, said: list[str] | None = None, **others: dict[str, Any]) -> Runtime:
    """Return the site at px-1. `others` are the other proxies' containers, with "_" for "-" in their names."""
    containers = {"px-1": dict(scenario.host.containers)}
    containers |= {name.replace("_", "-"): found for name, found in others.items()}
    hosts = {name: FakeHost(name) for name in containers} | {"px-1": scenario.host}
    known = {name: {"containers:haproxy,pgbouncer": found} for name, found in containers.items()}
    return runtime("px-1", hosts, known, said=said)


def test_reload_is_retried_until_haproxy_is_ready(scenario: Scenario) -> None:
    scenario.answers = ["", "socat: refused", "Success=1\n--\n"]
    reload(scenario)
    assert len(scenario.answers) == 1


def test_after_a_reload_pgbouncer_opens_new_connections(scenario: Scenario) -> None:
    """The old worker keeps its connections, but no longer checks any server."""
    scenario.answers = ["Success=1\n"]
    scenario.host.containers["pgbouncer"] = PGBOUNCER
    reload(scenario)
    assert scenario.pgbouncer == ["RECONNECT 127.0.0.1"]


def test_a_pgbouncer_that_is_stopped_is_left_for_step_04_to_start(scenario: Scenario) -> None:
    scenario.answers = ["Success=1\n"]
    scenario.host.containers["pgbouncer"] = STOPPED
    reload(scenario, there(scenario, px_2={"pgbouncer": STOPPED}))
    assert scenario.pgbouncer == []


def refusing(monkeypatch: pytest.MonkeyPatch, error: HostError) -> None:
    """Make the PgBouncer on the error's host reject the command."""

    def reconnect(context: Context, host: Reader, through: str) -> None:
        if host.name == error.host:
            raise error

    monkeypatch.setattr("kbpg.cluster.pooler_reconnect.reconnect_servers", reconnect)


def test_failed_reconnect_on_another_proxy_is_a_note(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario.answers, said = ["Success=1\n"], list[str]()
    scenario.host.containers["pgbouncer"] = PGBOUNCER
    refusing(monkeypatch, HostError("px-2", "could not run RECONNECT on PgBouncer: refused"))
    reload(scenario, there(scenario, said, px_2={"pgbouncer": PGBOUNCER}))
    (note,) = said
    assert note.startswith("px-2: could not run RECONNECT on PgBouncer: refused; ")


@pytest.mark.parametrize(
    "error", [HostError("px-1", "could not run RECONNECT on PgBouncer"), LockLost("px-2", "the lock is lost")]
)
def test_failed_local_reconnect_or_lost_lock_is_an_error(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch, error: HostError
) -> None:
    """Nothing would move the local PgBouncer's connections later, and a kbpg that has lost a lock must stop."""
    scenario.answers = ["Success=1\n"]
    scenario.host.containers["pgbouncer"] = PGBOUNCER
    refusing(monkeypatch, error)
    with pytest.raises(type(error)):
        reload(scenario, there(scenario, px_2={"pgbouncer": PGBOUNCER}))


def test_failed_reload_reports_haproxys_output(scenario: Scenario, clock: Clock) -> None:
    scenario.answers = ["Success=0\n--\n[ALERT] cannot bind socket\n"]
    scenario.host.containers["pgbouncer"] = PGBOUNCER
    with pytest.raises(StartFailed, match="could not reload HAProxy") as caught:
        reload(scenario)
    assert "[ALERT] cannot bind socket" in caught.value.detail
    assert "last lines of the container's log:" in caught.value.detail
    assert scenario.pgbouncer == []
