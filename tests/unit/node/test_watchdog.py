"""Patroni's watchdog, with a process that imitates Patroni and simulated time.

tests/lab/failover/test_fencing.py shows on lab hosts that it kills a hung primary and nothing else.
"""

import errno
import http.server
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
import yaml
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.credentials.certificate_store import SubjectAltNames
from kbpg.credentials.certificates.issuing import (
    LEAF_LIFETIME,
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    key_pem,
    new_key,
)
from kbpg.credentials.certificates.parsing import HOST_USAGES, CertificateRequirements
from kbpg.inventory.load import parse
from kbpg.inventory.model import PRESETS
from kbpg.inventory.rules.timers import check_timers
from kbpg.inventory.services import Timers
from kbpg.on_host.node import watchdog

TEMPLATES = Path(__file__).parents[3] / "templates"
LATE = 1.0
"""Seconds by which the primary's HA cycle may be late on a busy host, on top of `retry_timeout`."""
EMPTY = parse(
    """
cluster: {name: test}
db: [{name: a, address: 192.0.2.1}, {name: b, address: 192.0.2.2}, {name: c, address: 192.0.2.3}]
proxies: [{name: p, address: 192.0.2.11}]
""",
    "inventory.yaml",
)


# --- the file that Patroni writes to -----------------------------------------------------------------------

PATRONI = """
import os, sys
device = None
for line in sys.stdin:
    if line == "open\\n":
        device = os.open(sys.argv[1], os.O_WRONLY)
    elif line == "close\\n":
        os.write(device, b"V")
        os.close(device)
    else:
        os.write(device, line.strip().encode())
    print("done", flush=True)
"""
"""Uses the device as patroni/watchdog/linux.py does, on command."""


