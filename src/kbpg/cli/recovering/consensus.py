"""`kbpg consensus`: show the members of the consensus store, remove one, or rebuild it."""

import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import IgnoreUnfinishedOption, command_group
from kbpg.cli.output import format_table
from kbpg.cli.session import Session
from kbpg.cli.session.unfinished import require_consent_to_ignore
from kbpg.cli.session_setup import (
    open_command,
    warning_printer,
)
from kbpg.cli.single_copy import format_single_copy_warning
from kbpg.cluster import consensus_members
from kbpg.cluster.outage.reader import read_outage
from kbpg.cluster.outage.verdict import decide
from kbpg.cluster.single_copy import allow_single_copy
from kbpg.common.errors import Exit, Refused, UsageError
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.engine.needs import ANY_OUTAGE, ANY_SITE, READ_REACHABLE_HOSTS, Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.operations import store_rebuild
from kbpg.operations.consensus import store_operations
from kbpg.operations.hooks import Recovery, plan_recovery
from kbpg.operations.migration_rebuild import MigrationRebuild
from kbpg.operations.raft import BeforeRebuild, Rebuild, require_may_rebuild
from kbpg.operations.store_rebuild import RebuildPlan
from kbpg.services.consensus_record import find_record
from kbpg.services.layout import host_paths
from kbpg.services.quorum import Consensus

app = command_group("Inspect and repair Patroni's consensus store: Raft or etcd.")

CHANGE_STORE_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={
        *ANY_SITE,
        Situation.UNREACHABLE_HOST,
        Situation.PASSWORD_ROTATION,
        Situation.UNAPPLIED_CONSENSUS,
    },
    secrets=SERVICE_SECRETS | {"POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS"},
)
REBUILD_NEEDS = CHANGE_STORE_NEEDS.also_despite(*ANY_OUTAGE, Situation.INTERRUPTED_UPGRADE).with_effects(
    Effect.RESTORES_PRIMARY
)


@app.command()
@declares(READ_REACHABLE_HOSTS)
def status(ctx: typer.Context) -> None:
    """Show the state of every member.

    Exit code 0: all agree; 1: they differ, or a member is unreachable or no longer in the inventory.
    """
    options: Options = ctx.obj
    with open_command(options, "consensus status", READ_REACHABLE_HOSTS) as (console, _, runtime):
        found = consensus_members.read_consensus_and_disks(runtime)
    console.report(found.to_json(), format_members(found))
    raise typer.Exit(int(Exit.OK if found.is_healthy else Exit.FAILED))


@app.command("remove-member")
@declares(CHANGE_STORE_NEEDS)
def remove_member(
    ctx: typer.Context,
    address: Annotated[
        str, typer.Argument(metavar="ADDRESS:PORT", help="The member, as consensus status shows it.")
    ],
) -> None:
    """Remove a permanently lost member, so that it no longer counts towards the quorum."""
    options: Options = ctx.obj
    if not re.fullmatch(r"\S+:\d{1,5}", address):
        raise UsageError(f"expected ADDRESS:PORT, got {address}", hint="such as 10.0.0.123:7000")
    with open_command(options, "consensus remove-member", CHANGE_STORE_NEEDS) as (console, _, runtime):
        question = f"remove {address} from the consensus store? if that host comes back, it has to join again"
        require_confirmation(options, console, question, "nothing was removed")
        found = consensus_members.remove_member(runtime, address)
    done = Line(f"removed {address} from the {found.title} cluster", Style.GOOD)
    console.report({"removed": address, **found.to_json()}, [done, Line(), *format_members(found)])


@app.command()
@declares(REBUILD_NEEDS)
def rebuild(
    ctx: typer.Context,
    without: Annotated[
        list[str] | None,
        typer.Option(
            "--without",
            metavar="DB_HOST",
            help="Continue without this db host, which is permanently off, or whose data is lost or "
            "unreadable; may be repeated.",
        ),
    ] = None,
    ignore_unfinished: IgnoreUnfinishedOption = False,
) -> None:
    """Rebuild the consensus store after a permanent loss of quorum.

    The running primary gets the leader lock, or else the node with the most WAL. With Raft, all nodes restart.
    PostgreSQL's data is not touched. If interrupted, run it again. An unreachable host may still be running as a
    primary: power it off first, or you risk split brain.
    """
    options: Options = replace(ctx.obj, ignore_unfinished=ignore_unfinished)
    rebuild_store(options, tuple(without or ()))


