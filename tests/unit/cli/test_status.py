"""`kbpg status` against fake Patroni and HAProxy HTTP servers on loopback.

Without passwords, PostgreSQL, Raft and the PgBouncer console are not queried; tests/lab covers those.
"""

import contextlib
import json
import re
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion
from tests.fakes.clock import Clock, for_kbpg
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.__main__ import run_command_line
from kbpg.cli.report.page_sections import PageSection, PageSections
from kbpg.cli.session import Session, open_session, read_context
from kbpg.common.errors import ConnectionLost, HostError, Unreachable
from kbpg.engine.needs import READ_FOR_DIAGNOSIS, Needs
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.settings import NullRecorder
from kbpg.services.files import NOT_FOUND_STATUS

Capture = pytest.CaptureFixture[str]
Answers = dict[str, dict[str, Any]]


WEB = (8008, 8404)


class Near(LocalHost):
    """A host whose REST API or statistics port is a local server. Its other ports are open or closed."""

    alive = True

    def __init__(self, name: str, web: int | None, *, opened: bool = True) -> None:
        super().__init__(name=name)
        self._web, self._opened = web, opened

    def read(self, questions: Any, *, timeout: float = 0.0) -> dict[str, Output]:
        """It has no state files."""
        return {each.key: Output(NOT_FOUND_STATUS, "") for each in questions}

    def close(self) -> None:
        """Simulate a lost connection."""
        self.alive = False

    def connection_error(self) -> HostError | None:
        return None if self.alive else ConnectionLost(self.name, "the SSH connection was lost")

    def open_tcp(self, port: int, *, address: str | None = None, timeout: float = 5.0) -> socket.socket:
        if port in WEB and self._web:
            return socket.create_connection(("127.0.0.1", self._web), timeout)
        if port in WEB or not self._opened:
            raise ConnectionRefusedError(f"could not connect to {self.name}:{port}")
        ours, theirs = socket.socketpair()
        theirs.close()
        return ours


@contextlib.contextmanager
def web(answers: dict[str, Any]) -> Iterator[int]:
    """Serve the paths in `answers` with their text or JSON, and yield the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answer = answers[self.path]
            body = (answer if isinstance(answer, str) else json.dumps(answer)).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *args: object) -> None:
            """Suppress request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        thread.join(HANG_TIMEOUT)
        server.server_close()


def routes(to: str) -> dict[str, Any]:
    names = ("db-1", "db-2", "db-3")
    rows = [f"primary,{name},{'UP' if name == to else 'DOWN'},1" for name in names]
    rows += [f"replicas,{name},{'DOWN' if name == to else 'UP'},1" for name in names]
    return {"/;csv": "\n".join(["# pxname,svname,status,scur", *rows]), "/direct": {}}


def node(role: str, *, streaming: bool = False) -> dict[str, Any]:
    more: dict[str, Any] = {"replication_state": "streaming"} if streaming else {}
    if role == "primary":
        more["replication"] = [
            {"application_name": "db-2", "state": "streaming", "sync_state": "quorum"},
            {"application_name": "db-3", "state": "streaming", "sync_state": "async"},
        ]
    return {"state": "running", "role": role, "timeline": 3, "patroni": {"version": "4.1.5"}, **more}


MEMBERS = {
    "members": [
        {"name": "db-1", "role": "leader", "state": "running", "timeline": 3},
        {"name": "db-2", "role": "quorum_standby", "state": "streaming", "timeline": 3, "lag": 0},
        {"name": "db-3", "role": "replica", "state": "streaming", "timeline": 3, "lag": 4096},
    ]
}
STALE = {
    "members": [MEMBERS["members"][0], {"name": "db-3", "role": "replica", "state": "running", "lag": 77}]
}
WHOLE: Answers = {
    "db-1": {"/patroni": node("primary"), "/cluster": MEMBERS},
    "db-2": {"/patroni": node("replica", streaming=True), "/cluster": MEMBERS},
    "db-3": {"/patroni": node("replica", streaming=True), "/cluster": STALE},
    "proxy-1": routes("db-1"),
    "proxy-2": routes("db-1"),
}


