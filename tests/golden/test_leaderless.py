"""What clients see while there is no primary: real HAProxy and PgBouncer, with fake Patroni endpoints."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker, log

from kbpg.common.wait import Poll
from kbpg.engine.transport.trust import TlsState
from kbpg.services.templates import render
from kbpg.steps.images import HAPROXY_IMAGE, PGBOUNCER_IMAGE
from kbpg.steps.s03_haproxy import SCRIPTS

pytestmark = pytest.mark.docker

INSIDE = Path(__file__).parent / "inside" / "leaderless.py"
MASTER = "/run/haproxy/master.sock"
HAPROXY = ("haproxy", "-W", "-db", "-S", f"{MASTER},mode,600", "-f", "/etc/haproxy/haproxy.cfg")
USERS = '"pgbouncer_auth" "lookup"\n"kb_app" "app"\n'


class Proxy:
    """A proxy and its nodes, all on one loopback interface. `haproxy` is the HAProxy container."""

    def __init__(self, nodes: str, haproxy: str) -> None:
        self.nodes, self.haproxy = nodes, haproxy

    def ask(self, what: str) -> Any:
        """Return what a function of inside/leaderless.py returns."""
        done = docker("exec", self.nodes, "python", "/tmp/leaderless.py", what, deadline=120)
        assert done.returncode == 0, done.stderr.decode() + log(self.haproxy)
        return json.loads(done.stdout)

    def command(self, text: str, stream: str = "/run/haproxy/admin.sock") -> str:
        """Return HAProxy's response to a runtime command."""
        return docker(
            "exec", self.haproxy, "sh", "-c", f"echo '{text}' | socat -t 5 - {stream}"
        ).stdout.decode()

    def await_client(self) -> None:
        """Wait until a client is connected to the read-write port."""
        assert any("fe=primary" in self.command("show sess") for _ in Poll(10, 0.05))


@pytest.fixture(scope="module")
def proxy() -> Iterator[Proxy]:
    inventory = context("tls: off\n").inventory
    files = {
        name: render(
            f"{name}.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
        ).replace("192.0.2.", "127.0.2.")
        for name in ("haproxy/haproxy.cfg", "pgbouncer/pgbouncer.ini")
    } | {f"haproxy/{name}": render(f"haproxy/{name}") for name in SCRIPTS}
    files = {f"/etc/{name}": text for name, text in files.items()} | {"/etc/pgbouncer/userlist.txt": USERS}
    with ExitStack() as stack:

        def started(image: str, command: tuple[str, ...], of: str, *options: str, network: str) -> str:
            own = {name: text for name, text in files.items() if name.startswith(of)}
            name = stack.enter_context(container(image, command, own, *options, network=network))
            assert docker("start", name).returncode == 0
            return name

        files["/tmp/leaderless.py"] = INSIDE.read_text()
        nodes = started(PATRONI_IMAGE, ("sleep", "infinity"), "/tmp", "--init", network="none")
        found = Proxy(nodes, started(HAPROXY_IMAGE, HAPROXY, "/etc/haproxy", network=f"container:{nodes}"))
        found.ask("start")
        started(PGBOUNCER_IMAGE, (), "/etc/pgbouncer", network=f"container:{nodes}")
        yield found


@pytest.mark.parametrize("how", ["refused", "crashed"])
def test_pgbouncer_clients_see_one_error_at_most_and_then_wait(proxy: Proxy, how: str) -> None:
    """They wait until PostgreSQL accepts writes, which is some time after its Patroni has taken the lock."""
    seen = proxy.ask(how)
    assert [errors for errors in seen["errors"] if len(errors) > 1] == []
    assert 0 < seen["first"] < 2


def test_pgbouncer_clients_wait_while_the_primary_shuts_down(proxy: Proxy) -> None:
    """Their passwords come from the auth query, so a client that reconnects waits in its pool."""
    seen = proxy.ask("stopped")
    assert [errors for errors in seen["errors"] if len(errors) > 10] == []
    assert 0 < seen["first"] < 2


def test_haproxy_client_waits_for_a_primary(proxy: Proxy) -> None:
    assert proxy.ask("direct") < 2


def test_haproxy_client_waits_while_a_server_is_in_maintenance(proxy: Proxy) -> None:
    proxy.command("disable server primary/db-1")
    assert ",MAINT," in proxy.command("show stat")
    with ThreadPoolExecutor() as pool:
        seconds = pool.submit(proxy.ask, "direct")
        proxy.await_client()
        proxy.command("enable server primary/db-1")
        assert seconds.result() < 2
    assert "runtime error" not in log(proxy.haproxy)


def test_a_primary_with_disabled_health_checks_takes_logins(proxy: Proxy) -> None:
    proxy.command("disable health primary/db-1; set server primary/db-1 health up")
    try:
        assert ",no check," in proxy.command("show stat")
        assert proxy.ask("login") == "N"
    finally:
        proxy.command("enable health primary/db-1")
    assert "runtime error" not in log(proxy.haproxy)


def test_proxy_that_reaches_no_node_rejects_clients_quickly(proxy: Proxy) -> None:
    assert proxy.ask("cut_off") < 1


def test_login_stuck_on_a_dying_primary_is_closed_after_failover(proxy: Proxy) -> None:
    """HAProxy must not leak a client that it was connecting, nor one that has disconnected since."""
    assert proxy.ask("dying") < 2
    assert "src=127.0.0.1" not in proxy.command("show sess")


def test_reload_closes_a_waiting_login(proxy: Proxy) -> None:
    """The old worker never learns of the new primary, so a waiting client must reconnect to the new worker."""
    with ThreadPoolExecutor() as pool:
        seconds = pool.submit(proxy.ask, "held")
        proxy.await_client()
        assert not seconds.done()
        assert "Success=1" in proxy.command("reload", MASTER)
        assert seconds.result() < 10


def test_session_from_before_a_reload_is_closed_when_its_primary_is_down(proxy: Proxy) -> None:
    """PostgreSQL keeps running here, so only HAProxy's old worker can have closed the session."""
    with ThreadPoolExecutor() as pool:
        survived = pool.submit(proxy.ask, "across_a_reload")
        for _ in Poll(20, 0.05):
            if docker("exec", proxy.nodes, "test", "-e", "/tmp/connected").returncode == 0:
                break
        assert "Success=1" in proxy.command("reload", MASTER)
        assert docker("exec", proxy.nodes, "touch", "/tmp/reloaded").returncode == 0
        assert survived.result()
