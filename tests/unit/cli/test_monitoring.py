"""`kbpg monitoring`: metrics written to the proxies, the watch loop, and generated configuration files."""

import contextlib
import json
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.clock import for_kbpg
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import INVENTORY, Scenario
from tests.unit.cli.test_json_document import sections
from tests.unit.health.test_health_findings import wrong_mode

from kbpg.__main__ import run_command_line
from kbpg.capabilities.monitoring import cli as monitoring
from kbpg.cli.session import Session, read_context
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine.needs import READ_FOR_DIAGNOSIS, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.settings import NullRecorder
from kbpg.inventory.load import load

Capture = pytest.CaptureFixture[str]
METRICS = "/opt/keybuzz/monitoring/metrics"
FILE = f"{METRICS}/kbpg.prom"
PROXIES = ("proxy-1", "proxy-2")
WATCHED = f"{INVENTORY}monitoring: {{check_every: 2m}}\n"


def documented_keys(title: str) -> set[str]:
    """Return the keys that a section of docs/json.md names in prose: all backquoted words except severities."""
    return set(re.findall(r"`(.+?)`", sections()[title])) - {"ok", "notice", "warning", "critical"}


class Cluster:
    """Two proxies that accept files, and a simulated cluster to check."""

    def __init__(self) -> None:
        self.scenario = Scenario()
        self.hosts = {name: FakeHost(name) for name in PROXIES}
        for host in self.hosts.values():
            host.run(["mkdir", "-p", METRICS])

    def page(self, proxy: str = "proxy-1") -> str:
        """Return the metrics on a proxy."""
        return self.hosts[proxy].files[FILE].content.decode()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Cluster:
    """A simulated cluster whose inventory has `monitoring:`."""
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(WATCHED)
    Path("credentials").mkdir()
    credentials = generate("kb_admin", "kb_app", ExtraSecrets.from_inventory(load("inventory.yaml")))
    lines = (f"{name}='{value.reveal()}'\n" for name, value in credentials.values().items())
    Path("credentials/postgres.env").write_text("".join(lines))
    Path("credentials/postgres.env").chmod(0o600)
    found = Cluster()

    @contextlib.contextmanager
    def opened(options: Options, doing: str, needs: Needs, talk: object, **more: object) -> Iterator[Session]:
        assert needs == READ_FOR_DIAGNOSIS  # it takes no lock, so it does not wait for another kbpg
        context, file = read_context(options, credentials_exist=True)
        away = found.scenario.unreachable
        hosts = {name: host for name, host in found.hosts.items() if name not in away}
        yield Session(context, file, hosts, LocalHost(), NullRecorder(), away)

    monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)
    monkeypatch.setattr("kbpg.health.diagnose.take_snapshot", lambda *_, **__: found.scenario.snapshot())
    return found


def test_check_writes_the_same_metrics_to_both_proxies(cluster: Cluster, capsys: Capture) -> None:
    wrong_mode(cluster.scenario)
    assert run_command_line(["monitoring", "watch", "--once"]) == 0
    file = cluster.hosts["proxy-1"].files[FILE]
    assert (file.owner, file.mode) == ("0:0", 0o644)
    assert cluster.page("proxy-1") == cluster.page("proxy-2")
    assert re.search(
        r'^kbpg_finding\{id="data-permissions",severity="critical",.*\} 1$', cluster.page(), re.M
    )
    assert "not healthy: 1 critical" in capsys.readouterr().out


def test_unreachable_proxy_does_not_prevent_the_check(cluster: Cluster, capsys: Capture) -> None:
    cluster.scenario.off("proxy-1")
    assert run_command_line(["monitoring", "watch", "--once", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert set(said) == documented_keys("kbpg monitoring watch --json")
    assert said["written"] == ["proxy-2"]
    assert "no answer" in said["not_written"]["proxy-1"]
    assert 'on="proxy-1"' in cluster.page("proxy-2")


def test_missing_metrics_directory_suggests_apply_all(cluster: Cluster, capsys: Capture) -> None:
    for host in cluster.hosts.values():
        del host.directories[METRICS]
    assert run_command_line(["monitoring", "watch", "--once"]) == 1
    assert "hint: kbpg apply-all" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["watch"], ["watch", "--once"], ["config", "there"]])
def test_disabled_monitoring_explains_how_to_enable_it(
    words: list[str], cluster: Cluster, capsys: Capture
) -> None:
    Path("inventory.yaml").write_text(INVENTORY)
    assert run_command_line(["monitoring", *words]) == 2
    assert "add `monitoring: {}`, then run kbpg apply-all" in capsys.readouterr().err


