"""HAProxy never sends writes to two nodes at once: a real HAProxy, with fake nodes on its loopback interface."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker, log
from tests.golden.test_leaderless import HAPROXY

from kbpg.hosts.trust import TlsState
from kbpg.services.templates import render
from kbpg.steps.images import HAPROXY_IMAGE
from kbpg.steps.s03_haproxy import RELOAD, SAVE_SERVER_STATE, SCRIPTS

pytestmark = pytest.mark.docker

INSIDE = Path(__file__).parent / "inside" / "two_primaries.py"


def haproxy_files() -> dict[str, str]:
    inventory = context("tls: off\n").inventory
    cluster = inventory.cluster.model_copy(update={"virtual_ip": "192.0.2.10"})
    inventory = inventory.model_copy(update={"cluster": cluster})
    config = render(
        "haproxy/haproxy.cfg.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
    )
    scripts = {f"/etc/haproxy/{name}": render(f"haproxy/{name}") for name in SCRIPTS}
    return scripts | {"/etc/haproxy/haproxy.cfg": config.replace("192.0.2.", "127.0.2.")}


@pytest.mark.parametrize(
    "scenario",
    [
        "second_primary",
        "second_primary_and_reloads",
        "sudden_change_after_a_reload",
        "start_with_two_primaries",
        "start_as_a_removed_proxy",
    ],
)
def test_writes_reach_one_node_at_most(scenario: str) -> None:
    command, script = ("python", "/tmp/nodes.py", scenario), {"/tmp/nodes.py": INSIDE.read_text()}
    with (
        container(PATRONI_IMAGE, command, script, "--interactive") as nodes,
        container(HAPROXY_IMAGE, HAPROXY, haproxy_files(), network=f"container:{nodes}") as haproxy,
        subprocess.Popen(
            ["docker", "start", "--interactive", nodes],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        ) as running,
    ):
        for request in running.stdout:
            if request == b"start\n":
                assert docker("start", haproxy).returncode == 0
            else:
                assert b"Success=1" in docker("exec", haproxy, "sh", "-c", SAVE_SERVER_STATE + RELOAD).stdout
            running.stdin.write(b"done\n")
        assert running.wait() == 0, log(haproxy)
        assert "runtime error" not in log(haproxy)
