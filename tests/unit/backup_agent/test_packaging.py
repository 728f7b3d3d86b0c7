"""The agent runs on hosts that have only its zip file, psycopg and PyYAML."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.fakes.small_cluster import context

from kbpg.capabilities.backup.services import pgbackrest
from kbpg.on_host import backup as agent
from kbpg.on_host.backup import host
from kbpg.on_host.backup.commands import HANDLERS
from kbpg.services.agent_zip import SHARED_BY_AGENTS
from kbpg.services.templates import templates_directory

PACKAGE = Path(agent.__file__).parent


def install():
    given = context("backup: {repositories: [{type: host}], encrypt: false}\n")
    for name, content in pgbackrest.render_backup_files(given, given.inventory.first_db).items():
        (host.CONFIG / name).write_bytes(content)


def test_it_imports_nothing_else_of_kbpg():
    modules = set()
    for node in (node for path in PACKAGE.glob("*.py") for node in ast.walk(ast.parse(path.read_text()))):
        if isinstance(node, ast.Import):
            modules |= {each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            modules.add(node.module)
    shipped = tuple(module.__name__ for module in (agent, *SHARED_BY_AGENTS))
    others = {name.partition(".")[0] for name in modules if not name.startswith(shipped)}
    assert others - sys.stdlib_module_names == {"psycopg", "yaml"}


@pytest.mark.external
def test_it_runs_from_its_zip_file_and_reports_errors_in_one_line(disk):
    install()
    argv = [sys.executable, "-I", "-S", host.CONFIG / pgbackrest.AGENT_LAUNCHER, "remove", "a b"]
    done = subprocess.run(
        argv, env={"TMPDIR": str(host.TEMPORARY)}, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (1, "'a b' is not the name of a copy\n")


def test_it_reads_the_settings_that_kbpg_writes(disk):
    install()
    assert (host.settings().cluster, host.settings().disk_reserve) == ("kb", 5)


def test_it_has_every_command_of_the_cutover_guard():
    script = (templates_directory() / "host/cutover-guard.sh").read_text()
    assert {"resume"} < set(re.findall(r"\$program ([a-z-]+)", script)) <= set(HANDLERS)
