"""A minimal Patroni REST API: it serves its status, and accepts and records authenticated changes."""

import base64
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, DATABASES
from tests.fakes.waiting import HANG_TIMEOUT

LOGIN = "Basic " + base64.b64encode(f"kbpg:{CREDENTIALS.rest_password.reveal()}".encode()).decode()


@dataclass
class Served:
    """The nodes' statuses as JSON, by host. `asked` are the requested changes, and `act` applies them."""

    nodes: dict[str, dict[str, Any]]
    act: Callable[[str, str, str, Any], int] = lambda host, method, path, body: 200
    asked: list[tuple[str, str, str, Any]] = field(default_factory=list)


def replica(**more: Any) -> dict[str, Any]:
    return {"state": "running", "role": "replica", "timeline": 4, "patroni": {"version": "4.1.5"}, **more}


@contextmanager
def served(scenario: Served) -> Iterator[dict[str, FakeHost]]:
    """Serve a REST API for each db host on a local port, and yield hosts that connect to them."""
    servers = {name: ThreadingHTTPServer(("127.0.0.1", 0), _responder(scenario, name)) for name in DATABASES}
    threads = [threading.Thread(target=server.serve_forever, args=(0.01,)) for server in servers.values()]
    for thread in threads:
        thread.start()
    hosts = {
        name: FakeHost(
            name, f"192.0.2.{number}", services={(f"192.0.2.{number}", 8008): server.server_address[:2]}
        )
        for number, (name, server) in enumerate(servers.items(), 1)
    }
    try:
        yield hosts
    finally:
        for server in servers.values():
            server.shutdown()
            server.server_close()
        for thread in threads:
            thread.join(HANG_TIMEOUT)


def _responder(scenario: Served, host: str) -> type[BaseHTTPRequestHandler]:
    class Responder(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            node = scenario.nodes.get(host)
            self._report(503 if node is None else 200, node or "no status")

        def do_PATCH(self) -> None:
            self._change()

        def do_POST(self) -> None:
            self._change()

        def _change(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.headers["Authorization"] != LOGIN:
                self._report(401, "no")
                return
            scenario.asked.append((host, self.command, self.path, body))
            self._report(scenario.act(host, self.command, self.path, body), "done")

        def _report(self, status: int, body: Any) -> None:
            text = json.dumps(body).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        def log_message(self, format: str, *args: Any) -> None:
            pass

    return Responder
