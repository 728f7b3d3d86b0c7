"""The script that reloads HAProxy, run by a real shell. A fake socat stands in for HAProxy's sockets."""

import os
import subprocess

import pytest
from tests.fakes.small_cluster import context
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.services.templates import render
from kbpg.steps.s03_haproxy import RELOAD_SCRIPT

pytestmark = pytest.mark.external

SOCAT = """#!/bin/sh
read -r command
if [ "$command" = reload ]; then cp servers.state passed; echo Success=1; else cat reported; fi
"""
HEADER = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state\n"
UP_IN_OLD_MODE = f"4 primary 4 db-1{OLD_SUFFIX} 192.0.2.1 2 0 1 1 20\n"
UP = "4 primary 1 db-1 192.0.2.1 2 0 1 1 20\n"
DOWN = "4 primary 1 db-1 192.0.2.1 0 0 1 1 20\n"
REPLICA = "5 replicas 1 db-1 192.0.2.1 2 0 1 1 20\n"


@pytest.fixture
def reload(tmp_path):
    """Return a function that returns the states that the new worker got; None if there was no reload."""
    cluster = context()
    configuration = render(
        "haproxy/haproxy.cfg.j2",
        inventory=cluster.inventory,
        host=cluster.inventory.proxies[0],
        tls=cluster.tls,
        routing_map="",
    )
    (tmp_path / "haproxy.cfg").write_text(configuration)
    (tmp_path / "socat").write_text(SOCAT)
    (tmp_path / "socat").chmod(0o755)

    def run(states, mode):
        (tmp_path / "reported").write_text(HEADER + states)
        done = subprocess.run(
            ["sh", "-c", RELOAD_SCRIPT, "sh", tmp_path, "haproxy.cfg", mode],
            env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=True,
            timeout=HANG_TIMEOUT,
        )
        assert done.stderr == ""
        assert not (tmp_path / "servers.state").exists()
        if not done.stdout:
            return None
        assert done.stdout == "Success=1\n"
        return (tmp_path / "passed").read_text().removeprefix(HEADER)

    return run


@pytest.mark.parametrize("states", [REPLICA + UP_IN_OLD_MODE + UP, REPLICA + DOWN, ""])
def test_states_are_passed_to_the_new_worker(reload, states):
    assert reload(states, "when-ready") == states


def test_reload_waits_while_the_primary_is_up_only_in_the_old_tls_mode(reload):
    states = REPLICA + UP_IN_OLD_MODE + DOWN
    assert reload(states, "when-ready") is None
    assert reload(states, "now") == states


def test_duplicate_server_gets_the_state_of_its_original(reload):
    assert reload(UP, "duplicate") == UP + UP.replace("db-1", f"db-1{OLD_SUFFIX}")


def test_renamed_host_keeps_its_state(reload):
    states = (
        "3 primary 1 old-1 192.0.2.1 2\n3 primary 2 old-1.old 192.0.2.1 0\n3 primary 3 x 198.51.100.1 2\n"
    )
    assert reload(states, "now") == states.replace("old-1", "db-1")
