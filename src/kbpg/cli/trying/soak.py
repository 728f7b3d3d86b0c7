"""`kbpg drill soak`: its preconditions, progress lines and result."""

import secrets
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.output import format_count
from kbpg.cli.session import read_context
from kbpg.cli.session_setup import open_session_with_spinner
from kbpg.common.errors import Exit, UsageError
from kbpg.common.version import kbpg_version
from kbpg.credentials.model import all_secrets
from kbpg.drills import undo
from kbpg.drills.observer import DrillCluster, reconnecting_host_links
from kbpg.drills.run import RANDOM_MINUTES, DrillRequest, require_lab_or_confirmation
from kbpg.drills.soak.commands import Commands
from kbpg.drills.soak.events import OVERLAP_EVENTS, all_events, skipped_events
from kbpg.drills.soak.faults import Faults
from kbpg.drills.soak.runner import Plan, Record, Result, Runner
from kbpg.drills.soak.state import Event, Soak
from kbpg.engine.context import Context
from kbpg.engine.needs import READ_ALL_HOSTS, Access, Needs
from kbpg.engine.options import Options
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE

DEFAULT_RESTORE_COUNT = 5
_OUTCOME_STYLES = {"ok": Style.PLAIN, "refused": Style.WARNING, "failed": Style.BAD}

SOAK_NEEDS = Needs(Access.CONFIGURE)


def run_soak(
    options: Options, order: DrillRequest, confirmation: str, events: int | None, restores: int | None
) -> int:
    """Run the soak test, print its result and return the exit code. Raises `KbpgError` if it cannot start."""
    named = _named_events(order.names)
    inventory = load(options.inventory_path)
    started = datetime.now(UTC)
    lab = require_lab_or_confirmation(inventory, confirmation)
    if inventory.backup is None and not named:
        raise UsageError("soak: the inventory has no `backup:`", hint="kbpg drill soak overlap needs none")
    if not (inventory.has_failover or inventory.site):
        raise UsageError("soak: the cluster has no replica to fail over to")
    if inventory.cluster.synchronous == "off":
        raise UsageError(
            "soak: cluster.synchronous is off, so any failover may lose acknowledged commits",
            hint="set it to quorum or strict",
        )
    selected = named or all_events(options.capabilities)
    reasons = skipped_events(inventory, options.capabilities, lab=lab)
    skipped = {event.name: reasons[event.name] for event in selected if event.name in reasons}
    if len(skipped) == len(selected):
        raise UsageError(
            "soak: none of these events can run",
            detail=[f"{name}: {reason}" for name, reason in skipped.items()],
        )
    plan = Plan(
        seed=secrets.randbelow(1_000_000) if order.seed is None else order.seed,
        events=[event for event in selected if event.name not in skipped],
        minutes=order.minutes or (None if events else RANDOM_MINUTES),
        max_events=events,
        restores=restores or DEFAULT_RESTORE_COUNT,
    )
    with Console.from_options(options) as console:
        console.log_line(f"soak test with seed {plan.seed}", Style.TITLE)
        console.log([Line(f"  skipping {name}: {reason}", Style.QUIET) for name, reason in skipped.items()])
        result = _connect_and_run_soak(options, console, plan, lab=lab)
        if result.problems:
            console.log([Line(text, Style.BAD) for text in result.problems])
            kept = f"database {DRILL_DATABASE} and any pre-restore data are kept for inspection"
            console.log_line(f"{kept}; before the next soak test, run kbpg restore discard", Style.HINT)
        document = soak_result_to_json(inventory, started, plan.seed, skipped, result)
        console.report(document, [_format_summary(plan.seed, result), _format_lagging_promotions(result)])
    return int(Exit.FAILED if result.problems else Exit.OK)


def _named_events(arguments: Sequence[str]) -> list[Event]:
    """Return the events that the arguments besides `soak` select. Raises `UsageError`."""
    names = [event.name for event in OVERLAP_EVENTS]
    if not {*arguments} <= {"soak", "overlap", *names}:
        raise UsageError(
            "soak cannot be combined with other drills",
            hint=f"to run only some of its events, add overlap, or any of {', '.join(names)}",
        )
    return [event for event in OVERLAP_EVENTS if "overlap" in arguments or event.name in arguments]


def _connect_and_run_soak(options: Options, console: Console, plan: Plan, *, lab: bool) -> Result:
    # Taking the host lock finishes interrupted work. It is then released, because the commands under test need it.
    with open_session_with_spinner(options, console, "drill soak", SOAK_NEEDS):
        pass
    with (
        undo.hold_drill_lock(options.state_directory),
        open_session_with_spinner(options, console, "drill soak", READ_ALL_HOSTS) as session,
        reconnecting_host_links(session.context.inventory, options, session.journal, session.hosts) as links,
    ):

        def log(text: str) -> None:
            console.log_line(f"  {text}", Style.QUIET)

        def current_context() -> Context:
            context, _ = read_context(options, credentials_exist=True)
            session.learn(all_secrets(context.credentials))
            return context

        drill_cluster = DrillCluster(session.context, links, session.controller, log)
        commands = Commands(options, session.context.inventory, log)
        soak = Soak(
            drill_cluster, Faults(drill_cluster, options.state_directory, lab=lab), commands, current_context
        )
        return Runner(
            soak, plan, options.state_directory, lambda record: console.log([_format_progress_line(record)])
        ).run()


def _format_progress_line(record: Record) -> Line:
    parts = (
        f"{record.number:>4} {record.name:<20} {record.outcome:<7} {record.seconds:5.1f} s",
        f"(waited {record.waited:.1f} s)" if record.waited >= 2 else "",
        record.detail,
        f"[{record.degraded}]" if record.degraded else "",
    )
    return Line("  ".join(filter(None, parts)), _OUTCOME_STYLES[record.outcome])


def _format_summary(seed: int, result: Result) -> Line:
    refused = sum(record.outcome == "refused" for record in result.events)
    verified = sum(record.outcome == "ok" for record in result.restores)
    return Line(
        f"seed {seed} {'failed' if result.problems else 'passed'} in {result.seconds:.0f} s: "
        f"{format_count(len(result.events), 'event')} ({refused} refused), "
        f"{format_count(verified, 'restore')} verified, "
        f"{format_count(result.acknowledged, 'commit')} acknowledged",
        Style.BAD if result.problems else Style.GOOD,
    )


def _format_lagging_promotions(result: Result) -> Line:
    counts = result.lagging_promotions
    tried = format_count(counts.tried, "round")
    return Line(f"{tried} tried to move the primary to a replica that was behind, and {counts.moved} did")


def soak_result_to_json(
    inventory: Inventory, started: datetime, seed: int, skipped: dict[str, str], result: Result
) -> dict[str, Any]:
    return {
        "kbpg": kbpg_version(),
        "cluster": inventory.cluster.name,
        "inventory": str(inventory.path),
        "started": started.isoformat(timespec="seconds"),
        "seed": seed,
        "passed": not result.problems,
        "skipped": skipped,
        **asdict(result),
    }
