"""`kbpg init`: write a new inventory."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.inventory import show
from kbpg.cli.options import command_group
from kbpg.engine.options import Options
from kbpg.errors import UsageError
from kbpg.inventory.load import parse
from kbpg.inventory.template import Answers, NamedAddress, filled, hosts_in, problems_of
from kbpg.local import command_for, create_file

app = command_group()

NAME = "keybuzz"
"""The default cluster name."""
_HOSTS = {"db": "db", "proxies": "proxy"}
"""By inventory list, the name prefix of hosts that are given only by address; a number is appended."""


@app.command("init")
def init(
    ctx: typer.Context,
    db: Annotated[
        list[str] | None,
        typer.Option("--db", metavar="NAME=ADDRESS", help="A PostgreSQL host; give three, five or seven."),
    ] = None,
    proxy: Annotated[
        list[str] | None,
        typer.Option("--proxy", metavar="NAME=ADDRESS", help="A host for HAProxy and PgBouncer; give two."),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help=f"The cluster's name.  [default: {NAME}]")
    ] = None,
    user: Annotated[
        str | None,
        typer.Option("--user", metavar="USER", help="The SSH user.  [default: as ssh does]"),
    ] = None,
    load_balancer: Annotated[
        str | None,
        typer.Option(
            "--load-balancer", metavar="ADDRESS", help="The load balancer in front of the proxies, if any."
        ),
    ] = None,
) -> None:
    """Write an inventory with your hosts and a comment on every setting.

    In a terminal it prompts for missing values, unless the options name all hosts. An existing file is never
    overwritten, and no host is contacted.
    """
    answers = Answers(name, _given("db", db), _given("proxies", proxy), user, _unless_none(load_balancer))
    write_inventory(ctx.obj, answers)


def _given(kind: str, words: list[str] | None) -> tuple[NamedAddress, ...] | None:
    return hosts_in(", ".join(words), _HOSTS[kind]) if words else None


def _unless_none(text: str | None) -> str | None:
    """Return the load balancer's address, or "" for words such as "none"."""
    return "" if text is not None and text.lower() in ("none", "null", "no", "-") else text


def write_inventory(options: Options, answers: Answers) -> None:
    """Prompt for missing values, write the inventory and print the next steps."""
    path = options.inventory
    _refuse_place(path)
    _refuse(problems_of(answers))
    with Console.of(options) as console:
        ask = sys.stdin.isatty() and None in (answers.db, answers.proxies)
        answers = _asked(console, path, answers) if ask else _complete(answers)
        text = filled(answers)
        inventory = parse(text, path)
        try:
            create_file(path, text.encode())
        except FileExistsError:
            raise _taken(path) from None
        except OSError as error:
            raise UsageError(f"could not write {path}: {(error.strerror or str(error)).lower()}") from error
        show(inventory, "written", as_json=options.json)
        if not options.json:
            console.result(_next(path))


def _next(path: Path) -> list[Line]:
    commands = {
        command_for(path, "plan"): "shows what would be done on the hosts, and changes nothing",
        command_for(path, "apply-all"): "builds the cluster",
    }
    width = max(map(len, commands))
    return [
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {command:<{width}}  {what}") for command, what in commands.items()),
    ]


# --- Output path ---


def _refuse_place(path: Path) -> None:
    """Raise `UsageError` if the file cannot be created. Runs before the prompts."""
    if os.path.lexists(path):
        raise _taken(path)
    directory = path.parent
    with suppress(PermissionError):  # a parent is inaccessible, which the next check reports
        if not directory.is_dir():
            raise UsageError(
                f"{directory}: no such directory", hint="create it first, or choose another file with -i PATH"
            )
    if not os.access(directory, os.W_OK | os.X_OK):
        raise UsageError(f"{directory}: no write permission", hint="choose another file with -i PATH")


def _taken(path: Path) -> UsageError:
    if path.is_dir():
        return UsageError(f"{path}: is a directory", hint="name the file with -i PATH")
    return UsageError(
        f"{path} already exists and will not be overwritten",
        hint=f"edit it, then: {command_for(path, 'inventory', 'check')}; or name a new file with -i PATH",
    )


# --- Missing values ---


def _refuse(problems: list[str]) -> None:
    if len(problems) == 1:
        raise UsageError(problems[0])
    if problems:
        raise UsageError("no inventory was written", detail=problems)


def _complete(answers: Answers) -> Answers:
    """Fill in defaults for a non-interactive run. Raises `UsageError` if hosts are missing."""
    missing = [
        option for option, hosts in (("--db", answers.db), ("--proxy", answers.proxies)) if hosts is None
    ]
    if missing:
        raise UsageError(
            f"missing {' and '.join(missing)}, and there is no terminal to prompt for hosts",
            hint="give --db NAME=ADDRESS at least three times and --proxy NAME=ADDRESS twice",
        )
    return replace(answers, name=NAME if answers.name is None else answers.name)


@dataclass(frozen=True)
class Question:
    """The prompt for the field `about` of `Answers`; `read` parses the reply."""

    about: str
    prompt: str
    read: Callable[[str], Any]
    explained: str = ""


QUESTIONS = (
    Question("name", f"cluster name [{NAME}]", lambda line: line or NAME),
    Question(
        "db",
        "db hosts",
        partial(hosts_in, prefix=_HOSTS["db"]),
        "PostgreSQL runs on three hosts, or a larger odd number: db1=192.0.2.11 db2=192.0.2.12 db3=192.0.2.13",
    ),
    Question(
        "proxies",
        "proxies",
        partial(hosts_in, prefix=_HOSTS["proxies"]),
        "HAProxy and PgBouncer run on two hosts of their own: proxy1=192.0.2.21 proxy2=192.0.2.22",
    ),
    Question("user", "SSH user [ssh's default]", str),
    Question("load_balancer", "load balancer in front of the proxies, address or name [none]", _unless_none),
)


def _asked(console: Console, path: Path, answers: Answers) -> Answers:
    """Prompt for the missing answers. Raises `typer.Abort` at end of input."""
    questions = [question for question in QUESTIONS if getattr(answers, question.about) is None]
    if questions:
        console.say([Line(f"answer these questions to create {path}; Ctrl-C cancels", Style.QUIET)])
    for question in questions:
        answers = _answered(console, question, answers)
    return answers


def _answered(console: Console, question: Question, answers: Answers) -> Answers:
    if question.explained:
        console.say([Line(question.explained, Style.QUIET)])
    while True:
        line = console.text(question.prompt)
        if line is None:
            raise typer.Abort
        try:
            more: Answers = replace(answers, **{question.about: question.read(line)})
            problems = problems_of(more)
        except UsageError as error:
            problems = [error.message]
        if not problems:
            return more
        console.say(Line(f"  {problem}", Style.WARNING) for problem in problems)
