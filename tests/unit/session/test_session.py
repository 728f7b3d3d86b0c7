"""Opening a session: the local checks that run first, and how unreachable hosts are reported."""

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from tests.fakes.fake_host import FakeHost
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.plan import PLAN_NEEDS
from kbpg.cli.session import UserInteraction, open_session, read_context
from kbpg.cli.session.threads import close_on_interrupt
from kbpg.common.errors import (
    AccessDenied,
    ConnectionLost,
    CredentialsError,
    HostError,
    HostKeyError,
    InventoryError,
    KbpgError,
    Unreachable,
    UsageError,
)
from kbpg.credentials import certificate_store
from kbpg.credentials.certificate_store import StoredCertificates, write
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.context import Context
from kbpg.engine.needs import READ_ALL_HOSTS, READ_FOR_DIAGNOSIS, READ_LOST_FILES, Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.preparation import Preparation
from kbpg.engine.transport.host import Output, Writer
from kbpg.inventory.load import load
from kbpg.services.files import NOT_FOUND_STATUS, FileFact
from kbpg.steps.s00_credentials import StoredFact

NAMES = ("db-1", "db-2", "db-3", "proxy-1")
CHANGES = Needs(Access.CONFIGURE, runs_despite={Situation.MISSING_CREDENTIALS})
UNUSED = {name: 1024 + index for index, name in enumerate(NAMES)}
"""Ports for tests that never dial."""


def write_inventory(directory: Path, ports: dict[str, int]) -> Options:
    """Write an inventory whose hosts are reached at ports of 127.0.0.1."""
    lines = ["cluster: {name: test}", "ssh: {user: root, known_hosts: known_hosts, connect_timeout: 2}"]
    for index, name in enumerate(NAMES):
        if name in ("db-1", "proxy-1"):
            lines.append("db:" if name == "db-1" else "proxies:")
        ssh = f"{{host: 127.0.0.1, port: {ports[name]}}}"
        lines.append(f"  - {{name: {name}, address: 192.0.2.{index + 1}, ssh: {ssh}}}")
    path = directory / "inventory.yaml"
    path.write_text("\n".join(lines) + "\n")
    return Options(chosen=path, capabilities=CAPABILITIES)


@contextmanager
def closed_ports() -> Iterator[dict[str, int]]:
    """Yield ports of 127.0.0.1 that refuse connections: bound, but not listening."""
    with ExitStack() as stack:
        ports = {}
        for name in NAMES:
            held = stack.enter_context(socket.socket())
            held.bind(("127.0.0.1", 0))
            ports[name] = held.getsockname()[1]
        yield ports


