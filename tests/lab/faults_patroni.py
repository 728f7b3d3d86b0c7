"""Patroni and replication faults injected on lab hosts."""

import json
import time
from contextlib import contextmanager
from typing import Any

from tests.lab.faults import psql, role
from tests.lab.harness import DB, REST, Lab

PAUSED = {"pause": True}
_SECRETS = "/opt/keybuzz/patroni/secrets.yml"
REST_PASSWORD = f"p=$(sed -n '/^restapi:/,/^$/s/^ *password: \"\\(.*\\)\"$/\\1/p' {_SECRETS})"


def ask(lab: Lab, host: str, method: str, path: str, body: dict[str, Any]) -> str:
    """Send a request to the host's Patroni with curl. The password stays on the host."""
    return lab.sh(
        host,
        f"{REST_PASSWORD}; curl -sf --max-time 30 -K - -X {method} -d '{json.dumps(body)}'"
        f' {lab.curl(host, REST, path)} <<EOF\nuser = "kbpg:$p"\nEOF\n',
    )


def paused(lab: Lab) -> None:
    ask(lab, lab.leader(), "PATCH", "/config", PAUSED)
    lab.until(lambda: all(lab.rest(host).get("pause") for host in DB), 15, "all nodes paused")


def await_synchronous_standbys(lab, primary, *names):
    """Wait until the consensus store lists only these."""

    def listed():
        members = lab.rest(primary, "/cluster")["members"]
        return {each["name"] for each in members if each["role"].endswith("_standby")}

    lab.until(lambda: listed() == set(names), 90, f"the synchronous standbys are {names}")


@contextmanager
def suspending_strict_mode(lab):
    """The block must suspend strict mode, and let a replica follow. The primary must then end the suspension."""
    read_log = f"docker logs --since {time.time():.3f} patroni 2>&1"
    yield
    (primary,) = (host for host in lab.db if role(lab, host) == "primary")
    message = "returning to strict mode"
    lab.until(lambda: message in lab.sh(primary, read_log), 120, f"{primary} logs: {message}", interval=1)
    lab.until(lambda: lab.rest(primary, "/config")["synchronous_mode_strict"], 30, "strict mode")


def startup_process(signal: str) -> str:
    return f"kill -{signal} $(pgrep -f '[p]ostgres: keybuzz: startup')"


def make_lag(lab, host):
    """Stop replay, and write more WAL than the lag limit of 16 MB."""
    lab.sh(host, startup_process("STOP"))
    psql(lab, lab.leader(), "select pg_logical_emit_message(true, 'lag', repeat('x', 20000000))")