class Writer:
    """A process that uses a file as Patroni uses its watchdog device."""

    def __init__(self, file: Path) -> None:
        file.touch()
        self.process = subprocess.Popen(
            [sys.executable, "-c", PATRONI, str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __call__(self, *words: str) -> None:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        for word in words:
            print(word, file=self.process.stdin, flush=True)
            assert self.process.stdout.readline() == "done\n"


@pytest.fixture
def patroni(tmp_path: Path) -> Iterator[Writer]:
    writer = Writer(tmp_path / "device")
    yield writer
    with writer.process:
        writer.process.kill()


@pytest.fixture
def device(tmp_path: Path, patroni: Writer, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(watchdog, "SEARCH_INTERVAL", 0.0)
    return watchdog.Device(patroni.process.pid, tmp_path / "device")


@pytest.mark.external
def test_only_a_primarys_patroni_has_the_device_open(device: Any, patroni: Writer) -> None:
    assert device.written() is None
    patroni("open", "Ctimeout=20")
    assert device.written() == 11
    patroni("close")
    assert device.written() is None
    patroni.process.kill()
    patroni.process.wait()
    assert device.written() is None


@pytest.mark.external
def test_every_renewal_is_seen_and_the_file_stays_small(device: Any, patroni: Writer, tmp_path: Path) -> None:
    patroni("open")
    for count in range(1, 50):
        patroni("1")
        assert device.written() == count
        device.truncate()
        assert (tmp_path / "device").stat().st_size == 0


@pytest.mark.external
def test_writes_by_other_processes_are_ignored(device: Any, tmp_path: Path) -> None:
    with (tmp_path / "device").open("w") as other:
        print("1", file=other, flush=True)
        assert device.written() is None


def test_patroni_is_configured_with_the_watched_device() -> None:
    """Its driver must exist too; the image build imports it (templates/patroni/Dockerfile.j2)."""
    text = (Path(__file__).parents[2] / "golden/default/patroni/db-master-01/patroni.yml").read_text()
    settings = yaml.safe_load(text)["watchdog"]
    assert settings == {
        "mode": "automatic",
        "driver": "testing",
        "device": str(watchdog.DEVICE),
        "safety_margin": 0,
    }


# --- how long the primary may go without renewing its lock -------------------------------------------------


class Leader:
    """The primary's Patroni with its timers, a simulated clock, and the watchdog that polls it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, ttl: float, loop_wait: float, retry: float) -> None:
        self.now, self.renewed, self.open = 1000.0, 0, True
        self.timers_now = watchdog.Timers(ttl, loop_wait, retry)
        self.killed_after = 0.0
        monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.monitor = watchdog.RenewalMonitor(self, self)
        self.renew()

    def written(self) -> int | None:
        return self.renewed if self.open else None

    def truncate(self) -> None:
        """Nothing is kept."""

    def timers(self) -> Any:
        return self.timers_now

    def renew(self) -> None:
        """Renew the lock. The next poll sees it."""
        self.renewed += 1
        self.wait(watchdog.POLL_INTERVAL)

    def wait(self, seconds: float) -> bool:
        """Let this much time pass without a renewal, and return whether Patroni was killed."""
        ends = self.now + seconds
        while self.now < ends - 1e-9:
            self.now += watchdog.POLL_INTERVAL
            if overdue := self.monitor.overdue(watchdog.POLL_INTERVAL):
                self.killed_after = overdue
                return True
        return False

    def freeze(self, seconds: float) -> bool:
        """Freeze the whole host, and return whether Patroni is killed right afterwards."""
        self.now += seconds
        return bool(self.monitor.overdue(seconds))


def accepted() -> Iterator[tuple[int, int, int]]:
    """Yield timers that the inventory accepts: each preset's, and the shortest `ttl` for many others."""
    for preset in PRESETS.values():
        timers = preset["timers"]
        yield timers["ttl"], timers["loop_wait"], timers["retry_timeout"]
    for loop_wait in (1, 2, 5, 10, 14, 30, 60, 600):
        for retry in (3, 5, 10, 30):
            ttl = max(20, loop_wait + 2 * retry)
            found = Timers(ttl=ttl, loop_wait=loop_wait, retry_timeout=retry)
            assert not list(check_timers(EMPTY.model_copy(update={"timers": found})))
            yield ttl, loop_wait, retry


@pytest.mark.parametrize("timers", sorted(set(accepted())))
def test_a_healthy_primary_is_never_killed_and_a_hung_one_is_before_its_lock_expires(
    timers: tuple[int, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    ttl, loop_wait, retry = timers
    leader = Leader(monkeypatch, ttl, loop_wait, retry)
    for late in (0, retry, 0, min(retry + LATE, ttl - loop_wait - watchdog.EXIT_TIMEOUT) - 0.2):
        assert not leader.wait(loop_wait + late)
        leader.renew()
    assert leader.wait(ttl)
    assert leader.killed_after <= ttl - watchdog.EXIT_TIMEOUT + 2 * watchdog.POLL_INTERVAL


@pytest.mark.parametrize("preset", PRESETS)
def test_the_timeout_allows_for_a_slow_renewal(preset: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock expires `ttl` after the renewal began, and that took up to `retry_timeout`."""
    timers = PRESETS[preset]["timers"]
    leader = Leader(monkeypatch, timers["ttl"], timers["loop_wait"], timers["retry_timeout"])
    assert leader.wait(timers["ttl"])
    assert leader.killed_after + timers["retry_timeout"] <= timers["ttl"] + 2 * watchdog.POLL_INTERVAL


@pytest.mark.parametrize("seconds", [2, 4, 6, 8, 45])
@pytest.mark.parametrize("timers", [(10, 1, 3), (10, 1, 4), (20, 2, 5)])
def test_a_frozen_host_does_not_count_as_a_hung_patroni(
    timers: tuple[int, int, int], seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Patroni gets as long as it needs to step down by itself. If it really hangs, it is then killed."""
    leader = Leader(monkeypatch, *timers)
    assert not leader.wait(timers[1] - 0.2)
    assert not leader.freeze(seconds)
    assert not leader.wait(timers[2] + 1)
    leader.renew()
    assert not leader.wait(timers[1])
    assert not leader.freeze(seconds)
    assert leader.wait(timers[0])


def test_repeated_host_freezes_do_not_keep_a_hung_primary_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader(monkeypatch, 20, 2, 5)
    began = leader.now
    while not (leader.freeze(1.5) or leader.wait(0.5)):
        assert leader.now - began < 20
    assert leader.now - began >= 14


def test_a_patroni_that_released_its_lock_or_is_paused_is_not_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader(monkeypatch, 20, 2, 5)
    assert not leader.wait(13)
    leader.open = False
    assert not leader.wait(100)
    leader.open = True
    assert not leader.wait(13)
    assert leader.wait(2)


def test_changed_timers_apply_from_the_next_renewal(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader(monkeypatch, 20, 2, 5)
    leader.timers_now = watchdog.Timers(60, 10, 20)
    leader.renew()
    assert not leader.wait(38)
    leader.renew()
    leader.timers_now = watchdog.Timers(20, 2, 5)
    leader.renew()
    assert leader.wait(15)


def test_timers_are_read_from_patronis_cached_configuration(tmp_path: Path) -> None:
    cache, file = watchdog.DataDirectory(tmp_path), tmp_path / "patroni.dynamic.json"
    cache.refresh()
    assert cache.timers() == watchdog.Timers(30, 10, 10)
    file.write_text('{"ttl": 20, "retry_timeout": 5, "loop_wait": 2, "postgresql": {}}')
    cache.refresh()
    assert cache.timers() == watchdog.Timers(20, 2, 5)
    for broken in ("", "{", "[]", "null", '{"ttl": [1]}', '{"ttl": "soon"}'):
        file.write_text(broken)
        cache.refresh()
        assert cache.timers() == watchdog.Timers(20, 2, 5)
    file.write_text('{"ttl": 40}')
    cache.refresh()
    assert cache.timers() == watchdog.Timers(40, 10, 10)


@pytest.mark.external
def test_the_process_is_killed(tmp_path: Path, patroni: Writer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the whole loop against a real process that stops renewing the lock, without reading the disk."""
    monkeypatch.setattr(watchdog, "DEVICE", tmp_path / "device")
    monkeypatch.setattr(watchdog, "SEARCH_INTERVAL", 0.0)
    monkeypatch.setattr(watchdog, "POLL_INTERVAL", 0.125)
    monkeypatch.setattr(watchdog.Timers, "limit", 0.5)
    patroni("open", "1")
    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        assert now < 2, "it was not killed"
        if now <= 1:
            patroni("1")

    monkeypatch.setattr(watchdog, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    watchdog.watch(patroni.process.pid, watchdog.DataDirectory(tmp_path))
    assert now == pytest.approx(1.5, abs=watchdog.POLL_INTERVAL)
    assert patroni.process.wait(HANG_TIMEOUT) == -9


def test_a_node_whose_disk_hangs_or_fails_may_be_the_primary(tmp_path, monkeypatch):
    clock, data = SimpleNamespace(monotonic=lambda: 100.0), watchdog.DataDirectory(tmp_path)
    monkeypatch.setattr(watchdog, "time", clock)
    (tmp_path / "standby.signal").touch()
    data.refresh()
    assert not data.may_be_primary
    clock.monotonic = lambda: 102.0
    assert data.may_be_primary
    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", Mock(side_effect=OSError(errno.EIO, "I/O error")))
        data.refresh()
    assert data.may_be_primary


# --- container exit ----------------------------------------------------------------------------------------


@pytest.fixture
def attended(tmp_path: Path) -> Iterator[tuple[subprocess.Popen[bytes], int, subprocess.Popen[bytes]]]:
    """The watchdog's process, the command that it started, and the process named in the socket's lock file."""
    (tmp_path / "postgres").symlink_to(shutil.which("sleep") or "")
    device = str(tmp_path / "device")
    code = (
        f"from kbpg.on_host.node import watchdog as w; w.DEVICE = w.Path({device!r}); w.run(w.sys.argv[1:])"
    )
    starts = [sys.executable, "-Bc", code, "sh", "-c"]
    script = 'trap "exit 5" TERM; echo $$; while :; do sleep 0.05; done'
    environment = {**os.environ, "PGDATA": str(tmp_path)}
    with (
        subprocess.Popen([tmp_path / "postgres", "60"]) as postmaster,
        subprocess.Popen(
            [*starts, script, str(tmp_path)], stdout=subprocess.PIPE, env=environment
        ) as process,
    ):
        assert process.stdout
        patroni = int(process.stdout.readline())
        (tmp_path / ".s.PGSQL.5432.lock").write_text(f"{postmaster.pid}\n/data\n")
        reaping = threading.Thread(target=postmaster.wait, daemon=True)
        reaping.start()
        yield process, patroni, postmaster
        process.terminate()  # it forwards SIGTERM to its children, which would survive a SIGKILL
        postmaster.kill()
        reaping.join()


@pytest.mark.external
def test_postgresql_exits_before_the_container_when_patroni_is_killed(attended: Any) -> None:
    process, patroni, postmaster = attended
    os.kill(patroni, signal.SIGKILL)
    assert process.wait(HANG_TIMEOUT) == 128 + signal.SIGKILL
    assert not Path(f"/proc/{postmaster.pid}").exists()


@pytest.mark.external
def test_sigterm_is_forwarded_to_patroni(attended: Any) -> None:
    process, _, _ = attended
    process.terminate()
    assert process.wait(HANG_TIMEOUT) == 5


@pytest.mark.external
def test_patroni_is_stopped_if_the_watchdog_dies(attended):
    process, patroni, _ = attended
    while not (others := {each.pid for each in psutil.Process(process.pid).children()} - {patroni}):
        time.sleep(0.01)
    os.kill(others.pop(), signal.SIGKILL)
    assert process.wait(HANG_TIMEOUT) == 5


@pytest.mark.external
def test_a_stale_pid_is_not_taken_for_postgresql(tmp_path, attended, monkeypatch):
    monkeypatch.setattr(watchdog, "DEVICE", tmp_path / "device")
    _, patroni, postmaster = attended
    found = watchdog.Postmaster()
    (tmp_path / ".s.PGSQL.5432.lock").write_text(f"{patroni}\n")
    assert not found.has_exited()
    (tmp_path / ".s.PGSQL.5432.lock").write_text(f"{postmaster.pid}\n")
    assert not found.has_exited()
    postmaster.kill()
    while Path(f"/proc/{postmaster.pid}").exists():
        time.sleep(0.01)
    assert found.has_exited()


# --- waking it ---------------------------------------------------------------------------------------------


class Server(http.server.ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, *_: object) -> None:
        """Ignore errors: some tests expect a failed handshake."""


class Node:
    """A fake Patroni REST API that records wake-up requests, and the directory that the watchdog reads."""

    def __init__(self, directory: Path, *, secure: bool) -> None:
        self.directory, self.tls = directory, directory / "tls"
        self.tls.mkdir()
        self.woken: list[tuple[str, bytes]] = []
        issued = datetime.now(UTC) - LEAF_LIFETIME + timedelta(days=30)
        ca_key, key = new_key(), new_key()
        ca = create_ca_certificate(ca_key, "test", issued)
        own = issue_leaf_certificate(
            key,
            "db-1",
            CertificateRequirements(SubjectAltNames.from_strings(["127.0.0.1"]), HOST_USAGES),
            ca,
            ca_key,
            issued,
        )
        (self.tls / "ca.crt").write_bytes(certificate_pem(ca))
        (self.tls / "server.crt").write_bytes(certificate_pem(own))
        (self.tls / "server.key").write_text(key_pem(key).reveal())
        self.server = Server(("127.0.0.1", 0), self.handler())
        if secure:  # like Patroni with `verify_client: optional`, which requires a certificate for changes
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=str(self.tls / "ca.crt"))
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_cert_chain(self.tls / "server.crt", self.tls / "server.key")
            self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def configure(self, *, secure: bool) -> None:
        """Write its configuration files."""
        restapi: dict[str, Any] = {"connect_address": f"127.0.0.1:{self.server.server_port}"}
        if secure:
            restapi["certfile"] = "/etc/patroni/tls/server.crt"
        (self.directory / "patroni.yml").write_text(json.dumps({"restapi": restapi}))
        login = {"restapi": {"authentication": {"username": "kbpg", "password": "secret"}}}
        (self.directory / "secrets.yml").write_text(json.dumps(login))

    def handler(node) -> type[http.server.BaseHTTPRequestHandler]:  # noqa: N805 (its own `self` is another one)
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_PATCH(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                node.woken.append((self.headers["Authorization"], body))
                self.send_response(200)
                self.send_header("Content-Length", "2")
                self.end_headers()
                self.wfile.write(b"{}")

            def log_message(self, *_: object) -> None:
                pass

        return Handler


@pytest.mark.parametrize("speaks", [True, False])
@pytest.mark.parametrize("says", [True, False])
def test_patroni_is_woken_with_or_without_tls(speaks: bool, says: bool, tmp_path: Path) -> None:
    """Its files may specify the other TLS mode, before or after a change."""
    node = Node(tmp_path, secure=speaks)
    node.configure(secure=says)
    watchdog.wake(str(tmp_path))
    node.server.shutdown()
    node.server.server_close()
    assert node.woken == [("Basic a2JwZzpzZWNyZXQ=", b'{"kbpg_wakes_patroni": null}')]


def test_a_failure_to_wake_patroni_is_logged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    watchdog.wake(str(tmp_path))
    assert capsys.readouterr().err == "kbpg watchdog: could not wake Patroni: KeyError\n"


def test_the_disk_is_followed_after_an_error_and_without_pidfd_open(tmp_path, monkeypatch):
    logged = []
    monkeypatch.setattr(watchdog, "log", logged.append)
    monkeypatch.setattr(watchdog, "time", Mock())
    monkeypatch.setattr(watchdog, "DEVICE", tmp_path / "device")
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    data = Mock()
    data.refresh.side_effect = [None, RuntimeError("failed"), RuntimeError("failed"), None, SystemExit]
    with pytest.raises(SystemExit):
        watchdog.follow_disk(data, str(tmp_path))
    assert logged == ["could not check PostgreSQL, retrying: RuntimeError: failed"]
