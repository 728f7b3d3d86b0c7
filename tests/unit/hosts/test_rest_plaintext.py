"""The REST API password is sent only to a verified Patroni, except while `tls` is being changed."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from tests.fakes.certificates import placeholders
from tests.fakes.fake_host import FakeHost
from tests.fakes.pki_scenario import Store
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, HOSTS
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.patroni_change import NO_TLS_HINT, request_patroni_change
from kbpg.common.errors import HostError
from kbpg.credentials.certificate_store import certificate_file_name, key_file_name
from kbpg.engine.context import Context
from kbpg.engine.facts import FactStore, NotKnown
from kbpg.engine.transport import rest
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import Mode, Trust
from kbpg.inventory.load import parse
from kbpg.operations import password_verification
from kbpg.services.tls_change import TlsFact, is_tls_mode_changing


class Listener:
    """A server on the port. It records each request's credentials, or None if there were none."""

    def __init__(self) -> None:
        self.logins: list[str | None] = []
        self.port = 0

    @contextmanager
    def listening(self, tls: ssl.SSLContext | None = None) -> Iterator[Listener]:
        heard = self.logins

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                heard.append(self.headers["Authorization"])
                self.send_response(200)
                self.end_headers()

            do_PATCH = do_POST = do_GET  # noqa: N815

            def log_message(self, *args: object) -> None:
                """Suppress request logging."""

        class Server(HTTPServer):
            def handle_error(self, *args: object) -> None:
                """Ignore clients that disconnect."""

        server = Server(("127.0.0.1", 0), Handler)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        self.port = server.server_address[1]
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield self
        finally:
            server.shutdown()
            thread.join(HANG_TIMEOUT)
            server.server_close()


@pytest.fixture
def somebody() -> Iterator[Listener]:
    """A server without TLS on Patroni's port."""
    with Listener().listening() as listener:
        yield listener


@pytest.fixture
def store(tmp_path: Path) -> Store:
    made = Store(tmp_path / "pki")
    made.run()
    return made


class Scenario:
    """One db host: this machine, with a directory for its files."""

    def __init__(self, directory: Path, store: Store, port: int, mode: Mode = "require") -> None:
        self.base = directory / "base"
        inventory = parse(
            f"cluster: {{name: kb}}\ntls: {mode}\nports: {{patroni: {port}}}\n{HOSTS}", "i.yaml"
        )
        # An inventory may not set this, because the test's directory is below /tmp
        cluster = inventory.cluster.model_copy(update={"base_dir": str(self.base)})
        inventory = inventory.model_copy(update={"cluster": cluster})
        self.context = Context(inventory, CREDENTIALS, pki=placeholders(inventory), capabilities=CAPABILITIES)
        self.host = LocalHost(name="db-1")
        self.host.trust = self.trust = Trust(store.directory, mode)

    def written_for(self, tag: str | None) -> None:
        """Write Patroni's configuration as kbpg does for this TLS mode. None is a version of kbpg without TLS."""
        file = self.base / "patroni" / "patroni.yml"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("# Written by kbpg\n#\n" + (f"# tls: {tag}\n" if tag else "") + "scope: kb\n")

    def change(self) -> None:
        request_patroni_change(self.context, self.host, "PATCH", "/config", {"ttl": 30})


@pytest.fixture
def scenario(tmp_path: Path, store: Store, somebody: Listener) -> Scenario:
    return Scenario(tmp_path, store, somebody.port)


REFUSED = (
    r"could not send PATCH /config to Patroni: the server does not use TLS although TLS is required, "
    r"so the password was not sent"
)


@pytest.mark.external
@pytest.mark.parametrize("heard_before", [False, True])
def test_password_is_not_sent_to_a_plaintext_server(
    heard_before: bool, scenario: Scenario, somebody: Listener
) -> None:
    scenario.written_for("require")
    if heard_before:  # a request without credentials goes to any server, and its protocol is remembered
        assert rest.request(scenario.host, "GET", somebody.port, "/patroni").status == 200
        assert not scenario.trust.expects_tls("db-1", somebody.port)
    with pytest.raises(HostError, match=REFUSED) as caught:
        scenario.change()
    assert caught.value.hint == NO_TLS_HINT
    assert [login for login in somebody.logins if login] == []


