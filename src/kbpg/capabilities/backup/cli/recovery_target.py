"""Parse the options `--to` and `--repository-time`."""

import re
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated

import typer

from kbpg.common.errors import UsageError
from kbpg.common.time_range import parse_time_option, parse_time_or_age
from kbpg.on_host.backup.catalog import EPOCH, format_time
from kbpg.on_host.backup.planner import Target

_EXAMPLES = (
    "'2026-12-24 08:30:00', 10m, latest, a backup's name, lsn:0/5A000060, xid:7421 or name:RESTORE_POINT"
)
RepositoryTime = Annotated[
    str | None,
    typer.Option(
        "--repository-time",
        metavar="WHEN",
        help="Read only the versioned S3 repository, as it was at this time: '2026-12-24 08:30' (UTC) or 2h (ago).",
    ),
]


def parse_repository_time(text: str | None) -> str | None:
    """Return the time in pgBackRest's format. Raises `UsageError`."""
    if text is None:
        return None
    now = datetime.now(UTC)
    time = parse_time_option("--repository-time", text, now).replace(microsecond=0)
    if not EPOCH < time <= now:  # pgBackRest would read the current files
        raise UsageError(f"--repository-time: {text} is not between 1970 and now, {format_time(now)}")
    return time.isoformat(" ")


def parse_target(text: str, *, exclusive: bool = False, allow_damaged: bool = False) -> Target:
    """Return the recovery target that `text` names. Raises `UsageError`."""
    text = text.strip()
    if text.lower() == "latest":
        target = Target()
    elif re.fullmatch(r"\d{8}-\d{6}F(_\d{8}-\d{6}[DI])?", text):
        target = Target("backup", text)
    elif found := re.fullmatch(r"lsn:\s*([0-9a-f]{1,8}/[0-9a-f]{1,8})", text, re.IGNORECASE):
        target = Target("lsn", found[1].upper())
    elif found := re.fullmatch(r"xid:\s*([1-9][0-9]{0,19})", text, re.IGNORECASE):
        target = Target("xid", found[1])
    elif found := re.fullmatch(r"name:(.+)", text, re.IGNORECASE):
        target = Target("name", found[1])
    else:
        target = Target("time", parse_time(text, datetime.now(UTC)).isoformat())
    if exclusive and target.kind not in ("lsn", "xid"):
        raise UsageError("--exclusive requires an lsn: or xid: target")
    return replace(target, exclusive=exclusive, allow_damaged=allow_damaged)


def parse_time(text: str, now: datetime) -> datetime:
    """Return a time, which is UTC unless it has a zone, or an age such as `10m`. Raises `UsageError`."""
    found = parse_time_or_age(text, now)
    if found is None:
        raise UsageError(f"--to: not a recovery target: {text}", hint=f"such as {_EXAMPLES}")
    if found > now:
        raise UsageError(
            f"--to: {format_time(found)} is in the future; the current time is {format_time(now)}"
        )
    return found