# --- Implementation ---


CONFIRMATION_WORD = "rebuild"
"""The word to type. A plain y is not enough, because PostgreSQL is stopped on all nodes."""


def rebuild_store(options: Options, without: tuple[str, ...]) -> None:
    inventory = load(options.inventory_path)
    for name in without:
        inventory.require_db_host(inventory.host(name).name)
    with open_command(options, "consensus rebuild", REBUILD_NEEDS) as (console, session, runtime):
        record = find_record(runtime.context, Facts(session.known, CLUSTER))
        if record.leaving:
            migration = MigrationRebuild(runtime, record, record.leaving, without)
            _rebuild_new_store(options, console, migration, without)
            return
        recovery = plan_recovery(runtime, lambda hooks: hooks.for_store_rebuild)
        if recovery.loss:
            problem = "the upgrade cannot continue: only one of its two versions has a reachable db host"
            require_consent_to_ignore(options, warning_printer(console), problem, recovery.loss)
        runtime = recovery.runtime
        work = store_operations(runtime).plan_rebuild(without)
        if isinstance(work, RebuildPlan):
            _rebuild_empty(options, console, recovery, work, without)
            return
        before = work.read_state()
        console.stop_spinner()
        require_may_rebuild(before)
        console.log([*format_rebuild_plan(before), *_format_single_copy(runtime, without)])
        if not options.yes:
            _require_confirmation_word(console)
        console.show_spinner("consensus rebuild")
        before = _recheck_after_confirmation(work, before)
        recovery.begin()
        leader = work.run(before)
        _allow_single_copy_if_alone(runtime, leader, without)
        _finish_recovery(recovery)
        found = consensus_members.read_consensus(runtime)
    done = Line(f"{leader} is the primary, and the other nodes have joined it", Style.GOOD)
    console.report({"leader": leader, **found.to_json()}, [done, Line(), *format_members(found)])
    if not options.json:
        console.log(_format_cleanup_hints(session, without))


def _rebuild_empty(
    options: Options, console: Console, recovery: Recovery, plan: RebuildPlan, without: tuple[str, ...]
) -> None:
    runtime = recovery.runtime
    console.stop_spinner()
    lines = [*format_members(consensus_members.read_consensus(runtime)), Line()]
    if plan.reset:
        lines.append(Line("the members' data is moved aside, and they start empty"))
    lines.append(Line(f"{plan.primary} will be the primary, and write the cluster's keys again"))
    lines += _format_single_copy(runtime, without)
    console.log([*lines, *_format_power_off_warning([name for name in without if name not in runtime.hosts])])
    if not options.yes:
        _require_confirmation_word(console)
        now = store_operations(runtime).plan_rebuild(without)  # a host may have come back meanwhile
        if not isinstance(now, RebuildPlan):
            raise Refused("nothing was changed: the store's state has changed", hint="run the command again")
        plan = now
    recovery.begin()
    promoted = store_rebuild.rebuild(runtime, plan)
    if promoted:
        _allow_single_copy_if_alone(runtime, plan.primary, without)
        _finish_recovery(recovery)
    found = consensus_members.read_consensus(runtime)
    result = Line(f"{plan.primary} is the primary", Style.GOOD)
    if not promoted:
        advice = decide(read_outage(runtime)).advice("kbpg")
        result = Line(f"there is no primary until {plan.primary} is started: {advice}", Style.WARNING)
    document = {"leader": plan.primary if promoted else None, **found.to_json()}
    console.report(document, [*format_members(found), result])


def _rebuild_new_store(
    options: Options, console: Console, work: MigrationRebuild, without: tuple[str, ...]
) -> None:
    work.check()
    console.stop_spinner()
    store = work.new.context.inventory.consensus
    plan = f"all nodes restart on {store}, which starts empty; the one with the most WAL will be the primary"
    console.log([Line(plan), *_format_single_copy(work.new, without), *_format_power_off_warning(without)])
    if not options.yes:
        _require_confirmation_word(console)
        work.check()  # a host may have come back meanwhile
    leader = work.run()
    _allow_single_copy_if_alone(work.new, leader, without)
    found = consensus_members.read_consensus(work.new)
    done = Line(f"{leader} is the primary, and the migration to {store} has finished", Style.GOOD)
    cleanup = Line(f"to remove the old store: {_apply_command(work.new, without)}", Style.HINT)
    console.report({"leader": leader, **found.to_json()}, [*format_members(found), done, cleanup])


