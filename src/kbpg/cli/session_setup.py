"""Open a session for a CLI command, with prompts, `-v` output and warnings about unreachable hosts."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple, TypedDict, Unpack

from kbpg.cli import output
from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.output import StepPrinter
from kbpg.cli.session import Session, UserInteraction, open_session
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Needs
from kbpg.engine.options import Options
from kbpg.engine.preparation import Preparation
from kbpg.engine.transport.host import Writer
from kbpg.inventory.model import Inventory
lazy from kbpg.cluster.switchover_warnings import switchover_warnings


class SessionKwargs(TypedDict, total=False):
    """Rarely used keyword arguments, documented at `open_session`."""

    only: Collection[str]
    connected: Callable[[Context, Writer], object]
    preparation: Preparation


def peer_options(options: Options, peer: Inventory) -> Options:
    return replace(options, chosen=peer.path, limit=frozenset())


def warning_printer(console: Console) -> Callable[[str], None]:
    return lambda text: console.log([Line(text, Style.WARNING)])


@contextmanager
def open_cli_session(
    options: Options, console: Console, doing: str, needs: Needs, **more: Unpack[SessionKwargs]
) -> Iterator[Session]:
    """Call `open_session` with this console; on a terminal it prompts about unknown host keys."""
    watcher = StepPrinter(console).report_command if options.verbose else None
    talk = UserInteraction(console.prompter, warning_printer(console), watcher)
    with open_session(options, doing, needs, talk, **more) as session:
        yield session


@contextmanager
def open_session_with_spinner(
    options: Options,
    console: Console,
    doing: str,
    needs: Needs,
    then: str = "",
    **more: Unpack[SessionKwargs],
) -> Iterator[Session]:
    """Open a session and report the skipped hosts; the spinner then shows `then`, or else `doing`."""
    console.show_spinner("connecting to the hosts")
    with open_cli_session(options, console, doing, needs, **more) as session:
        console.log(output.format_skipped_hosts(session.unreachable))
        console.show_spinner(then or doing)
        yield session


def runtime_for_session(session: Session, console: Console) -> Runtime:
    return make_cluster_runtime(
        session.context, session.hosts, session.controller, StepPrinter(console).report_progress
    )


class OpenCommand(NamedTuple):
    console: Console
    session: Session
    runtime: Runtime


@contextmanager
def open_command(
    options: Options, doing: str, needs: Needs, *, question: str | None = None, **more: Unpack[SessionKwargs]
) -> Iterator[OpenCommand]:
    """Open all that a command with one session needs. `question` must be confirmed before connecting.

    Print a success after the block, because closing the session may fail. The console stays usable.
    """
    with Console.from_options(options) as console:
        if question:
            require_confirmation(options, console, question)
        with open_session_with_spinner(options, console, doing, needs, **more) as session:
            yield OpenCommand(console, session, runtime_for_session(session, console))


def confirm_switchover(options: Options, console: Console, runtime: Runtime) -> None:
    """Warn if a switchover would lose data or settings, and ask on a terminal. Raises `Refused` if the answer is no.

    Without a terminal the command continues, so that an unlogged cache table does not stop scheduled maintenance.
    """
    lines = switchover_warnings(runtime)
    console.log([Line(text, Style.WARNING) for text in lines])
    if lines and console.prompter and not options.yes and not console.confirm("continue?"):
        raise Refused("nothing was changed")
