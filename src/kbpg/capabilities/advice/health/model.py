"""What a source of advice receives, and what it returns."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import psycopg

from kbpg.capabilities.advice.services.planner import Planner
from kbpg.capabilities.advice.services.plans import PlannedStatement

Connection = psycopg.Connection[Any]


@dataclass(frozen=True)
class Item:
    """One piece of advice.

    `kind` is a stable id such as `missing-index`, and `object` a qualified, quoted name. Each statement of `sql` runs
    in its own transaction, in one superuser session without timeouts. `details` has the numbers for `--json`.
    `program` runs on the primary after the SQL, where no statement can do the work.
    """

    kind: str
    database: str
    object: str
    summary: str
    evidence: Sequence[str]
    sql: Sequence[str] = ()
    details: Mapping[str, Any] = field(default_factory=dict)
    program: Sequence[str] = ()


@dataclass(frozen=True)
class Note:
    """Something that was not checked, and why. `database` is None if it concerns all of them."""

    database: str | None
    text: str
    example: str | None = None


@dataclass(frozen=True)
class Database:
    """One database, with read-only superuser connections whose `search_path` has only the catalog.

    `nodes` includes the primary. `unread_nodes` has the reason for each node that is missing there. `workload` begins
    with the most time-consuming statement.
    """

    name: str
    primary: Connection
    nodes: Mapping[str, Connection]
    unread_nodes: Mapping[str, str]
    workload: Sequence[PlannedStatement]
    planner: Planner

    @property
    def is_at_standby_site(self) -> bool:
        return self.primary.info.parameter_status("in_hot_standby") == "on"


@dataclass(frozen=True)
class Source:
    """One check. If it raises `psycopg.Error`, the report notes that `subject` could not be checked."""

    subject: str
    examine: Callable[[Database], Iterable[Item | Note]]
    needs_primary: bool = False


@dataclass
class Report:
    """`databases` were examined. `statements` is the size of their workload."""

    items: list[Item] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    databases: list[str] = field(default_factory=list)
    failed_databases: list[str] = field(default_factory=list)
    statements: int = 0
    planned_statements: int = 0
