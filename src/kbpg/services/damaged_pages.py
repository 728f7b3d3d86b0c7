"""Find damaged data pages: PostgreSQL's log says which pages to suspect, and the disk whether they are still damaged.

The counter in pg_stat_database cannot do either. It names no relation, outlasts the repair, and is lost in a crash.
"""

import base64
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from kbpg.common.local import load_host_script
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, ShellFact, SqlFact
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.sql import Login
from kbpg.services.docker import ContainerProbe
from kbpg.services.layout import PATRONI, host_paths
from kbpg.services.page_checksum import PAGE_SIZE, is_valid_page

PAGES_PER_FILE = 131072
_BUILT_IN_TABLESPACES = {"base": 1663, "global": 1664}


@dataclass(frozen=True, order=True)
class Page:
    """`path` is the relation's, as pg_relation_filepath() returns it."""

    path: str
    block: int

    @property
    def file(self) -> str:
        segment = self.block // PAGES_PER_FILE
        return f"{self.path}.{segment}" if segment else self.path

    @property
    def database_oid(self) -> int | None:
        """Return None for a shared catalog."""
        directory = self.path.split("/")[-2]
        return int(directory) if directory.isdigit() else None


@dataclass(frozen=True)
class LoggedPagesFact(ContainerProbe[tuple[Page, ...]]):
    """Some of the pages that this node has logged as invalid."""

    saved_logs: str
    pgdata: str
    container = PATRONI

    @classmethod
    def for_cluster(cls, context: Context) -> LoggedPagesFact:
        paths = host_paths(context)
        return cls(paths.saved_logs_dir, paths.pgdata)

    @property
    def shortcut(self) -> str:
        run = shlex.join(["sh", "-c", load_host_script("logged-pages.sh"), "kbpg"])
        return f'{run} "$log" {shlex.join([self.saved_logs, self.pgdata])}'

    @property
    def script(self) -> str:
        return f"log=$(docker inspect --format '{{{{.LogPath}}}}' {PATRONI}); {self.shortcut}"

    def parse(self, output: Output) -> tuple[Page, ...]:
        rows = (line.split() for line in output.stdout.splitlines())
        return tuple(Page(path, int(block)) for path, block in rows)


@dataclass(frozen=True)
class ValidPagesFact(ShellFact[Mapping[Page, bool]]):
    """Whether each page is valid on this node's disk. One that is missing or being written is left out."""

    pgdata: str = ""
    pages: tuple[Page, ...] = ()
    key = "valid pages"

    @property
    def script(self) -> str:
        """Return a script that prints a line for each page, with the results of two reads."""
        lines = []
        for page in self.pages:
            file = shlex.quote(f"{self.pgdata}/{page.file}")
            offset = page.block % PAGES_PER_FILE
            read = f"$(dd if={file} bs={PAGE_SIZE} skip={offset} count=1 2>/dev/null | base64 -w 0)"
            lines.append(f'echo "{read},{read}"')
        return "\n".join(lines)

    def parse(self, output: Output) -> Mapping[Page, bool]:
        found = {}
        for page, line in zip(self.pages, output.stdout.splitlines(), strict=True):
            first, second = map(base64.b64decode, line.split(","))
            if first == second and len(first) == PAGE_SIZE:
                found[page] = is_valid_page(first, page.block)
        return found


def logged_pages(context: Context, facts: Facts) -> tuple[Page, ...]:
    logged = LoggedPagesFact.for_cluster(context)
    pages = {page for name in context.db_names for page in facts.get_or_none(logged, name) or ()}
    return tuple(sorted(pages))


def page_queries(context: Context, facts: Facts) -> FactsByHost:
    """A page that one node has logged as invalid is read on all, to learn which have an intact copy."""
    pages = logged_pages(context, facts)
    if not pages:
        return {}
    return {name: [ValidPagesFact(host_paths(context).pgdata, pages)] for name in context.db_names}


def page_validity(facts: Facts, host: str) -> Mapping[Page, bool]:
    """Return the result of `ValidPagesFact`, which is queried only if a node has logged an invalid page."""
    if not facts.was_queried(ValidPagesFact(), host):
        return {}
    return facts.get_or_none(ValidPagesFact(), host) or {}


def damaged_pages(facts: Facts, host: str) -> list[Page]:
    return [page for page, is_valid in page_validity(facts, host).items() if not is_valid]


@dataclass(frozen=True)
class Relation:
    """`name` is qualified and quoted; for TOAST data it is the table's.

    An index of a system catalog or of an exclusion constraint cannot be rebuilt concurrently.
    """

    database: str
    name: str
    is_index: bool
    rebuilds_concurrently: bool

    def __str__(self) -> str:
        return f"{'index' if self.is_index else 'table'} {self.name} in {self.database}"


@dataclass(frozen=True)
class RelationFact(SqlFact[Relation | None]):
    """The relation that is stored at `path`. The login must be to its database."""

    login: Login
    path: str

    @property
    def query(self) -> str:
        parts = self.path.split("/")
        tablespace = _BUILT_IN_TABLESPACES.get(parts[0]) or int(parts[1])
        return f"""
select current_database()::text, coalesce(owner.oid, c.oid)::regclass::text, c.relkind = 'i',
       coalesce(c.oid >= 16384 and not i.indisexclusion, false)
  from pg_catalog.pg_class c left join pg_catalog.pg_class owner on owner.reltoastrelid = c.oid
  left join pg_catalog.pg_index i on i.indexrelid = c.oid
 where c.oid = pg_filenode_relation({tablespace}, {int(parts[-1])})"""  # noqa: S608 (numbers)

    def parse(self, rows: Sequence[tuple[Any, ...]]) -> Relation | None:
        return Relation(*rows[0]) if rows else None
