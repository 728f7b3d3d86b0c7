"""`kbpg psql`: attach the user's terminal or pipe to a process on a host."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, cast

import typer

from kbpg.cli.console import Console, until_pipe_closes
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.psql_interrupt import PsqlInterrupt
from kbpg.cli.inspecting.status import STATUS_CONNECT_DEADLINE
from kbpg.cli.options import command_group
from kbpg.cli.session import Session, read_context
from kbpg.cli.session_setup import open_cli_session
from kbpg.common.errors import Exit, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.needs import Access, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.attached import run_attached, run_in_terminal
from kbpg.engine.transport.command import STDOUT, Terminal
from kbpg.operations import attach as client
from kbpg.services.patroni import NodeFact, primary_from_facts
lazy from kbpg.engine.transport.ssh import SshHost

PSQL_ON_HOST_NEEDS = Needs(Access.READ, runs_despite={Situation.UPGRADE}, secrets=frozenset())
"""The superuser needs no password on its own host."""
PSQL_NEEDS = PSQL_ON_HOST_NEEDS.also_despite(Situation.UNREACHABLE_HOST).with_deadline(
    STATUS_CONNECT_DEADLINE
)


def _find_primary(session: Session) -> str:
    """Return the name of the primary. Raises `Refused` if none is found."""
    context = session.context
    node = NodeFact(context.inventory.ports.patroni)
    runtime = make_cluster_runtime(context, session.hosts, session.controller)
    facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node,)))
    try:
        return primary_from_facts(facts, node, context.db_names)
    except NotKnown as reason:
        raise Refused(
            f"could not find a primary to connect to: {reason.reason}",
            detail=[str(error) for error in session.unreachable.values()],
            hint="use --host HOST to connect to a node in any role; see kbpg status",
        ) from None


def _run_psql(
    options: Options, context: Context, host: SshHost, words: Sequence[str], *, pooled: bool
) -> int:
    interrupt = PsqlInterrupt(options, context, host)
    name = interrupt.application
    # After Ctrl-C, psql itself would go on with the next command
    has_several_commands = sum(word in ("--command", "-c") for word in words) > 1
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    screen = Terminal(forwards_ctrl_c=not has_several_commands) if is_terminal else None
    kind = screen.term_type if screen else None
    if pooled:
        file = client.write_password_file(context, host)
        argv = client.pooled_psql_command(context, words, terminal=kind, password_file=file, application=name)
    else:
        argv = client.superuser_psql_command(context, words, terminal=kind, application=name)
    # The arguments may contain a password, so the journal gets only the command name
    shown = ("psql", "--pooled") if pooled else ("psql",)
    if screen:
        with interrupt.stopping_psql():
            return run_in_terminal(host, argv, shown=shown, terminal=screen)
    stdin = b"" if sys.stdin.isatty() and words else interrupt.read_input()
    # In this order, psql is stopped before its input is closed
    with run_attached(host, argv, shown=shown, stdin=stdin) as running, interrupt.stopping_psql():
        for stream, data in running.output:
            target = sys.stdout if stream == STDOUT else sys.stderr
            target.buffer.write(data)
            target.buffer.flush()
        return running.status


# --- Commands ---


app = command_group()


@app.command("psql")
@declares(PSQL_NEEDS)
@declares(PSQL_ON_HOST_NEEDS, when="--host HOST")
def psql(
    ctx: typer.Context,
    host: Annotated[
        str | None,
        typer.Option("--host", metavar="HOST", help="Connect to this db host instead of the primary."),
    ] = None,
    pooled: Annotated[
        bool, typer.Option("--pooled", help="Connect as the application, through PgBouncer.")
    ] = False,
    command: Annotated[
        list[str] | None,
        typer.Option("--command", "-c", metavar="SQL", help="Run this command and exit; may be repeated."),
    ] = None,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="-- ARGS", help="Passed to psql unchanged.")
    ] = None,
) -> None:
    """Open psql on the primary, as the superuser, in the application's database.

    Runs over SSH inside the container, without a password prompt. SQL can also be piped to standard input. Exit
    code 1 if psql fails.
    """

    words = [word for text in command or () for word in ("--command", text)]
    options: Options = ctx.obj
    needs = PSQL_NEEDS if host is None else PSQL_ON_HOST_NEEDS
    if pooled:
        needs = replace(needs, secrets=frozenset({"POSTGRES_APP_PASS"}))
    context, _ = read_context(options, credentials_exist=True, secrets=needs.secrets)
    if host is not None:
        context.inventory.require_db_host(context.inventory.host(host).name)
    status = 0
    with (
        until_pipe_closes(),
        Console.from_options(options) as console,
        open_cli_session(
            options, console, "psql", needs, only=[host] if host else context.db_names
        ) as session,
    ):
        target = cast("SshHost", session.hosts[host or _find_primary(session)])
        status = _run_psql(options, session.context, target, [*words, *(arguments or ())], pooled=pooled)
    raise typer.Exit(int(Exit.FAILED if status else Exit.OK))
