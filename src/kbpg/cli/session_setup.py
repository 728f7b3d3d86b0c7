"""How a command that has a console opens its session: what `-v` shows, who is asked, what is said of hosts away."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import TypedDict, Unpack

from kbpg.cli import output
from kbpg.cli.console import Console, Line, Style
from kbpg.cli.output import Progress
from kbpg.engine.context import Context
from kbpg.engine.facts import ByHost
from kbpg.engine.gather import site_of
from kbpg.engine.model import Site
from kbpg.engine.options import Options
from kbpg.hosts.host import Writer
from kbpg.session import Besides, Needs, Session, Talk, open_session

CONNECT_DEADLINE = 4.0
"""Seconds for each stage of a host's login, unless the inventory sets them: one that is off must not keep what is to
be said of the others from whoever waits. Where questions hang as well, such as one that wants the leader who is
off, health.batch's DEADLINE and LOGS come on top: ADR 0024."""


class More(TypedDict, total=False):
    """What few commands say besides; `open_session` says what each of them is."""

    only: Collection[str]
    connected: Callable[[Context, Writer], object]
    besides: Besides
    ahead: Callable[[Context], object]
    first: Callable[[Context], ByHost]


def warns(console: Console) -> Callable[[str], None]:
    """Return what prints a warning, as `open_session` wants it."""
    return lambda text: console.say([Line(text, Style.WARNING)])


@contextmanager
def opened(
    options: Options, console: Console, doing: str, needs: Needs, **more: Unpack[More]
) -> Iterator[Session]:
    """Open a session as `open_session` does, raising as it does; a terminal is asked about unknown host keys."""
    talk = Talk(console.asking, warns(console), Progress(console) if options.verbose else None)
    with open_session(options, doing, needs, talk, **more) as session:
        yield session


@contextmanager
def working(
    options: Options, console: Console, doing: str, needs: Needs, then: str = "", **more: Unpack[More]
) -> Iterator[Session]:
    """Open a session, and say which hosts are left out; a terminal then shows `then` (`doing`) as going on."""
    console.busy("connecting to the hosts")
    with opened(options, console, doing, needs, **more) as session:
        console.say(output.left_out(session.unreachable))
        console.busy(then or doing)
        yield session


def workplace(session: Session, console: Console) -> Site:
    """Return where an operation works, what it notes printed."""
    return site_of(session.context, session.hosts, session.controller, Progress(console).note)
