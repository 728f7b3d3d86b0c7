"""`kbpg init`: write a new inventory."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.building.inventory import print_inventory_summary
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.common.errors import UsageError, describe_os_error
from kbpg.common.local import create_file, format_kbpg_command
from kbpg.engine.needs import NO_SESSION
from kbpg.engine.options import Options
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.edit import raise_if_problems
from kbpg.inventory.load import parse
from kbpg.inventory.template import Answers, NamedAddress, parse_hosts, render_inventory, validate_answers

app = command_group()

DEFAULT_CLUSTER_NAME = "keybuzz"
_HOST_NAME_PREFIXES = {"db": "db", "proxies": "proxy"}
"""By inventory list, the name prefix of hosts that are given only by address; a number is appended."""


@app.command("init")
@declares(NO_SESSION)
def init(
    ctx: typer.Context,
    db: Annotated[
        list[str] | None,
        typer.Option(
            "--db", metavar="NAME=ADDRESS", help="A PostgreSQL host; give one, three, five or seven."
        ),
    ] = None,
    proxy: Annotated[
        list[str] | None,
        typer.Option("--proxy", metavar="NAME=ADDRESS", help="A host for HAProxy and PgBouncer; give two."),
    ] = None,
    combined: Annotated[
        bool,
        typer.Option("--combined", help="Run HAProxy and PgBouncer on the db hosts, instead of --proxy."),
    ] = False,
    name: Annotated[
        str | None,
        typer.Option(
            "--name", metavar="NAME", help=f"The cluster's name.  [default: {DEFAULT_CLUSTER_NAME}]"
        ),
    ] = None,
    user: Annotated[
        str | None,
        typer.Option(
            "--user", metavar="USER", help="The SSH user.  [default: from ~/.ssh/config, else root]"
        ),
    ] = None,
    load_balancer: Annotated[
        str | None,
        typer.Option(
            "--load-balancer", metavar="ADDRESS", help="The load balancer in front of the proxies, if any."
        ),
    ] = None,
    virtual_ip: Annotated[
        str | None,
        typer.Option(
            "--virtual-ip", metavar="ADDRESS", help="An unused address that moves between the proxies."
        ),
    ] = None,
    consensus: Annotated[
        NewConsensus,
        typer.Option("--consensus", case_sensitive=False, help="Where Patroni keeps the leader lock."),
    ] = NewConsensus.ETCD,
) -> None:
    """Write an inventory with your hosts and a comment on every setting.

    In a terminal it prompts for missing values, unless the options name all hosts. An existing file is never
    overwritten, and no host is contacted.
    """
    answers = Answers(
        name,
        _parse_host_options("db", db),
        _parse_host_options("proxies", proxy),
        user,
        _parse_optional_address(load_balancer),
        _parse_optional_address(virtual_ip),
        consensus,
    )
    if combined:
        if proxy or not db:
            raise UsageError("--combined requires --db, and cannot be used with --proxy")
        answers = replace(answers, proxies=answers.combined_proxies)
    write_inventory(ctx.obj, answers)


def _parse_host_options(kind: str, words: list[str] | None) -> tuple[NamedAddress, ...] | None:
    return parse_hosts(", ".join(words), _HOST_NAME_PREFIXES[kind]) if words else None


def _parse_optional_address(text: str | None) -> str | None:
    """Return the address, or "" for words such as "none"."""
    return "" if text is not None and text.lower() in ("none", "null", "no", "-") else text


def write_inventory(options: Options, answers: Answers) -> None:
    path = options.inventory_path
    _require_creatable_path(path)
    raise_if_problems(validate_answers(answers), "no inventory was written")
    with Console.from_options(options) as console:
        ask = sys.stdin.isatty() and None in (answers.db, answers.proxies)
        answers = _prompt_for_missing_answers(console, path, answers) if ask else _fill_in_defaults(answers)
        text = render_inventory(answers)
        inventory = parse(text, path)
        try:
            create_file(path, text.encode())
        except FileExistsError:
            raise _path_exists_error(path) from None
        except OSError as error:
            raise UsageError(f"could not write {path}: {describe_os_error(error)}") from error
        print_inventory_summary(inventory, "written", as_json=options.json)
        if not options.json:
            console.print_result(_format_next_steps(path))


def _format_next_steps(path: Path) -> list[Line]:
    commands = {
        format_kbpg_command(path, "plan"): "shows what would be done on the hosts, and changes nothing",
        format_kbpg_command(path, "apply-all"): "builds the cluster",
    }
    width = max(map(len, commands))
    return [
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {command:<{width}}  {what}") for command, what in commands.items()),
    ]


# --- Output path ---


def _require_creatable_path(path: Path) -> None:
    """Raise `UsageError` if the file cannot be created. Runs before the prompts."""
    if os.path.lexists(path):
        raise _path_exists_error(path)
    directory = path.parent
    with suppress(PermissionError):  # a parent is inaccessible, which the next check reports
        if not directory.is_dir():
            raise UsageError(
                f"{directory}: no such directory", hint="create it first, or choose another file with -i PATH"
            )
    if not os.access(directory, os.W_OK | os.X_OK):
        raise UsageError(f"{directory}: no write permission", hint="choose another file with -i PATH")


def _path_exists_error(path: Path) -> UsageError:
    if path.is_dir():
        return UsageError(f"{path}: is a directory", hint="name the file with -i PATH")
    return UsageError(
        f"{path} already exists and will not be overwritten",
        hint=f"edit it, then: {format_kbpg_command(path, 'inventory', 'check')}; or name a new file with -i PATH",
    )


# --- Missing values ---


def _fill_in_defaults(answers: Answers) -> Answers:
    """Fill in defaults for a non-interactive run. Raises `UsageError` if hosts are missing."""
    missing = [
        option for option, hosts in (("--db", answers.db), ("--proxy", answers.proxies)) if hosts is None
    ]
    if missing:
        raise UsageError(
            f"missing {' and '.join(missing)}, and there is no terminal to prompt for hosts",
            hint="give --db NAME=ADDRESS once or three times, and either --proxy NAME=ADDRESS twice or --combined",
        )
    return replace(answers, name=DEFAULT_CLUSTER_NAME if answers.name is None else answers.name)


@dataclass(frozen=True)
class Question:
    """The prompt for the field `about` of `Answers`; `read` parses the reply."""

    about: str
    prompt: str
    read: Callable[[str], Any]
    explained: str = ""


QUESTIONS = (
    Question("name", f"cluster name [{DEFAULT_CLUSTER_NAME}]", lambda line: line or DEFAULT_CLUSTER_NAME),
    Question(
        "db",
        "db hosts",
        partial(parse_hosts, prefix=_HOST_NAME_PREFIXES["db"]),
        "PostgreSQL runs on three hosts, or on one without failover: db1=192.0.2.11 db2=192.0.2.12 db3=192.0.2.13",
    ),
    Question(
        "proxies",
        "proxies [on the db hosts]",
        partial(parse_hosts, prefix=_HOST_NAME_PREFIXES["proxies"]),
        "HAProxy and PgBouncer run on the db hosts, or on two others: proxy1=192.0.2.21 proxy2=192.0.2.22",
    ),
    Question("user", "SSH user [from ~/.ssh/config, else root]", str),
    Question(
        "load_balancer",
        "load balancer in front of the proxies, address or name [none]",
        _parse_optional_address,
    ),
)


def _prompt_for_missing_answers(console: Console, path: Path, answers: Answers) -> Answers:
    """Prompt for the missing answers. Raises `typer.Abort` at end of input."""
    questions = [question for question in QUESTIONS if getattr(answers, question.about) is None]
    console.log_line(f"answer these questions to create {path}; Ctrl-C cancels", Style.QUIET)
    for question in questions:
        answers = _prompt_until_valid(console, question, answers)
    return answers


def _prompt_until_valid(console: Console, question: Question, answers: Answers) -> Answers:
    if question.explained:
        console.log_line(question.explained, Style.QUIET)
    while True:
        line = console.prompt(question.prompt)
        if line is None:
            raise typer.Abort
        try:
            more: Answers = replace(answers, **{question.about: question.read(line)})
            if more.proxies == ():
                more = replace(more, proxies=more.combined_proxies)
            problems = validate_answers(more)
        except UsageError as error:
            problems = [error.message]
        if not problems:
            return more
        console.log(Line(f"  {problem}", Style.WARNING) for problem in problems)
