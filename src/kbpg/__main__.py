"""Entry point of `kbpg` and `python -m kbpg`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import typer

from kbpg.cli import console
from kbpg.cli.app import command
from kbpg.cli.options import spoken
from kbpg.engine.options import Options
from kbpg.errors import KbpgError
from kbpg.prompts import SudoPasswords


def run(arguments: Sequence[str]) -> int:
    """Run one command line (without the program name) and return the exit code. Never raises."""
    options = Options(words=spoken(arguments))
    _forget_libpq()
    code = _run(arguments, options)
    console.noted(code, options)
    return code


def _forget_libpq() -> None:
    """Remove libpq's variables (all begin with PG, see section 34.15 of the manual) from the process environment.

    Settings that the user made for psql would otherwise affect every connection of kbpg: PGOPTIONS is sent to
    PgBouncer as a startup option, PGTARGETSESSIONATTRS can reject a replica, and PGSERVICE can change anything.
    """
    for name in [name for name in os.environ if name.startswith("PG")]:
        del os.environ[name]


def _run(arguments: Sequence[str], options: Options) -> int:
    try:
        options.passwords = SudoPasswords.from_environment(os.environ)
        code = command().main(list(arguments), "kbpg", standalone_mode=False, obj=options)
    except KbpgError as error:
        return console.failed(error, options)
    except typer.TyperException as error:
        return console.misused(error)
    except KeyboardInterrupt:
        return console.interrupted(options)
    except typer.Abort:
        return console.aborted(options)
    except Exception as error:  # noqa: BLE001 (last resort: users never see a traceback)
        from kbpg.engine.facts import NotKnown  # imported late to keep --help fast

        if isinstance(error, NotKnown):
            return console.failed(KbpgError(error.reason, hint="kbpg diagnose"), options)
        return console.crashed(error, options)
    return console.interrupted(options) if code == console.INTERRUPTED else int(code or 0)


def main() -> None:
    """Run the command line of this process and exit."""
    console.prepare()
    code = run(sys.argv[1:])
    lost = console.finish()
    sys.exit(code or lost)


if __name__ == "__main__":
    main()
