"""What the soak test verifies: rows, passwords, promises and the recovery window. Each check raises `KbpgError`."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Any

from psycopg.sql import SQL, Identifier

from kbpg.cluster.assessment.promises import Outcome
from kbpg.common.errors import KbpgError, NotConverged
from kbpg.common.wait import Poll
from kbpg.credentials.rotation import ROTATABLE_PASSWORDS
from kbpg.drills.soak import cluster
from kbpg.drills.soak.ledger import format_timestamp
from kbpg.drills.soak.state import Soak
from kbpg.drills.workload import TABLE, compare_attempts_with_rows
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.operations import password_verification

UPLOAD_TIMEOUT = 120.0
"""Seconds for the nodes to upload the WAL that they kept during an outage."""
LIST_INTERVAL = 2.0


def check_live_rows(soak: Soak) -> None:
    """Compare the table on the primary with the ledger, while clients write."""
    since = soak.server_time_after_commits()
    rows = cluster.read_rows(soak.drill_cluster)
    # Commits that were in flight during the query are in the ledger after this
    until = soak.server_time_after_commits()
    if mismatches := soak.ledger().mismatches(rows, since, until):
        raise KbpgError(f"table public.{TABLE} on the primary does not match the ledger", detail=mismatches)


def check_single_primary(soak: Soak, since: float) -> None:
    """Check that no two timelines acknowledged commits at once. No cutover may lie after `since`."""
    writes = compare_attempts_with_rows(soak.clients.acknowledged_since(since), rows=())
    if overlaps := list(writes.describe_timeline_overlaps()):
        raise KbpgError("two primaries accepted writes at the same time", detail=overlaps)


def check_restore(soak: Soak, target: float, *options: str) -> int:
    """Restore the table to a target, compare it with the ledger and return its row count."""
    table = ("--database", DRILL_DATABASE, "--table", f"public.{TABLE}")
    result = soak.kbpg("restore", "--to", format_recovery_target(target), *table, *options)
    rows = cluster.read_rows(soak.drill_cluster, result["schema"])
    if mismatches := soak.ledger().mismatches(rows, target, target):
        raise KbpgError(
            f"restored table {result['schema']}.{TABLE} does not match the ledger",
            detail=[*mismatches, f"kbpg restore reported: {result}"],
        )
    cluster.query(soak.drill_cluster, SQL("drop schema {} cascade").format(Identifier(result["schema"])))
    return len(rows)


def format_recovery_target(target: float) -> str:
    """Return the argument of `restore --to`."""
    return "latest" if target == inf else format_timestamp(target)


def check_passwords(soak: Soak, restored_to: float) -> None:
    """Check that the current passwords work, and that those revoked since `restored_to` do not."""
    context = soak.drill_cluster.context
    former = next((old for at, old in soak.revoked if at >= restored_to), context.credentials)
    current = context.credentials.values()
    revoked = former.values()
    names = [
        name for kind, name in ROTATABLE_PASSWORDS.items() if kind == "app" or current[name] != revoked[name]
    ]
    try:
        password_verification.verify_passwords(
            [replace(soak.drill_cluster, context=context.with_previous_credentials(former)).runtime], names
        )
    except NotConverged as error:
        raise KbpgError(
            "the current passwords are not in effect after the cutover", detail=error.detail
        ) from error


def check_promises(soak: Soak) -> None:
    """A promise that a fault has broken must hold again without a repair."""
    for _ in Poll(cluster.RECOVERY_TIMEOUT, LIST_INTERVAL):
        promises = soak.kbpg("status")["promises"].items()
        broken = [f"{name}: {each['detail']}" for name, each in promises if each["outcome"] == Outcome.FAILED]
        if not broken:
            return
    raise KbpgError(f"a promise is still broken after {cluster.RECOVERY_TIMEOUT:g} s", detail=broken)


def check_recovery_window(soak: Soak) -> None:
    for _ in Poll(UPLOAD_TIMEOUT, LIST_INTERVAL):
        if not (problems := recovery_window_problems(soak.kbpg("backup", "list"), soak.start, soak.old_gaps)):
            return
    raise KbpgError(f"the recovery window still has a gap after {UPLOAD_TIMEOUT:g} s", detail=problems)


def parse_recovery_window(listing: Mapping[str, Any]) -> list[tuple[float, float]]:
    """Return the ranges of the recovery window in the output of `backup list`, in order; `inf` is the present."""
    return sorted((_unix_time(each["from"]), _unix_time(each["to"])) for each in listing["window"])


def recovery_window_problems(
    listing: Mapping[str, Any], start: float, old_gaps: Collection[str]
) -> list[str]:
    """Return the new gaps in the archive, and the first time from `start` on that cannot be restored."""
    gaps = [gap for gap in listing.get("gaps", ()) if gap["first"] not in old_gaps]
    problems = [f"the archive lacks WAL segments {gap['first']} to {gap['last']}" for gap in gaps]
    covered = start
    for since, until in parse_recovery_window(listing):
        if since <= covered:
            covered = max(covered, until)
    if covered < inf:
        problems.append(f"the window does not continue after {format_timestamp(covered)}")
    return problems


def _unix_time(text: str | None) -> float:
    return datetime.fromisoformat(text).timestamp() if text else inf
