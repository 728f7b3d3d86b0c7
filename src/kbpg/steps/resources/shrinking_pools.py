"""Pools that get smaller: `plan` warns of them, and they shrink before step 02 lowers `max_connections`."""

import re
from collections.abc import Iterable

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import Change, Impact, Resource, Runtime, Want
from kbpg.inventory.hosts import Host
from kbpg.services import postgres
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running, signal_container_command
from kbpg.services.files import FileFact
from kbpg.services.layout import OWNER, PGBOUNCER, host_paths
from kbpg.services.patroni import ConfigFact
from kbpg.services.templates import render
from kbpg.steps.resources.connection_budget import configured_max_connections
from kbpg.steps.resources.files import File

_DATABASE_LIMIT = re.compile(
    r"^(?P<start>(?P<name>\S+) = .* max_db_connections=)(?P<limit>\d+)", re.MULTILINE
)


def _database_limits(ini: str) -> dict[str, int]:
    return {line["name"]: int(line["limit"]) for line in _DATABASE_LIMIT.finditer(ini)}


def lower_database_limits(current: str, desired: str) -> str:
    """Return the configuration `current`, with no `max_db_connections` higher than in `desired`."""
    limits = _database_limits(desired)

    def lower(line: re.Match[str]) -> str:
        limit = int(line["limit"])
        return line["start"] + str(min(limit, limits.get(line["name"], limit)))

    return _DATABASE_LIMIT.sub(lower, current)


class PgBouncerIni(File):
    """With many databases, the file's diff is cut off before it shows any new pool size."""

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [*self._warn_of_smaller_pools(facts), *super().diff(change, facts)]

    def _warn_of_smaller_pools(self, facts: Facts) -> list[str]:
        file = facts.get_or_none(self._fact)
        if file is None or file.text is None:
            return []
        current = _database_limits(file.text)
        desired = _database_limits(self.desired_content(facts).decode())
        smaller = [name for name, limit in desired.items() if limit < current.get(name, 0)]
        if not smaller:
            return []
        first = smaller[0]
        return [
            f"warning: {len(smaller)} of {len(desired)} pools will shrink, such as {first} "
            f"from {current[first]} to {desired[first]} server connections per PgBouncer process",
            "hint: their sizes follow from pool_size, pgbouncer.shared_connections and pgbouncer.processes",
        ]


class ShrunkPools(Resource):
    """If `max_connections` is about to be lowered, a running PgBouncer already has its new, lower limits.

    Connections beyond them are closed at the latest when the clients are paused for the primary's restart.
    """

    id = "pgbouncer:pools"

    def __init__(self, context: Context, host: Host) -> None:
        self._context = context
        self._host = host
        directory = host_paths(context).pgbouncer_dir
        self._files = (FileFact(f"{directory}/fallback.ini"), FileFact(f"{directory}/pgbouncer.ini"))
        self.facts = (PROXY_CONTAINERS, *self._files)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from ((place, fact) for fact in self.facts)
        yield from ((name, ConfigFact(context.inventory.ports.patroni)) for name in context.db_names)

    def want(self, facts: Facts) -> Want:
        return {"too large": False}

    def have(self, facts: Facts) -> Want:
        return {"too large": bool(self._edited_files(facts)) and self._is_needed(facts)}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return [
            "the pools shrink before max_connections is lowered (pool_size, pgbouncer.shared_connections)"
        ]

    def fix(self, runtime: Runtime, change: Change) -> None:
        for path, text in self._edited_files(runtime.facts).items():
            runtime.host.write(path, text.encode(), owner=OWNER, mode=0o600)
        runtime.host.run(signal_container_command(PGBOUNCER, "HUP"))

    def _is_needed(self, facts: Facts) -> bool:
        if not self._lowers_max_connections(facts):
            return False
        return is_container_running(facts.get(PROXY_CONTAINERS), PGBOUNCER)

    def _lowers_max_connections(self, facts: Facts) -> bool:
        if self._context.inventory.site:  # two sites keep their value: see `DynamicConfig`
            return False
        present = configured_max_connections(self._context, facts)
        return present is not None and postgres.max_connections(self._context.inventory, present) < present

    def _edited_files(self, facts: Facts) -> dict[str, str]:
        """Return, by path, the new text of each file that has a limit to lower."""
        desired = render("pgbouncer/fallback.ini.j2", inventory=self._context.inventory, host=self._host)
        edited = {}
        for fact in self._files:
            file = facts.get(fact)
            if file and file.text and (text := lower_database_limits(file.text, desired)) != file.text:
                edited[fact.path] = text
        return edited
