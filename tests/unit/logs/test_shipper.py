"""The log shipper, with real files and a TLS receiver on loopback."""

import gzip
import json
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import closing, suppress

import pytest
from tests.fakes.syslog_certificates import create_certificates
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.capabilities.log_shipping.shipper import shipper_zip
from kbpg.on_host.log_parsing.lines import EPOCH
from kbpg.on_host.log_shipping import syslog
from kbpg.on_host.log_shipping.follower import Follower
from kbpg.on_host.log_shipping.log_files import HostLogs
from kbpg.on_host.log_shipping.settings import Settings
from kbpg.on_host.log_shipping.shipper import Shipper
from kbpg.services.layout import LOG_SHIPPER

ONE_ROUND = 0.9


def at(second):
    return f"2120-01-01T00:00:{second:02}.500000000Z"


class Container:
    def __init__(self, root, identifier, name="patroni", labels=("kbpg.spec",)):
        self.directory = root / "containers" / identifier
        self.directory.mkdir(parents=True)
        self.log = self.directory / f"{identifier}-json.log"
        config = {"Name": f"/{name}", "LogPath": str(self.log), "Config": {"Labels": dict.fromkeys(labels)}}
        (self.directory / "config.v2.json").write_text(json.dumps(config))

    def write(self, second, text=None):
        record = {"log": text or f"LOG:  {second}\n", "stream": "stderr", "time": f"{at(second)[:21]}Z"}
        with self.log.open("a") as file:
            print(json.dumps(record), file=file)

    def rotate(self):
        for old, new in ((".3", ".4"), (".2", ".3"), (".1", ".2"), ("", ".1")):
            with suppress(FileNotFoundError):
                shutil.move(f"{self.log}{old}", f"{self.log}{new}")


@pytest.fixture
def container(tmp_path):
    return Container(tmp_path, "a")


@pytest.fixture
def logs(tmp_path):
    return HostLogs(tmp_path / "containers", tmp_path)


def follow(logs, position=None):
    return closing(Follower(logs, "patroni", position, EPOCH))


def texts(follower):
    return [entry.text.removeprefix("LOG:  ") for _ in range(4) for entry in follower.read()]


def test_rotations_lose_and_repeat_nothing(container, logs):
    container.write(1)
    with follow(logs) as follower:
        assert texts(follower) == ["1"]
        container.write(2, "a long ")
        container.rotate()
        container.write(2, "line\n")
        container.rotate()
        container.write(3)
        assert texts(follower) == ["a long line", "3"]


def test_it_resumes_in_the_log_of_a_replaced_container(container, logs, tmp_path):
    saved = "".join(f"{at(second)} LOG:  {second}\n" for second in (1, 2, 3))
    (tmp_path / "patroni-21200101T000004.000Z.gz").write_bytes(gzip.compress(saved.encode()))
    Container(tmp_path, "b", "kbpg-former-patroni-21200101T000006.000Z").write(5)
    container.write(7)
    with follow(logs, at(2)) as follower:
        assert texts(follower) == ["3", "5", "7"]


def test_a_gap_is_reported(container, logs):
    container.write(9)
    with follow(logs, at(2)) as follower:
        notice, entry = texts(follower)
    assert f"from {at(2)} to {at(9)}" in notice
    assert entry == "9"


@pytest.mark.parametrize("damage", ['{"log":"cut\n\0\0', '{"log":"cut\0\0'])
def test_damage_and_a_clock_set_back_do_not_stop_it(container, logs, damage):
    container.write(8)
    with container.log.open("a") as file:
        file.write(damage)
    container.write(3)
    with follow(logs, at(8)) as follower:
        assert texts(follower) == ["3"]


def test_other_containers_are_ignored(container, logs, tmp_path):
    Container(tmp_path, "b", "shop", labels=()).write(1)
    logs.refresh()
    assert logs.services == {"patroni"}


