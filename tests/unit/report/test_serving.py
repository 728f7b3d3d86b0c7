"""`kbpg status --serve`: which requests get the page."""

import http.client
import queue
import signal
import threading
from collections.abc import Callable
from urllib.parse import urlsplit

import pytest
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.cli.report.http_server import serve_page
from kbpg.common.errors import KbpgError, UsageError

Ask = Callable[..., tuple[int, str]]


@pytest.fixture
def ask() -> Ask:
    """Serve numbered pages, of which the third fails to render. Return a function that requests one."""
    ready, ports, made = threading.Event(), list[int](), list[int]()

    def page(has_token: bool) -> str:
        made.append(len(made))
        if len(made) == 3:
            raise KbpgError("db-1: no answer", hint="is it up?")
        return f"<p>{len(made)}"

    def began(address: str) -> None:
        ports.append(int(address.removesuffix("/").rpartition(":")[2]))
        ready.set()

    threading.Thread(target=serve_page, args=(page, 0, began), daemon=True).start()
    assert ready.wait(HANG_TIMEOUT)

    def asked(path: str = "/", method: str = "GET", **headers: str) -> tuple[int, str]:
        connection = http.client.HTTPConnection("127.0.0.1", ports[0], timeout=HANG_TIMEOUT)
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()

    return asked


def test_each_request_renders_a_new_page(ask: Ask) -> None:
    assert [ask(), ask()] == [(200, "<p>1"), (200, "<p>2")]
    assert ask() == (503, "db-1: no answer\nhint: is it up?\n")
    assert ask()[0] == 200


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost", "LOCALHOST:9000", "localhost:1"])
def test_localhost_is_accepted_on_any_port(ask: Ask, name: str) -> None:
    assert ask(Host=name)[0] == 200


@pytest.mark.parametrize(
    "name", ["evil.example", "evil.example:8480", "localhost.evil.example", "", "[::1]:80"]
)
def test_foreign_host_header_is_rejected(ask: Ask, name: str) -> None:
    assert ask(Host=name)[0] == 421


def test_other_paths_and_methods_are_rejected(ask: Ask) -> None:
    assert ask("/status")[0] == ask("/?x")[0] == 404
    assert ask(method="POST")[0] == ask(method="HEAD")[0] == 501


def test_only_the_printed_url_has_the_token():
    printed = queue.Queue()
    for _ in range(2):
        threading.Thread(target=serve_page, args=(str, 0, printed.put, ["load"]), daemon=True).start()
    url, other = (urlsplit(printed.get(timeout=HANG_TIMEOUT)) for _ in range(2))

    def get(path):
        connection = http.client.HTTPConnection(url.netloc, timeout=HANG_TIMEOUT)
        connection.request("GET", path)
        return connection.getresponse().read()

    assert get(f"/?{url.query}") == b"True"
    assert {get(path) for path in ("/", "/?token=", f"/?{url.query[:-1]}", f"/?{other.query}")} == {b"False"}


def test_port_in_use_is_reported() -> None:
    def again(address: str) -> None:
        port = int(address.removesuffix("/").rpartition(":")[2])
        with pytest.raises(UsageError, match=f"could not listen on port {port}: address already in use"):
            serve_page(str, port, lambda _: None)
        signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        serve_page(str, 0, again)
