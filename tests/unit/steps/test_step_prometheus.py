"""Prometheus and Alertmanager on a proxy: configuration checks, reloads and removal."""

import http.server
import json
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from threading import Thread

import pytest
from tests.fakes.fake_docker import docker, image, with_docker
from tests.fakes.fake_host import PROGRAMS, FakeHost
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.capabilities.monitoring import server_containers as prometheus
from kbpg.common.errors import NotConverged
from kbpg.engine.context import Context
from kbpg.engine.model import CONTROLLER, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.steps.images import prometheus_image

BASE = "/opt/keybuzz/monitoring"
RULES = f"{BASE}/prometheus/etc/rules.yml"
ALERTMANAGER = f"{BASE}/alertmanager/etc/alertmanager.yml"
TOKEN = "T0KEN-of-the-webhook"


@pytest.fixture
def ready() -> Iterator[tuple[str, int]]:
    """A server that responds to both services' readiness checks."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/-/ready" else 404)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield "127.0.0.1", server.server_port
        server.shutdown()


class Scenario:
    """Both proxies, of which the first has the image. `refuses` maps file contents to promtool's and amtool's
    errors.
    """

    def __init__(self, ready: tuple[str, int], receivers: Path) -> None:
        self.receivers = receivers
        self.receivers.write_text(
            f"receivers: [{{name: hook, webhook_configs: [{{url: 'http://h/{TOKEN}'}}]}}]\n"
        )
        self.context = self.wanted("px-1")
        self.refuses: dict[bytes, str] = {}
        self.reloaded: list[str] = []
        self.hosts = {name: self.proxy(name, ready) for name in ("px-1", "px-2")}

    def wanted(self, server: str | None) -> Context:
        named = f"{{server: {server}, receivers: {self.receivers}}}" if server else "{}"
        return context(f"monitoring: {named}\n")

    def proxy(self, name: str, ready: tuple[str, int]) -> FakeHost:
        host = with_docker(FakeHost(name), "/opt/keybuzz", "/opt/keybuzz/kbpg", "/opt/keybuzz/kbpg/loaded")
        host.programs["docker"] = self._docker
        host.programs |= {"sh": self._reload, "rm": self._rm}
        host.services = {("127.0.0.1", port): ready for port in (9090, 9093)}
        spec = prometheus_image(self.context)
        host.images = {spec.name: image(spec.inputs, spec.name)}
        return host

    def _docker(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if "--rm" in argv:
            said = next((text for part, text in self.refuses.items() if part in stdin), None)
            return Output(1, "Checking '/dev/stdin'  FAILED\n", said) if said else Output(0, "SUCCESS")
        if list(argv[:3]) == ["rm", "--force", "--volumes"]:
            host.containers.pop(argv[3], None)
            return Output(0, "")
        return docker(host, argv, stdin)

    def _reload(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        assert argv[1] == prometheus.HUP
        self.reloaded.append(argv[-1])
        return Output(0, "")

    def _rm(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        if argv[0] != "-rf":
            return PROGRAMS["rm"](host, argv, stdin)
        for nodes in (host.files, host.directories):
            for path in [
                path for path in nodes if f"{path}/".startswith(tuple(f"{each}/" for each in argv[1:]))
            ]:
                del nodes[path]
        return Output(0, "")

    def apply(self) -> list[Status]:
        def stages(_: Context) -> list[Stage]:
            found = prometheus.monitoring_server_stages(self.context)
            return [stage for stage in found if not any(item.place == CONTROLLER for item in stage.items)]

        run = Run(self.context, self.hosts, FakeHost("controller"))
        self.report = run.apply([Step(8, "monitoring", "", stages)])
        return [outcome.status for outcome in self.report.outcomes]


@pytest.fixture
def scenario(ready: tuple[str, int], tmp_path: Path) -> Scenario:
    """A server in its desired state."""
    found = Scenario(ready, tmp_path / "receivers.yaml")
    assert Status.CHANGED in found.apply()
    assert set(found.apply()) == {Status.OK}
    return found


def test_webhook_token_is_only_in_alertmanagers_private_file(scenario: Scenario) -> None:
    host = scenario.hosts["px-1"]
    file = host.files[ALERTMANAGER]
    assert TOKEN.encode() in file.content
    assert (file.owner, file.mode) == ("999:999", 0o600)
    assert TOKEN not in json.dumps([host.journal, host.containers])


def test_unauthenticated_web_interfaces_listen_only_on_loopback(scenario: Scenario) -> None:
    commands = [container["Config"]["Cmd"] for container in scenario.hosts["px-1"].containers.values()]
    listens = [word for command in commands for word in command if "listen-address" in word]
    assert sorted(listens) == [
        "--cluster.listen-address=",
        "--web.listen-address=127.0.0.1:9090",
        "--web.listen-address=127.0.0.1:9093",
    ]


def test_changed_receivers_are_reloaded_and_not_shown(scenario: Scenario) -> None:
    host = scenario.hosts["px-1"]
    before = {name: each["Id"] for name, each in host.containers.items()}
    scenario.receivers.write_text("receivers: [{name: other, webhook_configs: [{url: http://h/NEW}]}]\n")
    scenario.context = scenario.wanted("px-1")
    scenario.apply()
    assert b"NEW" in host.files[ALERTMANAGER].content
    assert scenario.reloaded == ["kbpg-alertmanager"]
    assert {name: each["Id"] for name, each in host.containers.items()} == before
    shown = [line for outcome in scenario.report.outcomes for line in outcome.lines]
    assert "content: differs → matches" in shown
    assert "NEW" not in " ".join(shown)


@pytest.mark.parametrize("path", [ALERTMANAGER, RULES])
def test_rejected_configuration_does_not_replace_the_current_one(scenario: Scenario, path: str) -> None:
    host = scenario.hosts["px-1"]
    before = host.files[path].content
    scenario.receivers.write_text(
        f"receivers: [{{name: hook, webhook_configs: [{{url: 'http://h:x/{TOKEN}'}}]}}]\n"
    )
    # The rules change with the inventory: there are others with backups
    scenario.context = context(
        f"monitoring: {{server: px-1, receivers: {scenario.receivers}}}\nbackup: {{repositories: [{{type: host}}]}}\n"
    )
    part = b"h:x" if path == ALERTMANAGER else b"BackupTooOld"
    scenario.refuses = {part: f'parse "http://h:x/{TOKEN}": invalid port ":x" after host'}
    scenario.apply()
    assert host.files[path].content == before
    (failed,) = scenario.report.outcomes_with_status(Status.FAILED)
    assert isinstance(failed.error, NotConverged)
    assert "its previous configuration remains in effect" in failed.error.message
    if path == ALERTMANAGER:
        assert failed.error.detail[-1] == "parse …: invalid port … after host"


def test_moving_the_server_cleans_up_the_old_proxy(scenario: Scenario) -> None:
    scenario.context = scenario.wanted("px-2")
    scenario.apply()
    assert set(scenario.apply()) == {Status.OK}
    assert [sorted(host.containers) for host in scenario.hosts.values()] == [
        [],
        ["kbpg-alertmanager", "kbpg-prometheus"],
    ]
    left = scenario.hosts["px-1"]
    assert not [path for path in (*left.files, *left.directories) if path.startswith(f"{BASE}/")]


def test_containers_are_removed_without_a_server(scenario: Scenario) -> None:
    scenario.context = scenario.wanted(None)
    assert Status.CHANGED in scenario.apply()
    assert not any(host.containers for host in scenario.hosts.values())
    assert set(scenario.apply()) == {Status.OK}


@pytest.mark.external
def test_reload_signals_the_containers_process() -> None:
    """The image has no shell, so the signal is sent from the host. The fake docker reports this process's PID."""
    script = f'docker() {{ [ "$4" = kbpg-prometheus ] && echo $$; }}; trap "echo heard; exit" HUP; {prometheus.HUP}'
    done = subprocess.run(
        ["sh", "-c", script, "sh", "kbpg-prometheus"],
        capture_output=True,
        text=True,
        check=True,
        timeout=HANG_TIMEOUT,
    )
    assert done.stdout == "heard\n"


def test_the_heartbeat_url_is_private_and_is_removed_with_its_key(scenario: Scenario, tmp_path: Path) -> None:
    host = scenario.hosts["px-1"]
    path = f"{BASE}/alertmanager/etc/heartbeat.url"
    (url := tmp_path / "url").write_text("https://h/PING\r\n")
    scenario.context = context(
        f"monitoring: {{server: px-1, receivers: {scenario.receivers}, heartbeat: {url}}}\n"
    )
    scenario.apply()
    assert (host.files[path].content, host.files[path].mode) == (b"https://h/PING\n", 0o600)
    assert "PING" not in str([host.journal, host.containers, scenario.report.outcomes])
    scenario.context = scenario.wanted("px-1")
    scenario.apply()
    assert path not in host.files
    assert "PING" not in str(scenario.report.outcomes)