def _only_remaining_voter(runtime: Runtime, without: Sequence[str]) -> str | None:
    remaining = [name for name in runtime.context.topology.promotable if name not in without]
    return remaining[0] if len(remaining) == 1 else None


def _format_single_copy(runtime: Runtime, without: Sequence[str]) -> list[Line]:
    host = _only_remaining_voter(runtime, without)
    return format_single_copy_warning(runtime.context.inventory, host) if host else []


def _allow_single_copy_if_alone(runtime: Runtime, primary: str, without: Sequence[str]) -> None:
    if _only_remaining_voter(runtime, without):
        allow_single_copy(runtime, primary)


def _finish_recovery(recovery: Recovery) -> None:
    recovery.finish()
    if recovery.next_step:
        recovery.runtime.report(f"next: {recovery.next_step}")


def _apply_command(runtime: Runtime, without: Sequence[str]) -> str:
    return "kbpg apply-all" + (f" --host {','.join(runtime.hosts)}" if without else "")


def _format_power_off_warning(without: Sequence[str]) -> list[Line]:
    names = ", ".join(without)
    risk = f"{names} must stay powered off, which kbpg cannot verify: a primary there would cause split brain"
    return [Line(risk, Style.WARNING)] if without else []


def _require_confirmation_word(console: Console) -> None:
    question = f'type "{CONFIRMATION_WORD}" to continue'
    if not (sys.stdin.isatty() and console.prompt(question) == CONFIRMATION_WORD):
        raise Refused("nothing was changed", hint="use --yes to proceed without confirmation")


def _recheck_after_confirmation(work: Rebuild, shown: BeforeRebuild) -> BeforeRebuild:
    """Inspect the cluster again: the prompt has no time limit, so a host may have come back meanwhile.

    Raises `Refused` if the rebuild is no longer allowed, or would stop more than the user agreed to.
    """
    now = work.read_state()
    require_may_rebuild(now)
    if shown.only_joins_remain and not now.only_joins_remain:
        raise Refused(
            f"cannot rebuild Raft: {', '.join(shown.leaders)} is no longer the primary",
            hint="run the command again",
        )
    return now


def format_members(found: Consensus) -> list[Line]:
    stale = [
        f"stale member: {ghost} is not in the inventory, but is still listed by {', '.join(names)}"
        for ghost, names in found.members_not_in_inventory.items()
    ]
    style = Style.GOOD if found.is_healthy else Style.WARNING
    return [
        *format_table(list(found.table())),
        *(Line(text, Style.WARNING) for text in stale),
        Line(),
        Line(found.verdict, style if found.hosts_with_quorum_and_leader else Style.BAD),
    ]


def format_rebuild_plan(before: BeforeRebuild) -> list[Line]:
    lines = [*format_members(before.consensus), Line()]
    lines += [
        Line(str(node), Style.PLAIN if node.position else Style.WARNING) for node in before.outage.voters
    ]
    if not before.only_joins_remain:
        lines += _format_power_off_warning(before.excluded_and_unstoppable)
    if before.failsafe:
        outage = f"{', '.join(before.leaders)} accepts writes in failsafe mode; the rebuild interrupts them"
        lines.append(Line(outage, Style.WARNING))
    if before.started:
        lines.append(Line(f"resuming the interrupted rebuild {before.started}"))
    steps = _describe_rebuild_steps(before)
    return [*lines, *(Line(f"  {number}. {text}") for number, text in enumerate(steps, 1))]


def _describe_rebuild_steps(before: BeforeRebuild) -> list[str]:
    joining = "add the other nodes one at a time, each after the previous one is streaming"
    if before.only_joins_remain:
        return [f"continue with {', '.join(before.leaders)}, which is already the primary", joining]
    if before.seed_host is None:
        return []
    return [
        "stop Patroni and PostgreSQL on "
        f"{', '.join(n for n in before.states if n not in before.excluded_without_container)}",
        "move the Raft directories aside; the data directories are not changed",
        f"start only {before.seed_host}, which has the most WAL, and wait until it is the primary",
        joining,
    ]


def _format_cleanup_hints(session: Session, without: Sequence[str]) -> list[Line]:
    raft = host_paths(session.context).raft_dir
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
