"""The history of PostgreSQL and pgvector versions that the cluster has run, stored in the database itself.

A buggy version may corrupt an index, which stays corrupt after the update until it is rebuilt. An index has no
timestamp, but PostgreSQL shows which transaction created its current files. So kbpg records the first transaction id
of each version, in a setting of the database `postgres` that only kbpg reads.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

lazy from psycopg.sql import SQL, Identifier, Literal

from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Runtime, Want
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources.databases import PrimaryResource

HISTORY_SETTING = "kbpg.versions"
_QUERY = f"""
select split_part(current_setting('server_version'), ' ', 1),
       (select default_version from pg_catalog.pg_available_extensions where name = 'vector'),
       pg_snapshot_xmax(pg_current_snapshot())::text, (pg_control_system()).system_identifier::text,
       (select substr(c, strpos(c, '=') + 1)
          from pg_catalog.pg_db_role_setting s join pg_catalog.pg_database d on d.oid = s.setdatabase,
               unnest(s.setconfig) c
         where s.setrole = 0 and d.datname = 'postgres' and c like '{HISTORY_SETTING}=%')
"""  # noqa: S608 (constants)
_ENTRY = re.compile(r"([0-9][0-9a-z.]*)/([0-9.]+|none)@([0-9]+)")


@dataclass(frozen=True)
class RunningVersions:
    """The versions in use since transaction `since`. `pgvector` is the library on disk, "none" if there is none."""

    postgresql: str
    pgvector: str
    since: int

    def serialize(self) -> str:
        return f"{self.postgresql}/{self.pgvector}@{self.since}"


@dataclass(frozen=True)
class VersionHistory:
    """The current versions and the recorded ones, oldest first; `cluster` is the system identifier."""

    now: RunningVersions
    cluster: str
    noted: tuple[RunningVersions, ...]


def versions_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "versions", _QUERY)


def parse_versions(rows: Sequence[tuple[Any, ...]]) -> VersionHistory:
    """Parse the rows of `versions_fact`. History that came from another cluster in a dump is ignored."""
    ((server, library, next_one, cluster, noted),) = rows
    now = RunningVersions(str(server), str(library or "none"), int(next_one))
    whose, _, text = str(noted or "").partition(" ")
    entries = [RunningVersions(a, b, int(c)) for a, b, c in _ENTRY.findall(text)] if whose == cluster else []
    return VersionHistory(now, str(cluster), tuple(entries))


class RecordedVersions(PrimaryResource):
    """The running versions are the last entry in the history."""

    id = "versions noted"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._fact = versions_fact(context)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return _versions_state(parse_versions(self.on_primary(facts, self._fact)).now)

    def have(self, facts: Facts) -> Want:
        if self.is_on_standby_site(facts):  # its images may differ, but it writes no data
            return self.want(facts)
        noted = parse_versions(self.on_primary(facts, self._fact)).noted
        return _versions_state(noted[-1]) if noted else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Append the running versions to the history. Raises `HostError`."""
        found = parse_versions(self.query_primary(runtime, self._fact))
        text = " ".join([found.cluster, *(each.serialize() for each in (*found.noted, found.now))])
        name = SQL(".").join(map(Identifier, HISTORY_SETTING.split(".")))
        self.execute(
            runtime,
            SQL("SET synchronous_commit = local"),  # no replica may be there to wait for
            SQL("ALTER DATABASE postgres SET {} = {}").format(name, Literal(text)),
        )


class VersionsRecordedBeforeUpdate(RecordedVersions):
    """The same, before nodes are replaced and may change version. Skipped if the primary is unavailable."""

    id = "versions before"
    _given_up = False

    def want(self, facts: Facts) -> Want:
        try:
            return {} if self._given_up else super().want(facts)
        except NotKnown:
            return {}

    def have(self, facts: Facts) -> Want:
        try:
            return {} if self._given_up else super().have(facts)
        except NotKnown:
            return {}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Ignore a failed write, for example on a full disk: it must not prevent repairing the nodes."""
        try:
            super().fix(runtime, change)
        except HostError, NotKnown:
            self._given_up = True


def _versions_state(versions: RunningVersions) -> dict[str, str]:
    return {"postgresql": versions.postgresql, "pgvector": versions.pgvector}
