"""Parse the times that users give to options such as `--since` and `--until`."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta

from kbpg.common.errors import UsageError

TIME_EXAMPLES = "10m, 1h30m, 2d, 02:30 or '2026-11-23 15:00'"
TIME_HELP = f"Such as {TIME_EXAMPLES}; UTC by default."

_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_DURATION_PART = re.compile(r"(\d+)\s*([smhd])")
_AGE = re.compile(rf"({_DURATION_PART.pattern})+(\s+ago)?")
_TIME_OF_DAY = re.compile(r"\d\d:\d\d.*")
_EPOCH = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True)
class RequestedRange:
    """From `since` up to `until`, both in UTC."""

    since: datetime
    until: datetime

    def __str__(self) -> str:
        is_one_day = self.since.date() == self.until.date()
        until = f"{self.until:%H:%M:%S}" if is_one_day else f"{self.until:%Y-%m-%d %H:%M:%S}"
        return f"{self.since:%Y-%m-%d %H:%M:%S} to {until} UTC"


def parse_time_or_age(text: str, now: datetime) -> datetime | None:
    """Parse an ISO 8601 time, which is UTC unless it has a zone, or an age such as `10m`. None if it is neither."""
    text = text.strip().removesuffix(" UTC")  # as kbpg prints times
    try:
        if _AGE.fullmatch(text):
            seconds = sum(int(count) * _UNIT_SECONDS[unit] for count, unit in _DURATION_PART.findall(text))
            return now - timedelta(seconds=seconds)
        parsed = datetime.fromisoformat(text)
        return parsed.replace(tzinfo=UTC) if parsed.tzinfo is None else parsed.astimezone(UTC)
    except ValueError, OverflowError:
        return None


def parse_time_option(option: str, text: str, now: datetime) -> datetime:
    """Parse a time, an age, or a time of day within the last 24 hours. Raises `UsageError`."""
    parsed = _last_time_of_day(text, now) or parse_time_or_age(text, now)
    if parsed is None:
        raise UsageError(f"{option}: not a duration or time: {text}", hint=f"such as {TIME_EXAMPLES}")
    return max(parsed, _EPOCH)


def parse_until(text: str, start: datetime | None, now: datetime) -> datetime:
    """Return now at the latest. A time of day that has not occurred since `start` is still to come.

    So at midnight, 22:00 to 06:00 is the night so far. Raises `UsageError`.
    """
    end = parse_time_option("--until", text, now)
    if start and end < start and _last_time_of_day(text, now):
        return now
    return min(now, end)


def parse_time_range(
    since: str | None, until: str | None, now: datetime, default: timedelta
) -> RequestedRange:
    """Parse `--since` and `--until`. The range ends now at the latest, and lasts `default` without `since`.

    Raises `UsageError`.
    """
    start = None if since is None else parse_time_option("--since", since, now)
    end = now if until is None else parse_until(until, start, now)
    start = start or end - default
    if start >= end:
        limit = "the current time" if end == now else "--until"
        raise UsageError(f"--since must be before {limit}, but the range is {RequestedRange(start, end)}")
    return RequestedRange(start, end)


def _last_time_of_day(text: str, now: datetime) -> datetime | None:
    text = text.strip().removesuffix(" UTC")
    if not _TIME_OF_DAY.fullmatch(text):
        return None
    try:
        time_of_day = time.fromisoformat(text)
    except ValueError:
        return None
    zone = time_of_day.tzinfo or UTC
    today = datetime.combine(now.astimezone(zone).date(), time_of_day, zone).astimezone(UTC)
    return today if today <= now else today - timedelta(days=1)