class Receiver:
    def __init__(self, directory, listener):
        self._listener = listener
        self.port = listener.getsockname()[1]
        self._tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=directory / "ca.crt")
        self._tls.verify_mode = ssl.CERT_REQUIRED
        self._tls.load_cert_chain(directory / "server.crt", directory / "server.key")
        self.messages = []

    def serve(self, shipper, *, crashes=False):
        """Take one connection, and return the shipper's error."""
        thread = threading.Thread(target=self._accept, args=(crashes,), daemon=True)
        thread.start()
        status = shipper.ship(ONE_ROUND)
        thread.join(HANG_TIMEOUT)
        shipper.close_logs()
        self.status = status
        return status.error

    def _accept(self, crashes):
        data = b""
        with suppress(OSError), self._tls.wrap_socket(self._listener.accept()[0], server_side=True) as client:
            while (chunk := client.recv(1 << 16)) and not crashes:
                data += chunk
        while data:
            length, _, rest = data.partition(b" ")
            self.messages.append(rest[: int(length)].decode())
            data = rest[int(length) :]


@pytest.fixture
def receiver(tmp_path):
    create_certificates(tmp_path, "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Receiver(tmp_path, listener)


@pytest.fixture
def new_shipper(receiver, container, logs, tmp_path):
    container.write(1)
    container.write(2, "ERROR:  alter role a password\n")
    container.write(3, "\t'hunter2'\n")
    container.write(4, f"WARNING:  {'€' * 3000}\n")
    container.write(5)

    def create(progress="progress.json"):
        settings = Settings("db-1", "127.0.0.1", receiver.port, "warning")
        return Shipper(settings, syslog.tls_context(tmp_path), logs, tmp_path / progress)

    return create


@pytest.mark.external
def test_only_unconfirmed_entries_are_sent_again(receiver, new_shipper):
    shipper = new_shipper()
    assert receiver.serve(shipper, crashes=True)
    assert receiver.serve(shipper) is None
    assert receiver.serve(new_shipper()) is None
    error, *parts = receiver.messages
    header = "<131>1 2120-01-01T00:00:02.500000Z db-1 postgresql - - -"
    assert error == f"{header} ERROR:  alter role a password\n\t'***'"
    assert [part.count("€") for part in parts] == [2530, 470]


@pytest.mark.external
def test_it_works_without_saving_its_progress(receiver, new_shipper):
    assert receiver.serve(new_shipper("unwritable/progress.json")) is None
    assert receiver.messages


@pytest.mark.external
def test_a_receiver_of_another_ca_gets_nothing(receiver, new_shipper, tmp_path):
    create_certificates(tmp_path, "127.0.0.1")
    assert "certificate verify failed" in receiver.serve(new_shipper())


@pytest.mark.external
def test_a_receiver_with_another_name_gets_nothing(logs, tmp_path):
    create_certificates(tmp_path, "192.0.2.1")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        receiver = Receiver(tmp_path, listener)
        settings = Settings("db-1", "127.0.0.1", receiver.port, "info")
        assert "mismatch" in receiver.serve(
            Shipper(settings, syslog.tls_context(tmp_path), logs, tmp_path / "p")
        )


@pytest.mark.external
def test_a_rejected_client_is_an_error(receiver, new_shipper, tmp_path):
    (tmp_path / "client.pem").write_text("")
    assert receiver.serve(new_shipper())


@pytest.mark.external
def test_the_zip_has_all_that_it_imports(tmp_path):
    (tmp_path / "s.zip").write_bytes(shipper_zip())
    code = "import sys; sys.path.insert(0, 's.zip'); import kbpg.on_host.log_shipping.shipper"
    subprocess.run([sys.executable, "-IS", "-c", code], cwd=tmp_path, check=True)


@pytest.mark.external
def test_the_marker_counts_only_once_it_was_read_and_confirmed(receiver, new_shipper, tmp_path, capsys):
    shipper = new_shipper()
    assert receiver.serve(shipper) is None
    assert receiver.status.marker_pending_since

    own = Container(tmp_path, "b", LOG_SHIPPER)
    own.write(6, capsys.readouterr().err)
    own.write(7, "ERROR:  sent\n")
    own.write(8)
    assert receiver.serve(shipper, crashes=True)
    assert receiver.status.marker_delivered_at is None

    assert receiver.serve(shipper) is None
    assert receiver.status.marker_delivered_at
    assert receiver.status.marker_pending_since is None