@contextlib.contextmanager
def cluster(
    monkeypatch: pytest.MonkeyPatch,
    answers: Answers,
    *,
    lost: tuple[str, ...] = (),
    closed: tuple[str, ...] = (),
    exposed: Mapping[Path, int] | None = None,
) -> Iterator[dict[str, Near]]:
    """Point `kbpg status` at these servers. The hosts in `lost` are unreachable."""
    Path("credentials/postgres.env").unlink()
    with contextlib.ExitStack() as stack:
        ports = {name: stack.enter_context(web(paths)) for name, paths in answers.items()}
        names = [n for n in ("db-1", "db-2", "db-3", "proxy-1", "proxy-2") if n not in lost]
        hosts = {name: Near(name, ports.get(name), opened=name not in closed) for name in names}
        unreachable = {
            name: Unreachable(name, "connection to 192.0.2.9:22 timed out after 10 s") for name in lost
        }

        @contextlib.contextmanager
        def opened(options: Any, doing: str, needs: Needs, talk: object, **more: object) -> Iterator[Session]:
            assert needs == READ_FOR_DIAGNOSIS
            context, found = read_context(options)
            context = replace(context, pki=replace(context.pki, exposed=exposed or {}))
            yield Session(context, found, hosts, LocalHost(), NullRecorder(), unreachable)

        monkeypatch.setattr("kbpg.cli.session_setup.open_session", opened)
        yield hosts


def timeless(text: str) -> str:
    return re.sub(r"at \d\d:\d\d:\d\d", "at HH:MM:SS", text)


