"""The inventory's `maintenance` section, and the windows that it describes."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Annotated, Any, Literal, get_args
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BeforeValidator, Field

from kbpg.common.units import HOUR
from kbpg.inventory.document import format_value
from kbpg.inventory.types import Duration, Section, Text

TIMER_MINUTES = 10
"""How often the controller's timer starts `kbpg maintenance run`."""

Weekday = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
Task = Literal["certificates", "images", "packages", "reboots"]
WEEKDAYS: tuple[Weekday, ...] = get_args(Weekday)
_DAY_NAMES = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
TASKS: tuple[Task, ...] = get_args(Task)
"""In the order in which they run."""


def _parse_time_of_day(value: Any) -> str:
    """Numbers are rejected: YAML 1.1 tools turn 12:30 into 750, which could also mean 7:50."""
    if not isinstance(value, str) or not re.fullmatch(r"([01]?[0-9]|2[0-3]):[0-5][0-9]", value):
        raise ValueError(f'expected a time of day from "00:00" to "23:59", got {format_value(value)}')
    return value.zfill(5)


def _load_zone(name: str) -> tzinfo:
    """UTC works without the system's time zone database."""
    return UTC if name == "UTC" else ZoneInfo(name)


def _validate_time_zone(name: str) -> str:
    try:
        _load_zone(name)
    except KeyError, ValueError, OSError:
        raise ValueError(
            f"expected a name from this machine's tzdata, such as Europe/Paris, got {format_value(name)}"
        ) from None
    if name == "localtime":
        raise ValueError("localtime differs between machines: use a name such as Europe/Paris")
    return name


def _abbreviate_day(value: Any) -> Any:
    return value[:3].lower() if isinstance(value, str) and value.lower() in _DAY_NAMES else value


def _parse_entries(value: Any) -> Any:
    """A single entry needs no brackets."""
    if value in ([], ()):
        raise ValueError("expected at least one entry; to turn maintenance off, remove the section")
    return [value] if isinstance(value, str) else value


_Day = Annotated[Weekday, BeforeValidator(_abbreviate_day)]
_OneOrMore = BeforeValidator(_parse_entries)


@dataclass(frozen=True)
class Window:
    """One maintenance window, in UTC. Nothing starts from `cutoff` on."""

    start: datetime
    cutoff: datetime
    end: datetime


class Maintenance(Section):
    """When `kbpg maintenance run` may work, and what it does."""

    days: Annotated[tuple[_Day, ...], Field(strict=False), _OneOrMore] = Field(
        description="days on which a window starts, such as [sun]"
    )
    start: Annotated[str, BeforeValidator(_parse_time_of_day)] = Field(
        description='time of day at which a window starts, such as "04:00"'
    )
    time_zone: Annotated[Text, AfterValidator(_validate_time_zone)] = Field(
        "UTC", description="time zone of days and start, such as Europe/Paris"
    )
    duration: Duration = Field(
        3 * HOUR, ge=HOUR // 2, le=20 * HOUR, description="seconds that a window lasts, such as 3h"
    )
    margin: Duration = Field(
        HOUR // 2,
        ge=300,
        le=10 * HOUR,
        description="seconds at the end of a window in which nothing starts; allow for one rolling restart",
    )
    tasks: Annotated[tuple[Task, ...], Field(strict=False), _OneOrMore] = Field(
        TASKS, description="what kbpg does in a window; required without failover or a second proxy"
    )
    cut_transactions: bool = Field(
        False,
        description="whether a restart terminates long transactions, instead of waiting for the window's end",
    )

    @property
    def ordered_tasks(self) -> list[Task]:
        return [task for task in TASKS if task in self.tasks]

    def describe(self) -> str:
        days = ", ".join(day for day in WEEKDAYS if day in self.days)
        return f"{days} at {self.start} {self.time_zone}, for {self.duration / HOUR:g} h"

    def format_time(self, when: datetime) -> str:
        return f"{when.astimezone(_load_zone(self.time_zone)):%a %Y-%m-%d %H:%M %Z}"

    def windows_after(self, when: datetime) -> Iterator[Window]:
        """Yield the windows that end after `when`, in order and without end.

        When clocks change, a start time that is skipped moves forward with them, and a repeated one counts once.
        """
        zone = _load_zone(self.time_zone)
        day = when.astimezone(zone).date() - timedelta(days=1)
        while True:
            start = datetime.combine(day, time.fromisoformat(self.start), zone).astimezone(UTC)
            end = start + timedelta(seconds=self.duration)
            if WEEKDAYS[day.weekday()] in self.days and end > when:
                yield Window(start, end - timedelta(seconds=self.margin), end)
            day += timedelta(days=1)

    def next_window(self, when: datetime) -> Window:
        return next(window for window in self.windows_after(when) if window.start > when)

    def open_window(self, when: datetime) -> Window | None:
        """Return the window in which work may start at `when`."""
        window = next(self.windows_after(when))
        return window if window.start <= when < window.cutoff else None

    def first_overlap(self, other: Maintenance, when: datetime) -> Window | None:
        """Search a whole year, because two time zones may change their clocks on different days."""
        for window in self.windows_after(when):
            if next(other.windows_after(window.start)).start < window.end:
                return window
            if window.start > when + timedelta(days=366):
                break
        return None
