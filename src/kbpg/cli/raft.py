"""`kbpg raft`: show the members of Patroni's Raft cluster, remove one, or rebuild it."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_consent
from kbpg.cli.options import command_group
from kbpg.cli.output import table
from kbpg.cli.session_setup import working, workplace
from kbpg.cluster import raft_members
from kbpg.engine.options import Options
from kbpg.errors import Exit, Refused, UsageError
from kbpg.inventory.load import load
from kbpg.operations.raft import BeforeRebuild, Rebuild, why_not_rebuild
from kbpg.services.layout import layout
from kbpg.services.raft import Consensus, RaftStatus
from kbpg.session import LOOK, MEND, Session

app = command_group("Inspect and repair Patroni's Raft cluster.")


@app.command()
def status(ctx: typer.Context) -> None:
    """Show the state of every Raft member.

    Exit code 0: all agree; 1: they differ, or a member is unreachable or no longer in the inventory.
    """

    raise typer.Exit(show_members(ctx.obj))


@app.command("remove-member")
def remove_member(
    ctx: typer.Context,
    address: Annotated[
        str, typer.Argument(metavar="ADDRESS:PORT", help="The member, as raft status shows it.")
    ],
) -> None:
    """Remove a permanently lost member, so that it no longer counts towards the quorum."""

    raise typer.Exit(remove_ghost(ctx.obj, address))


@app.command()
def rebuild(
    ctx: typer.Context,
    without: Annotated[
        list[str] | None,
        typer.Option(
            "--without",
            metavar="DB_HOST",
            help="Continue without this db host, which is permanently off or has unreadable data; may be "
            "repeated.",
        ),
    ] = None,
) -> None:
    """Rebuild Raft from the node with the most WAL, after a permanent loss of quorum.

    Stops PostgreSQL on all nodes, but does not touch data directories. If interrupted, run it again. An
    unreachable host may still be running as a primary: power it off first, or you risk split brain.
    """

    raise typer.Exit(rebuild_consensus(ctx.obj, tuple(without or ())))


# --- Implementation ---


HEADINGS = ("member", "address", "state", "leader", "quorum", "term", "commit", "log", "partners")
CONFIRMATION = "rebuild"
"""The word to type. A plain y is not enough, because PostgreSQL is stopped on all nodes."""


def show_members(options: Options) -> int:
    """Show all members and return the exit code: 0 if Raft is healthy, otherwise 1."""
    with Console.of(options) as console:
        with working(options, console, "raft status", LOOK) as session:
            found = raft_members.look(workplace(session, console))
        if options.json:
            console.data(found.document())
        else:
            console.result(shown(found))
    return int(Exit.OK if found.healthy else Exit.FAILED)


def remove_ghost(options: Options, address: str) -> int:
    """Remove a member permanently, show the remaining ones and return the exit code."""
    if not re.fullmatch(r"\S+:\d{1,5}", address):
        raise UsageError(f"expected ADDRESS:PORT, got {address}", hint="such as 10.0.0.123:7000")
    with Console.of(options) as console:
        with working(options, console, "raft remove-member", MEND) as session:
            question = (
                f"remove {address} from the Raft cluster? if that host comes back, it has to join again"
            )
            require_consent(options, console, question, "nothing was removed")
            found = raft_members.remove_member(workplace(session, console), address)
        if options.json:
            console.data({"removed": address, **found.document()})
        else:
            console.result(
                [Line(f"removed {address} from the Raft cluster", Style.GOOD), Line(), *shown(found)]
            )
    return int(Exit.OK)


def rebuild_consensus(options: Options, without: tuple[str, ...]) -> int:
    """Show the current state and the plan, ask for confirmation, rebuild Raft and return the exit code."""
    inventory = load(options.inventory)
    names = [host.name for host in inventory.db]
    for name in without:
        if inventory.host(name).role != "db":
            raise UsageError(f"{name} is not a Raft member", hint=f"members: {', '.join(names)}")
    with Console.of(options) as console:
        with working(options, console, "raft rebuild", MEND) as session:
            site = workplace(session, console)
            work = Rebuild(site, without)
            before = work.look()
            console.rest()
            console.say(intended(before))
            _refuse(why_not_rebuild(before))
            if not options.yes and not _typed():
                raise Refused("nothing was changed", hint="use --yes to proceed without confirmation")
            console.busy("raft rebuild")
            leader = work.run(_again(work, before))
            found = raft_members.look(site)
        if options.json:
            console.data({"leader": leader, **found.document()})
        else:
            console.result(
                [
                    Line(f"{leader} is the primary, and the other nodes have joined it", Style.GOOD),
                    Line(),
                    *shown(found),
                ]
            )
            console.say(_afterwards(session, without))
    return int(Exit.OK)


def _refuse(why: str | None) -> None:
    """Raise `Refused` if there is a reason not to rebuild."""
    if why:
        raise Refused(f"cannot rebuild Raft: {why}", hint="kbpg raft status shows the state of all members")


def _again(work: Rebuild, shown: BeforeRebuild) -> BeforeRebuild:
    """Inspect the cluster again: the prompt has no time limit, so a host may have come back meanwhile.

    Raises `Refused` if the rebuild is no longer allowed, or would stop more than the user agreed to.
    """
    now = work.look()
    _refuse(why_not_rebuild(now))
    if shown.half_done and not now.half_done:
        _refuse(f"{', '.join(shown.leaders)} is no longer the primary; run the command again")
    return now


def _typed() -> bool:
    """Return whether the user types the confirmation word; False without a terminal."""
    if not sys.stdin.isatty():
        return False
    sys.stderr.write(f'type "{CONFIRMATION}" to continue: ')
    sys.stderr.flush()
    return sys.stdin.readline().strip() == CONFIRMATION


def shown(found: Consensus) -> list[Line]:
    """Return a table of the members and their partners, followed by any problems."""
    rows: list[tuple[str, ...]] = [HEADINGS]
    rows += [_row(found, name, address) for name, address in found.members.items()]
    lines = table(rows)
    lines += [
        Line(
            f"stale member: {ghost} is not in the inventory, but is still listed by {', '.join(names)}",
            Style.WARNING,
        )
        for ghost, names in found.ghosts.items()
    ]
    end = Line("all members agree", Style.GOOD)
    if not found.with_quorum:
        mistaken = [name for name, status in found.answering.items() if status.has_quorum and status.leader]
        why = f" (the leader reported by {', '.join(mistaken)} has no quorum)" if mistaken else ""
        end = Line(f"no quorum: writes are not possible{why}", Style.BAD)
    elif not found.healthy:
        end = Line(f"degraded: {_odd(found)}", Style.WARNING)
    return [*lines, Line(), end]


def _odd(found: Consensus) -> str:
    silent = [name for name in found.members if name not in found.answering]
    away = {partner for status in found.answering.values() for partner in status.away}
    parts = [f"no response from {', '.join(silent)}"] if silent else []
    parts += [f"some members are not connected to {', '.join(sorted(away))}"] if away else []
    return "; ".join(parts) or "the members disagree about the member list"


def _row(found: Consensus, name: str, address: str) -> tuple[str, ...]:
    status = found.seen.get(name, "not queried")
    if not isinstance(status, RaftStatus):
        return (name, address, "no response", *["-"] * 5, status)
    partners = " ".join(
        f"{partner}{'' if up else ' (disconnected)'}" for partner, up in sorted(status.partners.items())
    )
    quorum = "yes" if status.has_quorum else "no"
    numbers = (str(status.term), str(status.commit_index), str(status.log_length))
    return (name, address, status.state, status.leader or "none", quorum, *numbers, partners or "none")


def intended(before: BeforeRebuild) -> list[Line]:
    """Return the state before a rebuild, and the steps that it will take."""
    lines = [*shown(before.consensus), Line()]
    lines += [
        Line(f"{name}: container {state}, {before.positions[name]}") for name, state in before.states.items()
    ]
    lines += [Line(f"{name}: unreachable", Style.WARNING) for name in before.lost]
    lines += _at_large(before)
    if before.started:
        lines.append(Line(f"resuming the interrupted rebuild {before.started}"))
    steps = _steps(before)
    return [*lines, *(Line(f"  {number}. {text}") for number, text in enumerate(steps, 1))]


def _at_large(before: BeforeRebuild) -> list[Line]:
    """Return a split-brain warning about hosts that kbpg cannot stop, if there are any."""
    if not before.at_large or before.half_done:
        return []
    names = ", ".join(before.at_large)
    seen = (
        f"HAProxy on {', '.join(before.has_up)} was asked whether {names} is up"
        if before.has_up
        else f"could not ask any proxy whether {names} is up"
    )
    risk = f"{names} must be powered off: a primary still running there would cause split brain"
    return [Line(f"{seen}; kbpg has no other way to check", Style.WARNING), Line(risk, Style.WARNING)]


def _steps(before: BeforeRebuild) -> list[str]:
    joining = "add the other nodes one at a time, each after the previous one is streaming"
    if before.half_done:
        return [f"continue with {', '.join(before.leaders)}, which is already the primary", joining]
    if before.chosen is None:
        return []
    return [
        f"stop Patroni and PostgreSQL on {', '.join(n for n in before.states if n not in before.bare)}",
        "move the Raft directories aside; the data directories are not changed",
        f"start only {before.chosen}, which has the most WAL, and wait until it is the primary",
        joining,
    ]


def _afterwards(session: Session, without: Sequence[str]) -> list[Line]:
    raft = layout(session.context).raft
    old = f"the old Raft directories were kept; to remove them, run on each db host: rm -rf {raft}.before-*"
    return [
        Line(old, Style.HINT),
        *(
            Line(
                f"before {name} rejoins, delete its old Raft state there: rm -rf {raft}",
                Style.WARNING,
            )
            for name in without
        ),
    ]
