"""Commands that switch over warn first if unlogged tables have data."""

import json
import os
import pty
import subprocess

import pytest
from tests.lab.conftest import KBPG

pytestmark = pytest.mark.lab

WARNING = "a switchover empties unlogged tables"
TABLE = "table public.cache in keybuzz"


@pytest.fixture(autouse=True)
def tables(converged):
    with converged.connect("haproxy-01", 5432) as connection:
        connection.execute("create unlogged table public.cache (id serial primary key)")
        connection.execute("create unlogged table public.unused (id serial)")
        connection.execute("insert into public.cache select generate_series(1, 1000)")
    yield
    with converged.connect("haproxy-01", 5432) as connection:
        connection.execute("drop table public.cache, public.unused")


def findings(lab):
    document = json.loads(lab.kbpg("diagnose", "--json").out)
    return [each["evidence"] for each in document["findings"] if each["id"] == "unlogged-tables"]


def on_terminal(inventory, typed, *words):
    """Run kbpg with a terminal as its input. Return the exit code and standard error."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, typed.encode())
        argv = [*KBPG, "-i", inventory, *words]
        done = subprocess.run(argv, stdin=terminal, capture_output=True, text=True, timeout=120, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)
    return done.returncode, done.stderr


def test_declining_the_warning_changes_nothing(lab):
    def needing_restart(settings):
        settings.setdefault("postgresql", {}).setdefault("parameters", {})["max_files_per_process"] = 900

    edited = lab.edited(lab.directory / "unlogged.yaml", needing_restart)
    assert TABLE in lab.kbpg("plan", inventory=edited).out
    primary, started, inventory = lab.leader(), lab.started(), lab.inventory.read_text()
    for path, typed, words in [
        (lab.inventory, "n\n", ["switchover"]),
        (lab.inventory, "n\n", ["restart"]),
        (lab.inventory, "y\nn\n", ["reboot"]),
        (lab.inventory, "n\n", ["config", "set", "max_files_per_process=900"]),
        (edited, "n\n", ["apply-all"]),
    ]:
        code, printed = on_terminal(path, typed, *words)
        assert code == 1, printed
        assert WARNING in printed
        assert TABLE in printed
        assert "nothing was changed" in printed
    edited.unlink()
    assert (lab.leader(), lab.started(), lab.inventory.read_text()) == (primary, started, inventory)
    assert lab.kbpg("plan").code == 0
    assert lab.one("haproxy-01", 5432, "select count(*) from public.cache") == 1000


def test_a_script_is_warned_and_continues(lab):
    with lab.connect("haproxy-01", 5432) as connection, connection.transaction():
        connection.execute("lock table public.cache")
        assert findings(lab) == [[TABLE]]
    ran = lab.kbpg("switchover")
    assert ran.code == 0, ran.output
    assert TABLE in ran.err
    assert "unused" not in ran.err
    lab.await_streaming(60)
    assert lab.one("haproxy-01", 5432, "select count(*) from public.cache") == 0
    assert findings(lab) == []
