"""Run a scenario from tests/golden/inside, whose fake nodes share a loopback interface with a real HAProxy."""

import subprocess
from pathlib import Path

from tests.golden.containers import PATRONI_IMAGE, container, docker, log
from tests.golden.test_leaderless import HAPROXY

from kbpg.engine.transport.trust import TlsState
from kbpg.services.templates import render
from kbpg.steps.images import HAPROXY_IMAGE
from kbpg.steps.s03_haproxy import CONFIGURATION, RELOAD_SCRIPT, SCRIPTS

INSIDE = Path(__file__).parent / "inside"


def haproxy_files(inventory):
    config = render(
        "haproxy/haproxy.cfg.j2", inventory=inventory, host=inventory.proxies[0], tls=TlsState("off")
    )
    scripts = {f"/etc/haproxy/{name}": render(f"haproxy/{name}") for name in SCRIPTS}
    return scripts | {"/etc/haproxy/haproxy.cfg": config.replace("192.0.2.", "127.0.2.")}


def run_scenario(inventory, script, scenario):
    command = ("python", f"/tmp/{script}", scenario)
    scripts = {f"/tmp/{path.name}": path.read_text() for path in INSIDE.glob("*.py")}
    with (
        container(PATRONI_IMAGE, command, scripts, "--interactive") as nodes,
        container(HAPROXY_IMAGE, HAPROXY, haproxy_files(inventory), network=f"container:{nodes}") as haproxy,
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
                reload = ("sh", "-c", RELOAD_SCRIPT, "sh", "/run/haproxy", CONFIGURATION, "now")
                assert b"Success=1" in docker("exec", haproxy, *reload).stdout
            running.stdin.write(b"done\n")
        assert running.wait() == 0, log(haproxy)
        assert "runtime error" not in log(haproxy)
