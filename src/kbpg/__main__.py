"""Entry point of `kbpg` and `python -m kbpg`."""

import gc
import os
import sys
import threading
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import typer

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import console
from kbpg.cli.app import build_root_command
from kbpg.cli.options import redact_arguments
from kbpg.common.errors import KbpgError
from kbpg.common.phases import FAILPOINT_VARIABLE, failpoint_enabled
from kbpg.common.prompts import SudoPasswords
from kbpg.engine.options import Options
lazy from kbpg.engine.facts import NotKnown

GC_THRESHOLD = 500_000
"""New objects between garbage collections. With Python's default, they take a fifth of the time for imports."""


def run_command_line(arguments: Sequence[str]) -> int:
    """Run one command line (without the program name) and return the exit code. Never raises."""
    options = Options(words=redact_arguments(arguments), capabilities=CAPABILITIES)
    _clear_libpq_environment()
    if threading.excepthook is threading.__excepthook__:  # a caller such as pytest keeps its own
        threading.excepthook = partial(console.report_thread_error, options)
    code = _run_and_report_errors(arguments, options)
    console.record_exit_code(code, options)
    return code


def _clear_libpq_environment() -> None:
    """Remove libpq's variables (all begin with PG, see section 34.15 of the manual) from the process environment.

    Settings that the user made for psql would otherwise affect every connection of kbpg: PGOPTIONS is sent to
    PgBouncer as a startup option, PGTARGETSESSIONATTRS can reject a replica, and PGSERVICE can change anything.
    """
    for name in [name for name in os.environ if name.startswith("PG")]:
        del os.environ[name]


def _run_and_report_errors(arguments: Sequence[str], options: Options) -> int:
    try:
        options = replace(options, passwords=SudoPasswords.from_environment(os.environ))
        with failpoint_enabled(os.environ.get(FAILPOINT_VARIABLE, "")):
            root = build_root_command(options.capabilities)
            code = root.main(list(arguments), "kbpg", standalone_mode=False, obj=options)
    except KbpgError as error:
        return console.report_error(error, options)
    except typer.TyperException as error:
        return console.report_usage_error(error)
    except KeyboardInterrupt:
        return console.report_interrupt(options)
    except typer.Abort:
        return console.report_abort(options)
    except Exception as error:  # noqa: BLE001 (last resort: users never see a traceback)
        if isinstance(error, NotKnown):
            return console.report_error(KbpgError(error.reason, hint="kbpg diagnose"), options)
        return console.report_crash(error, options)
    return console.report_interrupt(options) if code == console.EXIT_INTERRUPTED else int(code or 0)


def main() -> None:
    """Run the command line of this process and exit."""
    gc.set_threshold(GC_THRESHOLD)
    console.set_up_standard_streams()
    code = run_command_line(sys.argv[1:])
    lost = console.flush_stdout()
    gc.freeze()  # otherwise the interpreter spends 0.1 s on collecting every module
    sys.exit(code or lost)


if __name__ == "__main__":
    main()
