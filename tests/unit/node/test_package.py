"""What the package imports, how it is shipped, and that the manual lists what it changes."""

import ast
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from kbpg.engine.model import ABSENT
from kbpg.on_host import node
from kbpg.on_host.node.adapter.hooks import ENDPOINTS
from kbpg.on_host.node.adapter.launch import all_hooks, find_mismatches
from kbpg.services.node_package import guard_of, node_zip, patroni_command
from kbpg.services.templates import templates_directory
from kbpg.steps.resources.compat_node_scripts import RemovedFormerScripts

PACKAGE = Path(node.__file__).parent
MANUAL = Path(__file__).parents[3] / "docs/patroni.md"


def imports(path):
    names = set()
    for statement in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(statement, ast.Import):
            names |= {alias.name for alias in statement.names}
        elif isinstance(statement, ast.ImportFrom):
            names |= {f"{statement.module}.{alias.name}" for alias in statement.names}
    return names


def directories_with(pattern):
    paths = (
        path for path in PACKAGE.parents[1].rglob("*.py") if not path.is_relative_to(templates_directory())
    )
    return {path.parent for path in paths if re.search(pattern, path.read_text(encoding="utf-8"))}


def test_only_the_adapter_touches_patroni():
    assert directories_with(r"\n *(from|import) (patroni|pysyncobj)\b|\._ha\b") == {PACKAGE / "adapter"}


def test_the_controller_which_has_no_patroni_imports_none_of_the_modules():
    importers = directories_with(r"\n *(from|import) kbpg\.on_host\.node\b(?!\.main import main\n)")
    assert importers == {PACKAGE, PACKAGE / "adapter"}


def test_it_imports_only_what_is_shipped():
    names = {name for path in PACKAGE.rglob("*.py") for name in imports(path)}
    own = {name.split(".")[2] for name in names if name.startswith("kbpg.")}
    assert own == {"node", "checkpointer", "durable", "log_parsing", "own_sessions", "wal"}


def test_the_decisions_can_reach_no_clock_file_or_socket():
    modules = {name.split(".")[0] for name in imports(PACKAGE / "decisions.py")}
    assert modules == {"__future__", "collections", "dataclasses", "enum"}


def test_each_hook_fits_and_has_a_method_of_its_own():
    assert find_mismatches() == []
    assert len({hook.name for hook in all_hooks()}) == len(all_hooks())


def test_the_manual_lists_every_hook_endpoint_and_patch():
    first_column = " ".join(re.findall(r"(?m)^\| (.*?) \|", MANUAL.read_text(encoding="utf-8")))
    hooks = {hook.name for hook in all_hooks()} | {"Etcd3._do_refresh_lease"}  # declared only before 5.0
    endpoints = {name.removeprefix("do_").replace("_", " /") for name in ENDPOINTS}
    patches = {path.name for path in (templates_directory() / "patroni/patches").iterdir()}
    assert set(re.findall("`(.*?)`", first_column)) == hooks | endpoints | patches


@pytest.mark.external
def test_a_running_process_still_imports_from_a_file_that_was_replaced(tmp_path):
    (tmp_path / "node.zip").write_bytes(node_zip())
    (tmp_path / "new").write_bytes(b"another version")
    later = (
        "os.replace('new', 'node.zip'); from kbpg.on_host.node import decisions; print(decisions.__name__)\n"
    )
    argv = [sys.executable, "-Si", "node.zip"]
    done = subprocess.run(argv, input=later, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout == "kbpg.on_host.node.decisions\n", done.stderr


@pytest.mark.parametrize(
    ("command", "guard", "needs_scripts"),
    [
        (patroni_command(replica_only=False), "guard", False),
        (patroni_command(replica_only=True), "replica_guard", False),
        (["python3", "/etc/patroni/guard.py", "patroni"], "guard", True),
        (["python3", "/etc/patroni/replica_guard.py", "patroni"], "replica_guard", True),
        (["python3", "/etc/patroni/watchdog.py", "patroni"], None, True),
        (None, None, True),
    ],
)
def test_containers_of_earlier_versions_are_recognized_and_keep_their_scripts(command, guard, needs_scripts):
    assert guard_of(command) == guard
    resource = RemovedFormerScripts("/patroni")
    listing, containers = resource.facts
    facts = {
        listing: {"guard.py", "own.py", "node.zip"},
        containers: {"patroni": {"Config": {"Cmd": command}}},
    }
    assert (resource.have(facts) is ABSENT) is needs_scripts
    if not needs_scripts:
        place = Mock(facts=facts)
        resource.fix(place, None)
        place.host.run.assert_called_once_with(["rm", "-f", "/patroni/guard.py"])