@pytest.mark.external
def test_rotation_check_sends_no_password_in_plaintext(scenario: Scenario, somebody: Listener) -> None:
    scenario.written_for("require")
    with pytest.raises(NotKnown, match="TLS is required, so the password was not sent"):
        password_verification._rest_api_accepts_password(
            scenario.context, scenario.host, CREDENTIALS.rest_password
        )
    assert somebody.logins == []


@pytest.mark.external
def test_password_is_not_sent_without_a_patroni_config(scenario: Scenario, somebody: Listener) -> None:
    with pytest.raises(HostError, match=REFUSED):
        scenario.change()
    assert somebody.logins == []


@pytest.mark.external
def test_password_is_not_sent_without_the_ca_certificate(
    scenario: Scenario, store: Store, somebody: Listener
) -> None:
    scenario.written_for("require")
    (store.directory / certificate_file_name("ca")).unlink()
    with pytest.raises(HostError, match=r"the password was not sent \(.*ca\.crt is missing"):
        scenario.change()
    assert somebody.logins == []


@pytest.mark.external
@pytest.mark.parametrize("tag", [None, "off", "from off to require"])
def test_plaintext_is_used_until_patroni_is_configured_for_tls(
    tag: str | None, scenario: Scenario, somebody: Listener
) -> None:
    """This is the state before `apply-all` changes `tls`, and after a run that was killed."""
    scenario.written_for(tag)
    scenario.change()
    assert len(somebody.logins) == 1
    assert str(somebody.logins[0]).startswith("Basic ")


def test_plaintext_is_allowed_during_a_tls_change(scenario: Scenario, somebody: Listener) -> None:
    scenario.written_for("require")
    scenario.trust.changing = True
    scenario.change()
    assert len(somebody.logins) == 1


def test_plaintext_is_used_with_tls_off(tmp_path: Path, store: Store, somebody: Listener) -> None:
    scenario = Scenario(tmp_path, store, somebody.port, "off")
    scenario.change()
    assert len(somebody.logins) == 1


@pytest.mark.external
def test_tls_is_tried_despite_an_earlier_plaintext_response(tmp_path: Path, store: Store) -> None:
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(
        store.directory / certificate_file_name("db-1"), store.directory / key_file_name("db-1")
    )
    with Listener().listening(serving) as patroni:
        scenario = Scenario(tmp_path, store, patroni.port)
        scenario.written_for("require")
        scenario.trust.remember_tls_support("db-1", patroni.port, False)
        scenario.change()
        assert len(patroni.logins) == 1


@pytest.mark.parametrize(
    ("says", "first_pass", "changing"),
    [
        (["is require"] * 3, False, False),
        (["is off", "is require", "is require"], True, True),
        (["is", "is", "is"], True, True),
        (["is from off to require", "is require", "is require"], False, True),
        (["is from off to require"] * 3, True, True),
        (["", "", ""], False, False),
    ],
)
def test_tls_change_is_detected_from_host_files(
    says: list[str], first_pass: bool, changing: bool, scenario: Scenario
) -> None:
    hosts = {name: FakeHost(name) for name in DATABASES}
    for host, said in zip(hosts.values(), says, strict=True):
        host.trust = scenario.trust
        host.answers[TlsFact] = lambda _host, _question, said=said: Output(0, said)
    assert is_tls_mode_changing(scenario.context, hosts, FactStore()) is first_pass
    assert scenario.trust.changing is changing


def test_plaintext_error_from_an_https_server_is_retried_with_tls(tmp_path: Path, store: Store) -> None:
    """An exporter that was still starting reset the first connection, as a server without TLS would."""
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(
        store.directory / certificate_file_name("db-1"), store.directory / key_file_name("db-1")
    )
    asked = []

    def serve(listener: socket.socket) -> None:
        for _ in range(2):
            stream, _ = listener.accept()
            encrypted = stream.recv(1, socket.MSG_PEEK) == b"\x16"  # a handshake
            asked.append(encrypted)
            with serving.wrap_socket(stream, server_side=True) if encrypted else stream as client:
                client.recv(4096)
                said = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
                client.sendall(b"HTTP/1.0 200 OK\r\n\r\nup 1\n" if encrypted else said)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        server = threading.Thread(target=serve, args=(listener,), daemon=True)
        server.start()
        scenario = Scenario(tmp_path, store, port)
        scenario.trust.remember_tls_support("db-1", port, False)
        assert rest.request(scenario.host, "GET", port, "/metrics").body == "up 1\n"
        server.join(HANG_TIMEOUT)
    assert asked == [False, True]
    assert scenario.trust.expects_tls("db-1", port)
