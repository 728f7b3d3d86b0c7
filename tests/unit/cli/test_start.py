"""Start-up: kbpg stays fast by importing nothing before it is needed."""

import os
import subprocess
import sys

import pytest
from psycopg.pq import Conninfo
from tests.fakes.waiting import HANG_TIMEOUT

pytestmark = pytest.mark.external

HEAVY = ("paramiko", "cryptography", "psycopg", "pydantic", "jinja2", "rich", "yaml", "kbpg.steps")
MAX_STATUS_MODULES = 280


def test_help_works_as_a_module() -> None:
    ended = subprocess.run(
        [sys.executable, "-m", "kbpg", "--help"],
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT,
        check=True,
    )
    assert ended.stdout.startswith("Usage: kbpg")


def test_libpq_environment_variables_are_ignored() -> None:
    """libpq takes its defaults from these variables, so it is queried before and after kbpg starts."""
    script = (
        "from psycopg.pq import Conninfo; from kbpg.__main__ import run_command_line\n"
        "def changed(): return sorted(o.envvar.decode() for o in Conninfo.get_defaults()\n"
        "                             if o.envvar and b'odd' in (o.val or b''))\n"
        "before = changed(); code = run_command_line(['--version']); print(len(before) > 20, changed(), code)"
    )
    names = [option.envvar.decode() for option in Conninfo.get_defaults() if option.envvar]
    ended = subprocess.run(
        [sys.executable, "-c", script],
        env={**os.environ, **dict.fromkeys([*names, "PGTZ", "PGDATESTYLE"], "odd")},
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT,
        check=True,
    )
    assert ended.stdout.splitlines()[-1] == "True [] 0"


def test_help_imports_only_what_it_needs() -> None:
    script = (
        "import sys; from kbpg.__main__ import run_command_line; code = run_command_line(['--help'])\n"
        f"print('imported:', [name for name in {HEAVY!r} if name in sys.modules], code)"
    )
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=True
    )
    assert ended.stdout.splitlines()[-1] == "imported: [] 0"


def test_status_imports_no_step_and_no_template() -> None:
    unwanted = ("psycopg", "jinja2", "rich", "kbpg.steps", "kbpg.steps.resources.preflight")
    script = f"import sys, kbpg.cli.inspecting.status; print([name for name in {unwanted!r} if name in sys.modules])"
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=True
    )
    assert ended.stdout.strip() == "[]"


def imported_by(code: str) -> set[str]:
    script = f"import sys, kbpg.__main__\n{code}\nprint(*(name for name in sys.modules if name.startswith('kbpg')))"
    ended = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=HANG_TIMEOUT, check=True
    )
    return set(ended.stdout.split())


def test_status_imports_a_limited_number_of_modules() -> None:
    """Each costs about 2 ms, on every run."""
    imported = imported_by(
        "import kbpg.engine.transport.ssh, kbpg.cli.inspecting.status as status, types\n"
        "status._LoadStatusHooks().preload(types.SimpleNamespace(capabilities=kbpg.__main__.CAPABILITIES))"
    )
    assert len(imported) <= MAX_STATUS_MODULES
    assert not imported & {
        "kbpg.cluster.pooler_pause",
        "kbpg.inventory.admissions",
        "kbpg.steps",
        "kbpg.operations",
    }


def test_diagnose_imports_no_check_before_its_first_result() -> None:
    assert not imported_by("import kbpg.cli.inspecting.diagnose") & {"kbpg.health.checks", "kbpg.steps"}


def test_completion_knows_commands_options_and_steps() -> None:
    def completed(words: str) -> set[str]:
        environment = {
            "_KBPG_COMPLETE": "complete_bash",
            "COMP_WORDS": words,
            "COMP_CWORD": str(len(words.split(" ")) - 1),
        }
        ended = subprocess.run(
            [sys.executable, "-m", "kbpg"],
            env=environment,
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT,
            check=False,
        )
        return set(ended.stdout.split())

    assert {"apply-all", "plan", "lab"} <= completed("kbpg ")
    assert completed("kbpg lab st") == {"status"}
    assert {"--inventory", "--host"} <= completed("kbpg plan --")
    assert completed("kbpg step ha") == {"haproxy"}
