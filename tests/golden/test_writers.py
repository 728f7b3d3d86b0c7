"""Which node receives writes: real HAProxy, with fake Patroni endpoints."""

from contextlib import ExitStack

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker, log

from kbpg.common.wait import Poll
from kbpg.engine.transport.trust import TlsState
from kbpg.services.templates import render
from kbpg.steps.images import HAPROXY_IMAGE
from kbpg.steps.s03_haproxy import SCRIPTS

pytestmark = pytest.mark.docker

HAPROXY = ("haproxy", "-db", "-f", "/etc/haproxy/haproxy.cfg")
SAYS = {"db-1": (200, "replica"), "db-2": (200, "primary"), "db-3": (503, "primary")}
"""Patroni's responses to /primary. The first node holds the lock, but its PostgreSQL is still a standby."""
PATRONIS = f"""
import http.server, json, threading
class Patroni(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status, role = {list(SAYS.values())}[int(self.server.server_address[0][-1]) - 1]
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps({{"state": "running", "role": role}}).encode())
    do_OPTIONS = do_GET
for node in (1, 2, 3):
    server = http.server.ThreadingHTTPServer((f"127.0.2.{{node}}", 8008), Patroni)
    threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
"""


def test_writes_are_routed_only_to_a_promoted_lock_holder() -> None:
    inventory = context("tls: off\n").inventory
    text = render(
        "haproxy/haproxy.cfg.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
    )
    files = {
        "/etc/haproxy/haproxy.cfg": text.replace("192.0.2.", "127.0.2."),
    } | {f"/etc/haproxy/{name}": render(f"haproxy/{name}") for name in SCRIPTS}
    with ExitStack() as stack:
        nodes = stack.enter_context(container(PATRONI_IMAGE, ("python", "-c", PATRONIS)))
        assert docker("start", nodes).returncode == 0
        proxy = stack.enter_context(container(HAPROXY_IMAGE, HAPROXY, files, network=f"container:{nodes}"))
        assert docker("start", proxy).returncode == 0
        up = set[str]()
        for _ in Poll(15, 0.1):
            up = _serving(proxy)
            if up == {"db-2"}:
                break
        assert up == {"db-2"}, log(proxy)


def _serving(proxy: str) -> set[str]:
    """Return the nodes that HAProxy sends writes to."""
    ask = "echo 'show stat' | socat -t 5 - /run/haproxy/admin.sock"
    rows = [line.split(",") for line in docker("exec", proxy, "sh", "-c", ask).stdout.decode().splitlines()]
    return {row[1] for row in rows if row[0] == "primary" and row[1] in SAYS and row[17].startswith("UP")}