def test_insecure_key_mode_is_a_warning(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    with cluster(monkeypatch, WHOLE, exposed={Path("credentials/pki/ca.key"): 0o640}):
        assert run_command_line(["status", "--json"]) == 0
    said = capsys.readouterr()
    assert json.loads(said.out)["leader"] == "db-1"
    assert said.err.strip() == (
        "credentials/pki/ca.key: has mode 0640, expected 0600; kbpg diagnose shows the fix"
    )


def test_a_healthy_cluster(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status"]) == 0
        assert timeless(capsys.readouterr().out) == snapshot
        assert run_command_line(["status", "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["leader"] == "db-1"
    known = {key: document["members"][2][key] for key in ("name", "address", "role", "state", "timeline")}
    assert known == {
        "name": "db-3",
        "address": "192.0.2.3",
        "role": "replica",
        "state": "streaming",
        "timeline": 3,
    }
    assert (document["members"][2]["lag_bytes"], document["members"][2]["sync"]) == (4096, False)
    assert document["members"][2]["problem"] is None
    assert [proxy["haproxy"] for proxy in document["proxies"]] == [True, True]


def test_degraded_cluster(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture, snapshot: SnapshotAssertion
) -> None:
    answers = {"db-1": WHOLE["db-1"], "proxy-1": routes("db-2")}
    with cluster(monkeypatch, answers, lost=("db-3",), closed=("proxy-2",)):
        assert run_command_line(["status"]) == 0  # there is a primary
    assert timeless(capsys.readouterr().out) == snapshot


def test_two_primaries_are_reported_as_no_leader(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    answers = {**WHOLE, "db-2": WHOLE["db-1"]}
    with cluster(monkeypatch, answers):
        assert run_command_line(["status", "--json"]) == 1
    document = json.loads(capsys.readouterr().out)
    assert (document["leader"], document["problem"]) == (None, "db-1 and db-2 each claim to be the primary")


def test_no_primary(scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    with cluster(monkeypatch, {"db-2": WHOLE["db-2"]}):
        assert run_command_line(["status"]) == 1
    assert capsys.readouterr().out.startswith("down: there is no primary; db-1 is not responding")


def test_slow_primary_is_not_reported_as_down(
    clock: Clock, scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    with cluster(monkeypatch, WHOLE) as hosts:

        def slow(port: int, **more: Any) -> socket.socket:
            clock.block()
            raise TimeoutError

        monkeypatch.setattr(hosts["db-1"], "open_tcp", slow)
        assert run_command_line(["status"]) == 0
    first = capsys.readouterr().out.splitlines()[0]
    assert first.startswith("degraded: reported primary db-1, 2/2 replicas streaming; db-1 is not responding")


def test_hosts_get_the_full_timeout_if_the_state_is_unknown(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    with web(WHOLE["db-1"]) as port, cluster(monkeypatch, {}, lost=("db-1",)):
        monkeypatch.setattr("kbpg.cli.inspecting.status.connect_one", lambda *_, **__: Near("db-1", port))
        assert run_command_line(["status", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["leader"] == "db-1"


def interrupt_after(count: int, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Simulate Ctrl-C in the pause after `count` refreshes, and return the pauses."""
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == count:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr("time.sleep", for_kbpg(pause, time.sleep))
    return pauses


@pytest.mark.parametrize(
    ("words", "seconds"),
    [
        (["--watch"], 2),
        (["--watch", "5"], 5),
        (["--watch=0.5"], 0.5),
        (["--watch", "--no-color"], 2),
        (["--no-color", "--watch"], 2),
    ],
)
def test_watch_prints_each_refresh_until_interrupted(
    words: list[str], seconds: float, scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    pauses = interrupt_after(2, monkeypatch)
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status", *words]) == 0
    out = capsys.readouterr()
    assert out.out.count("healthy: primary db-1") == 2
    assert (len(pauses), out.err) == (2, "")
    assert all(0 <= pause <= seconds for pause in pauses)


def test_json_watch_prints_one_document_per_line(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    interrupt_after(3, monkeypatch)
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status", "--watch", "--json"]) == 0
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [document["status"] for document in documents] == ["healthy"] * 3


def test_watch_reconnects_to_a_lost_host(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    back = threading.Event()
    with cluster(monkeypatch, WHOLE) as hosts:
        new = Near("db-3", hosts["db-3"]._web)

        def connect(inventory: object, options: object, journal: object, name: str, deadline: object) -> Any:
            assert name == "db-3"
            back.set()
            return new

        refreshes: list[Callable[[], object]] = [
            hosts["db-3"].close,
            lambda: back.wait(HANG_TIMEOUT),
            lambda: None,
            lambda: signal.raise_signal(signal.SIGINT),
        ]
        monkeypatch.setattr("time.sleep", for_kbpg(lambda _: refreshes.pop(0)(), time.sleep))
        monkeypatch.setattr("kbpg.cli.inspecting.status.connect_one", connect)
        assert run_command_line(["status", "--watch", "--json"]) == 0
    states = [json.loads(line)["members"][2]["state"] for line in capsys.readouterr().out.splitlines()]
    assert states[:2] == ["streaming", "unreachable"]
    assert states[-1] == "streaming"
    assert not new.alive  # closed when the watch ended


@pytest.mark.parametrize(
    ("watch", "said"), [([], "</time>, not refreshed"), (["--watch"], 'data-limit="16"')]
)
def test_html_page_expires_only_with_watch(
    watch: list[str], said: str, scenario: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    interrupt_after(1, monkeypatch)
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status", *watch, "--html", str(tmp_path / "status.html")]) == 0
    page = (tmp_path / "status.html").read_text()
    assert said in page
    assert ("<script>" in page) is bool(watch)


def test_served_page_is_cached_for_the_refresh_interval(
    scenario: Any, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    pages = list[str]()

    def serve(page: Callable[[bool], str], port: int, ready: Callable[[str], None], names: list[str]) -> None:
        ready(f"http://127.0.0.1:{port}/")
        pages.extend((page(True), page(True)))
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr("kbpg.cli.inspecting.status.serve_page", serve)
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status", "--serve", "--watch", "60"]) == 0
    assert "http://127.0.0.1:8480/" in capsys.readouterr().out
    assert "Healthy: primary db-1" in pages[0]
    assert '<meta http-equiv="refresh" content="60">' in pages[0]
    assert pages[1] == pages[0]  # including the time of the status


def test_served_sections_need_the_token(scenario, monkeypatch):
    pages = {}

    def serve(page, *_):
        pages.update({has_token: page(has_token) for has_token in (True, False)})
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr("kbpg.cli.inspecting.status.serve_page", serve)
    monkeypatch.setattr(
        PageSections, "latest", lambda *_: [PageSection("load", "Load", error="select salary")]
    )
    with cluster(monkeypatch, WHOLE):
        assert run_command_line(["status", "--serve"]) == 0
    assert "select salary" in pages[True]
    assert "select salary" not in pages[False]
    assert "Healthy: primary db-1" in pages[False]


@pytest.mark.parametrize("more", [["--json"], ["--html", "x.html"]])
def test_serve_rejects_json_and_html(more: list[str], scenario: Any, capsys: Capture) -> None:
    assert run_command_line(["status", "--serve", *more]) == 2
    assert f"--serve cannot be combined with {more[0]}" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["--watch", "0"], ["--watch=often"], ["--serve", "99999"]])
def test_invalid_watch_or_serve_value_is_rejected(words: list[str], scenario: Any, capsys: Capture) -> None:
    assert run_command_line(["status", *words]) == 2
    assert words[0].partition("=")[0] in capsys.readouterr().err


@pytest.mark.parametrize("words", [["status"], ["status", "--watch"], ["--json", "status"]])
@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "no such file\nhint: run kbpg step 00 first"),
        ("nonsense\n", "credentials/postgres.env:1: "),
    ],
)
def test_unusable_credentials_are_rejected_before_connecting(
    words: list[str],
    text: str | None,
    said: str,
    scenario: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: Capture,
) -> None:
    def connect(*args: object, **more: object) -> None:
        raise AssertionError("a connection was opened")

    monkeypatch.setattr("kbpg.engine.transport.connect.connect", connect)
    monkeypatch.setattr("kbpg.cli.session_setup.open_session", open_session)
    file = Path("credentials/postgres.env")
    if text is None:
        file.unlink()
    else:
        file.write_text(text)
    assert run_command_line(words) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert said in captured.err