@pytest.fixture
def looks(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make each iteration of a watch run the next Python program in this list, instead of kbpg."""
    programs, real = list[str](), monitoring._watch_once_command_line

    def once(options: Options) -> list[str]:
        assert real(options)[-4:] == ["monitoring", "watch", "--once", "--no-color"]
        return [sys.executable, "-c", programs.pop(0)]

    monkeypatch.setattr(monitoring, "_watch_once_command_line", once)
    return programs


def pauses(monkeypatch: pytest.MonkeyPatch, *each: Callable[[], object]) -> list[float]:
    """Run an action in each pause between iterations, and return the requested pause lengths."""
    waiting, seconds = list(each), list[float]()

    def pause(length: float) -> None:
        seconds.append(length)
        waiting.pop(0)()

    monkeypatch.setattr("time.sleep", for_kbpg(pause, time.sleep))
    return seconds


@pytest.mark.external
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_watch_survives_failures_until_it_is_signalled(
    number: signal.Signals,
    cluster: Cluster,
    looks: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    looks += ["raise SystemExit(1)", "import os; os.abort()", "print('looked')", "print('looked')"]
    inventory = Path("inventory.yaml")
    seconds = pauses(
        monkeypatch,
        lambda: None,
        lambda: inventory.write_text(f"{INVENTORY}monitoring: {{check_every: 1h}}\n"),
        lambda: inventory.write_text("nonsense"),
        lambda: signal.raise_signal(number),
    )
    assert run_command_line(["monitoring", "watch", "--no-color"]) == 0
    assert [round(length, -2) for length in seconds] == [100, 100, 3600, 3600]
    assert capfd.readouterr().out == "looked\nlooked\n"


@pytest.mark.external
def test_hanging_check_is_killed_after_the_timeout(
    cluster: Cluster, looks: list[str], monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    looks.append("import time; time.sleep(300); open('finished', 'w')")
    monkeypatch.setattr(monitoring, "CHECK_TIMEOUT", 0.5)
    pauses(monkeypatch, lambda: signal.raise_signal(signal.SIGTERM))
    assert run_command_line(["monitoring", "watch", "--no-color"]) == 0
    assert not Path("finished").exists()
    assert "health checks timed out after 0.5 s" in capsys.readouterr().err


@pytest.mark.external
def test_terminating_the_watch_kills_its_running_check(cluster: Cluster, looks: list[str]) -> None:
    looks.append(
        "import os, signal, time; os.kill(os.getppid(), signal.SIGTERM); time.sleep(300); open('finished', 'w')"
    )
    assert run_command_line(["monitoring", "watch", "--no-color"]) == 0
    assert not Path("finished").exists()


# --- config ---


@pytest.fixture
def built(cluster: Cluster) -> None:
    """Give the cluster certificates."""
    inventory = load("inventory.yaml")
    write(pki_for_inventory(inventory), StoredCertificates(inventory.pki_path))


def test_config_requires_an_existing_cluster(cluster: Cluster, capsys: Capture) -> None:
    assert run_command_line(["monitoring", "config", "there"]) == 2
    assert "hint: build the cluster first: kbpg apply-all" in capsys.readouterr().err


@pytest.mark.usefixtures("built")
def test_config_writes_files_for_an_external_prometheus(capsys: Capture) -> None:
    Path("inventory.yaml").write_text(WATCHED.replace("firewall: off", "firewall: managed"))
    assert run_command_line(["monitoring", "config", "new/there"]) == 0
    assert "monitoring.scrape_from" in capsys.readouterr().out
    there = Path("new/there")
    assert {"prometheus.yml", "rules.yml", "ca.crt", "dashboards"} == {each.name for each in there.iterdir()}
    before = {each: each.stat().st_ino for each in there.rglob("*.*")}
    assert run_command_line(["monitoring", "config", "new/there", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert set(said) == documented_keys("kbpg monitoring config DIRECTORY --json")
    assert said["written"] == []
    assert {each: each.stat().st_ino for each in there.rglob("*.*")} == before


@pytest.mark.usefixtures("built")
def test_modified_files_are_overwritten_only_with_yes(capsys: Capture) -> None:
    Path("there").mkdir()
    mine = Path("there/prometheus.yml")
    mine.write_text("mine")
    assert run_command_line(["monitoring", "config", "there"]) == 1
    assert "existing files differ: prometheus.yml" in capsys.readouterr().err
    assert [each.name for each in Path("there").iterdir()] == ["prometheus.yml"]
    assert mine.read_text() == "mine"
    assert run_command_line(["monitoring", "config", "there", "--yes"]) == 0
    assert "scrape_configs" in mine.read_text()


@pytest.mark.usefixtures("built")
@pytest.mark.parametrize("place", ["inventory.yaml", "there"])
def test_unwritable_destination_is_rejected(place: str, capsys: Capture) -> None:
    Path("there/rules.yml").mkdir(parents=True)
    assert run_command_line(["monitoring", "config", place]) == 2
    assert capsys.readouterr().err.startswith(f"error: {place}")


def test_help_lists_both_subcommands(capsys: Capture) -> None:
    assert run_command_line(["monitoring", "--help"]) == 0
    out: Any = capsys.readouterr().out
    assert "watch" in out
    assert "config" in out
