"""Output and exit codes of `kbpg diagnose`, on clusters simulated as facts."""

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion
from tests.fakes.health_scenario import CREDENTIALS, INVENTORY, Scenario
from tests.unit.health.test_health_findings import edited, forgotten_pause, wrong_mode

from kbpg.__main__ import run_command_line
from kbpg.cli.session import Session, read_context
from kbpg.common.errors import Exit
from kbpg.engine.needs import READ_FOR_DIAGNOSIS, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.settings import NullRecorder
from kbpg.health.batch import LOG_READ_TIMEOUT
from kbpg.health.diagnose import Diagnosis, diagnose_cluster
from kbpg.health.slowness import DIAGNOSIS_DEADLINE

Capture = pytest.CaptureFixture[str]
Show = Callable[[Scenario], None]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Show:
    """Point `kbpg diagnose` at a simulated cluster."""
    monkeypatch.chdir(tmp_path)
    Path("inventory.yaml").write_text(INVENTORY)
    Path("credentials").mkdir()
    lines = (f"{name}='{value.reveal()}'\n" for name, value in CREDENTIALS.values().items())
    Path("credentials/postgres.env").write_text("".join(lines))
    Path("credentials/postgres.env").chmod(0o600)

    def show(scenario: Scenario) -> None:
        @contextlib.contextmanager
        def opened(
            options: Options, doing: str, needs: Needs, talk: object, **more: object
        ) -> Iterator[Session]:
            assert needs == READ_FOR_DIAGNOSIS
            assert needs.connect_deadline == DIAGNOSIS_DEADLINE
            context, found = read_context(options, credentials_exist=True)
            yield Session(context, found, {}, LocalHost(), NullRecorder(), scenario.unreachable)

        monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)
        monkeypatch.setattr("kbpg.health.diagnose.take_snapshot", lambda *_, **__: scenario.snapshot())

    return show


def said(capsys: Capture) -> str:
    """Return standard output, without the time it took."""
    return re.sub(r"\(\d+\.\d s\)", "(0.0 s)", capsys.readouterr().out)


def test_healthy(cluster: Show, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    cluster(Scenario())
    assert run_command_line(["diagnose"]) == Exit.OK
    assert said(capsys) == snapshot
    assert run_command_line(["diagnose", "--json"]) == Exit.OK
    document = json.loads(capsys.readouterr().out)
    assert (document["healthy"], document["worst"], document["unreachable"]) == (True, "notice", [])


def test_three_faults(cluster: Show, capsys: Capture, snapshot: SnapshotAssertion) -> None:
    scenario = Scenario()
    wrong_mode(scenario)
    scenario.off("proxy-2")
    forgotten_pause(scenario)
    cluster(scenario)
    assert run_command_line(["diagnose"]) == Exit.FAILED
    assert said(capsys) == snapshot
    assert run_command_line(["diagnose", "--json"]) == Exit.FAILED
    document = json.loads(capsys.readouterr().out)
    assert [f["id"] for f in document["findings"] if f["severity"] == "critical"] == [
        "host-unreachable",
        "data-permissions",
        "pgbouncer-paused",
    ]
    assert document["findings"][1]["repair"]["action"] == "own-data"
    assert [host["host"] for host in document["unreachable"]] == ["proxy-2"]


def test_diagnose_uses_the_shorter_log_timeout(
    cluster: Show, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A repair may depend on the logs, so it uses the longer default timeout of `diagnose_cluster`."""
    given: list[float] = []

    def examined(*args: Any) -> Diagnosis:
        given.append(args[3])
        return diagnose_cluster(*args)

    monkeypatch.setattr("kbpg.cli.inspecting.diagnose.diagnose_cluster", examined)
    cluster(Scenario())
    assert run_command_line(["diagnose"]) == Exit.OK
    assert given == [LOG_READ_TIMEOUT]


@pytest.mark.parametrize(
    ("flags", "is_logged"), [([], True), (["--json"], False), (["--host", "db-1"], False)]
)
def test_an_early_finding_goes_to_standard_error(cluster, capsys, monkeypatch, flags, is_logged):
    scenario = Scenario()
    scenario.off("proxy-2")
    cluster(scenario)

    def take_snapshot(context, hosts, unreachable, observer, probes):
        if observer:
            observer(scenario.snapshot(), unreachable)
        return scenario.snapshot()

    monkeypatch.setattr("kbpg.health.diagnose.take_snapshot", take_snapshot)
    run_command_line(["diagnose", *flags])
    assert ("critical: proxy-2: host unreachable" in capsys.readouterr().err) is is_logged


def test_warnings_alone_exit_with_differs(cluster: Show, capsys: Capture) -> None:
    scenario = Scenario()
    edited(scenario)
    cluster(scenario)
    assert run_command_line(["diagnose"]) == Exit.DIFFERS
    assert "kbpg step 03 --host proxy-2" in said(capsys)


def test_findings_can_be_limited_to_one_host(cluster: Show, capsys: Capture) -> None:
    scenario = Scenario()
    wrong_mode(scenario)
    edited(scenario)
    cluster(scenario)
    assert run_command_line(["diagnose", "--host", "proxy-2", "--json"]) == Exit.DIFFERS
    assert {f["host"] for f in json.loads(capsys.readouterr().out)["findings"]} == {"proxy-2", "cluster"}
    assert run_command_line(["diagnose", "--host", "proxy-1"]) == Exit.OK
    assert run_command_line(["diagnose", "--host", "proxy-9"]) == Exit.INPUT
    assert "did you mean proxy-" in capsys.readouterr().err