def test_every_unreachable_host_is_listed(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        with (
            pytest.raises(KbpgError, match="could not connect to 4 hosts") as caught,
            open_session(options, "plan", READ_ALL_HOSTS),
        ):
            pytest.fail("it opened")
    lines = caught.value.lines()
    for name in NAMES:
        assert f"  {name}: 127.0.0.1:{ports[name]} refused the connection" in lines
    assert lines[-1] == "hint: check that sshd is running on that port"


def test_single_unreachable_host_raises_its_own_error(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        options = replace(options, limit=frozenset({"db-2"}))
        with (
            pytest.raises(Unreachable, match=r"db-2: .* refused the connection"),
            open_session(options, "plan", READ_ALL_HOSTS),
        ):
            pytest.fail("it opened")


def test_partial_session_opens_without_unreachable_hosts(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        with open_session(options, "status", READ_LOST_FILES) as session:
            assert dict(session.hosts) == {}
            assert sorted(session.unreachable) == sorted(NAMES)


def test_background_preparation_finishes_before_the_session_opens(tmp_path: Path) -> None:
    done: list[Context] = []

    class Slow(Preparation):
        def preload(self, context: Context) -> None:
            time.sleep(0.2)  # longer than the hosts take to refuse a connection
            done.append(context)
            raise RuntimeError("it comes again where it is needed")

    with (
        closed_ports() as ports,
        open_session(
            write_inventory(tmp_path, ports), "status", READ_LOST_FILES, preparation=Slow()
        ) as session,
    ):
        assert done == [session.context]


def test_hosts_are_connected_in_parallel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No connection attempt finishes until all four have started."""
    together = threading.Barrier(len(NAMES), timeout=HANG_TIMEOUT)

    def time_out(*_: object, **__: object) -> socket.socket:
        together.wait()
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", time_out)
    with open_session(write_inventory(tmp_path, UNUSED), "status", READ_LOST_FILES) as session:
        assert len(session.unreachable) == 4
    assert not together.broken


def test_unreadable_known_hosts_file_is_detected_before_connecting(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        options = replace(options, limit=frozenset({"db-1"}))
        (tmp_path / "known_hosts").mkdir()
        with (
            pytest.raises(
                HostKeyError, match=r"db-1: could not look up the host key in .*/known_hosts: is a directory"
            ),
            open_session(options, "plan", READ_ALL_HOSTS),
        ):
            pytest.fail("it opened")


def test_invalid_local_files_fail_before_any_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(*args: object, **more: object) -> None:
        raise AssertionError("a connection was opened")

    monkeypatch.setattr("kbpg.engine.transport.connect.connect", connect)
    options = write_inventory(tmp_path, UNUSED)
    (tmp_path / "credentials").mkdir()
    (tmp_path / "credentials/postgres.env").write_text("POSTGRES_SUPERUSER=kb_admin\n")
    with pytest.raises(CredentialsError), open_session(options, "x", CHANGES):
        pytest.fail("it opened")
    (tmp_path / "credentials/postgres.env").unlink()
    options = replace(options, limit=frozenset({"db-9"}))
    with pytest.raises(UsageError, match="no host db-9"), open_session(options, "x", CHANGES):
        pytest.fail("it opened")
    (tmp_path / "inventory.yaml").write_text("cluster: {}\n")
    with pytest.raises(InventoryError), open_session(options, "x", CHANGES):
        pytest.fail("it opened")


def test_new_credentials_stay_in_memory(tmp_path: Path) -> None:
    options = write_inventory(tmp_path, UNUSED)
    context, found = read_context(options)
    assert found is None
    assert context.credentials.app_user == "kb_app"
    assert [entry.name for entry in tmp_path.iterdir()] == ["inventory.yaml"]
    with pytest.raises(CredentialsError, match="no such file"):
        read_context(options, credentials_exist=True)


def test_secrets_are_masked_before_the_first_connection(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        with open_session(options, "plan", READ_LOST_FILES) as session:
            secret = session.context.credentials.raft_password.reveal()
            assert options.mask_secrets(f"a {secret} b") == session.journal.mask(f"a {secret} b") == "a *** b"


def test_error_caused_by_a_lost_connection_is_reported_as_connection_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = FakeHost("db-1", answers={FileFact: lambda host, fact: Output(NOT_FOUND_STATUS, "")})
    monkeypatch.setattr("kbpg.cli.session.opening.connect_all", lambda *args: ({"db-1": host}, {}))
    for host.ended in (None, ConnectionLost("db-1", "the SSH connection was lost")):
        error = HostError("db-1", "could not pause PgBouncer")
        with (
            pytest.raises(HostError) as told,
            open_session(write_inventory(tmp_path, UNUSED), "switchover", READ_LOST_FILES),
        ):
            raise error
        assert told.value is (host.ended or error)


def test_ctrl_c_does_not_wait_for_a_host() -> None:
    """A thread waits for a host's command. Ctrl-C closes the connection, which interrupts the wait."""

    class Slow:
        closed = threading.Event()

        def close(self) -> None:
            self.closed.set()

    host = Slow()
    before = signal.getsignal(signal.SIGINT)
    woken: list[bool] = []

    def work() -> None:
        with close_on_interrupt([host]), ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(lambda: woken.append(host.closed.wait(HANG_TIMEOUT)))
            os.kill(os.getpid(), signal.SIGINT)
            waiting.result()

    with pytest.raises(KeyboardInterrupt):
        work()
    assert host.closed.is_set()
    assert woken == [True]
    assert signal.getsignal(signal.SIGINT) is before


class Connected:
    """A connected host, with just enough behaviour to open and close a session."""

    trust: object = None

    def __init__(self) -> None:
        self.closed = threading.Event()

    def close(self) -> None:
        self.closed.set()


def test_reachable_hosts_are_still_checked_when_another_host_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are connected but not locked; `Connected` does not support locking."""
    hosts = {name: Connected() for name in NAMES}

    def connect(name: str, *args: object, **more: object) -> Connected:
        if name == "db-2":
            raise AccessDenied(name, "sudo wants a password", detail=["sudo: no"], hint="NOPASSWD")
        return hosts[name]

    asked: list[list[str]] = []

    class FindsProblem(Preparation):
        def unreachable_details(
            self, context: Context, there: Mapping[str, Writer], controller: Writer
        ) -> list[str]:
            asked.append(sorted(there))
            assert not any(host.closed.is_set() for host in hosts.values())
            return ["db-1: too little memory"]

    monkeypatch.setattr("kbpg.engine.transport.connect.connect", connect)
    options = write_inventory(tmp_path, UNUSED)
    with (
        pytest.raises(AccessDenied) as caught,
        open_session(options, "apply-all", CHANGES, preparation=FindsProblem()),
    ):
        pytest.fail("it opened")
    assert caught.value.lines() == [
        "db-2: sudo wants a password",
        "  sudo: no",
        "  db-1: too little memory",
        "hint: NOPASSWD",
    ]
    assert asked == [["db-1", "db-3", "proxy-1"]]
    assert all(hosts[name].closed.wait(HANG_TIMEOUT) for name in asked[0])


# --- certificates --------------------------------------------------------------------------------------


def with_certificates(directory: Path, *, days_ago: int = 0) -> Options:
    """Return the options for an inventory whose certificates were issued some days ago."""
    options = write_inventory(directory, UNUSED)
    read = load(options.inventory_path)
    made = datetime.now(UTC) - timedelta(days=days_ago)
    write(pki_for_inventory(read, now=made), StoredCertificates(read.pki_path))
    return options


def test_new_certificates_stay_in_memory(tmp_path: Path) -> None:
    context, _ = read_context(write_inventory(tmp_path, UNUSED))
    assert set(context.pki.hosts) == set(NAMES)
    assert context.pki.fresh
    assert not (tmp_path / "credentials").exists()


def test_stored_certificates_are_used_even_if_expired(tmp_path: Path) -> None:
    context, _ = read_context(with_certificates(tmp_path, days_ago=900))
    assert context.pki.fresh == frozenset()
    stored = certificate_store.load(context.inventory.pki_path)
    assert stored.missing_or_outdated_files(context.pki) == {}


def test_invalid_private_key_is_reported_before_connecting(tmp_path: Path) -> None:
    options = with_certificates(tmp_path)
    (tmp_path / "credentials" / "pki" / "db-1.key").write_text("nonsense\n")
    with (
        pytest.raises(CredentialsError, match=r"pki/db-1\.key: could not read a private key"),
        open_session(options, "plan", READ_ALL_HOSTS),
    ):
        pytest.fail("it opened")
    assert not (tmp_path / ".kbpg").exists()


@pytest.mark.parametrize("own", [False, True])
def test_exposed_private_key_blocks_all_but_lenient_sessions(tmp_path: Path, own: bool) -> None:
    options = with_certificates(tmp_path)
    if own:
        options.inventory_path.write_text(
            f"{options.inventory_path.read_text()}tls: {{certificates: credentials/pki}}\n"
        )
    key = tmp_path / "credentials" / "pki" / "db-1.key"
    key.chmod(0o644)
    for access in (Access.CONFIGURE, Access.READ):
        with (
            pytest.raises(CredentialsError, match=r"pki/db-1\.key: has mode 0644, expected 0600"),
            open_session(options, "x", Needs(access)),
        ):
            pytest.fail("it opened")
    with pytest.raises(CredentialsError, match="0644"):
        read_context(options)
    with open_session(
        options, "status", READ_FOR_DIAGNOSIS.also_despite(Situation.MISSING_CREDENTIALS)
    ) as session:
        assert session.context.pki.exposed == {key: 0o644}
        if not own:
            assert StoredFact(session.context.inventory.pki_path).read().exposed == {key: 0o644}


@pytest.mark.parametrize("renewing", [False, True])
def test_expired_user_certificates_block_only_renewing_commands(tmp_path: Path, renewing: bool) -> None:
    options = with_certificates(tmp_path, days_ago=900)
    path = options.inventory_path
    path.write_text(f"{path.read_text()}tls: {{certificates: credentials/pki}}\n")
    with (
        pytest.raises(CredentialsError if renewing else KbpgError) as caught,
        open_session(options, "logs", PLAN_NEEDS if renewing else READ_ALL_HOSTS, only=()),
    ):
        pytest.fail("it opened")
    assert ("expired on" in str(caught.value)) is renewing


def test_private_keys_are_masked(tmp_path: Path) -> None:
    options = with_certificates(tmp_path)
    line = (tmp_path / "credentials" / "pki" / "db-1.key").read_text().splitlines()[1]
    with pytest.raises(KbpgError), open_session(options, "plan", READ_ALL_HOSTS):
        pytest.fail("it opened")
    assert options.mask_secrets(f"a {line} b") == "a *** b"


def without_key_usage(certificate: bytes, key: bytes) -> bytes:
    """Return a CA certificate as `openssl req -x509` would create it."""
    found, private = x509.load_pem_x509_certificate(certificate), load_pem_private_key(key, None)
    assert isinstance(private, EllipticCurvePrivateKey)
    extensions = [each for each in found.extensions if not isinstance(each.value, x509.KeyUsage)]
    return (
        x509.CertificateBuilder(
            found.issuer,
            found.subject,
            found.public_key(),
            found.serial_number,
            found.not_valid_before_utc,
            found.not_valid_after_utc,
            extensions,
        )
        .sign(private, SHA256())
        .public_bytes(Encoding.PEM)
    )


def test_missing_key_usage_is_reported_only_by_renewing_commands(tmp_path: Path) -> None:
    with closed_ports() as ports:
        options = write_inventory(tmp_path, ports)
        files = pki_for_inventory(load(options.inventory_path)).file_contents()
        own = tmp_path / "own"
        own.mkdir()
        for name, content in files.items():
            (own / name).write_text(content.reveal())
            (own / name).chmod(0o600)
        ca, key = (files[name].reveal().encode() for name in ("ca.crt", "ca.key"))
        (own / "ca.crt").write_bytes(without_key_usage(ca, key))
        with options.inventory_path.open("a") as file:
            file.write("tls: {certificates: own}\n")
        told: dict[bool, list[str]] = {True: [], False: []}
        for renewing, texts in told.items():
            needs = (PLAN_NEEDS if renewing else READ_ALL_HOSTS).also_despite(Situation.UNREACHABLE_HOST)
            with open_session(options, "plan", needs, UserInteraction(warn=texts.append)):
                pass
    assert [text.partition(": ")[0] for text in told[True]] == [str(own / "ca.crt")]
    assert "it has no key usage" in told[True][0]
    assert told[False] == []
