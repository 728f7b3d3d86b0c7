"""processes.sh with real PgBouncers."""

from contextlib import contextmanager

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import container, docker, log, wait_for

from kbpg.common.wait import Poll
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.services.docker import signal_container_command
from kbpg.services.templates import render
from kbpg.steps import s04_pgbouncer
from kbpg.steps.images import PGBOUNCER_IMAGE

pytestmark = pytest.mark.docker


@contextmanager
def three_processes(extra_setting=""):
    inventory = context(
        "tls: off\npgbouncer: {processes: 3, max_client_connections: 300}\n", "name: kb, proxy_listen: any"
    ).inventory
    host = inventory.proxies[0]
    ini = render("pgbouncer/pgbouncer.ini.j2", inventory=inventory, host=host, tls=TlsState("off"))
    files = {script.name: script.content.decode() for script in s04_pgbouncer._scripts(inventory)}
    files["pgbouncer.ini"] = f"{ini}{extra_setting}\n"
    files |= {"fallback.ini": ";\n", "userlist.txt": "\n", "haproxy.port": "5433\n"}
    for each in pooler_processes(3):
        files[f"{each.name}.ini"] = render(
            "pgbouncer/process.ini.j2", inventory=inventory, host=host, process=each
        )
    command = s04_pgbouncer._container_command(inventory, host)
    with container(
        PGBOUNCER_IMAGE, command, {f"/etc/pgbouncer/{name}": text for name, text in files.items()}
    ) as name:
        docker("start", name)
        yield name


def await_lines(name, text, count):
    for _ in Poll(90, 0.3):
        lines = [line for line in log(name).splitlines() if text in line]
        if len(lines) == count:
            return lines
    raise AssertionError(f"expected {text!r} {count} times:\n{log(name)}")


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_only_the_failed_process_is_replaced_and_signals_reach_all(signal):
    with three_processes() as name:
        pid = await_lines(name, "process up", 3)[0].split("[")[1].split("]")[0]
        docker("exec", name, "sh", "-c", f"kill -{signal} {pid}")
        await_lines(name, "process up", 4)
        await_lines(name, "max_client_conn: 200,", 4)  # a process's own file keeps the shared settings
        assert docker("top", name).stdout.decode().count("grep --text") == 3
        docker(*signal_container_command(name, "USR2")[1:])
        await_lines(name, "got SIGUSR2", 3)
        docker("stop", "--time", "50", name)
        await_lines(name, "got SIGINT, shutting down", 3)
        assert docker("wait", name).stdout == b"0\n"
        assert "cannot listen" not in log(name)


def test_the_container_exits_if_no_process_can_start():
    with three_processes("pool_mode = wrong") as name:
        wait_for("cannot load config file", name)
        assert docker("wait", name).stdout == b"1\n"
