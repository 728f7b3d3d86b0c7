"""A real PostgreSQL in a container without any network, on which step 05's resources are compared and fixed."""

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import DATABASES, context
from tests.golden.containers import PATRONI_IMAGE, container, docker, wait_for

from kbpg.common.secret import Secret
from kbpg.engine import gather
from kbpg.engine.compare import compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, SqlFact
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.on_host.own_sessions import (
    format_options,
)
from kbpg.services.patroni import NodeFact
from kbpg.steps import s05_pgvector
from kbpg.steps.resources.databases import PrimaryResource

LEADER = DATABASES[0]
NODE = NodeFact(8008)
START = (
    "initdb -U kb_admin -A trust -E UTF8 --locale C.UTF-8 -N -D /tmp/data > /dev/null"
    " && exec postgres -D /tmp/data -c unix_socket_directories=/socket -c unix_socket_permissions=0777"
    " -c listen_addresses='' -c fsync=off"
)


class RealCluster:
    """PostgreSQL with a socket in `directory`. Every role can log in without a password."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.hosts = {name: FakeHost(name) for name in DATABASES}

    def connect(
        self, user: str = "kb_admin", database: str = "postgres", **more: Any
    ) -> psycopg.Connection[Any]:
        return psycopg.connect(host=str(self.directory), user=user, dbname=database, autocommit=True, **more)

    def execute(self, text: str, user: str = "kb_admin", database: str = "postgres") -> list[tuple[Any, ...]]:
        """Run statements, one per line, in one session, and return the rows of the last one, if any."""
        with self.connect(user, database) as connection:
            for line in filter(str.strip, text.splitlines()):
                cursor = connection.execute(line.encode())
            return cursor.fetchall() if cursor.description else []

    def refusal(self, text: str, user: str, database: str) -> str:
        """Return the server's error message for a statement, or an empty string if it succeeds."""
        try:
            self.execute(text, user, database)
        except psycopg.Error as error:
            return str(error.diag.message_primary or error)
        return ""

    @contextlib.contextmanager
    def login(self, reader: Reader, login: Login, **more: Any) -> Iterator[psycopg.Connection[Any]]:
        """Replaces `sql.connect`, with the same connection options."""
        assert reader.name == LEADER
        more.pop("seconds", None)
        with self.connect(
            login.user,
            login.database,
            options=format_options(sql._startup_settings(login, **{"pooled": False, **more})),
        ) as made:
            yield made

    def apply(self, settings: str = "") -> dict[str, tuple[str, ...]]:
        """Apply step 05's PostgreSQL resources, and return each difference's lines by resource ID.

        Fails if a difference remains.
        """
        ((version,),) = self.execute(
            "select default_version from pg_available_extensions where name = 'vector'"
        )
        wanted = context(f"versions: {{pgvector: {version}}}\n{settings}")
        passwords = {name: Secret(f"the password of {name}") for name in wanted.inventory.login_roles}
        wanted = replace(wanted, credentials=replace(wanted.credentials, roles=passwords))
        found: dict[str, tuple[str, ...]] = {}
        for stage in s05_pgvector.stages(wanted):
            for placed in stage.items:
                if not isinstance(placed.resource, PrimaryResource):
                    continue
                asked = {LEADER: [fact for _, fact in placed.resource.required_facts(CLUSTER, wanted)]}
                knowledge = self._known(asked)
                compared = compare(placed, Facts(knowledge, CLUSTER))
                if compared.change is None:
                    continue
                found[placed.resource.id] = compared.lines
                placed.resource.fix(self._runtime(wanted, knowledge), compared.change)
                again = compare(placed, Facts(self._known(asked), CLUSTER))
                assert again.change is None, (placed.resource.id, again.lines)
        return found

    def _known(self, asked: Mapping[str, Sequence[Fact[object]]], into: FactStore | None = None) -> FactStore:
        knowledge = into or FactStore()
        for name in DATABASES:
            role = "primary" if name == LEADER else "replica"
            knowledge.put(name, {NODE.key: NODE.parse(200, {"state": "running", "role": role})})
        for fact in {fact.key: fact for fact in asked[LEADER]}.values():
            if isinstance(fact, SqlFact):
                knowledge.put(
                    LEADER, gather._query_sql_facts(self.hosts[LEADER], fact.login, fact.pooled, [fact])
                )
        return knowledge

    def _runtime(self, wanted: Context, knowledge: FactStore) -> Runtime:
        facts = Facts(knowledge, CLUSTER)
        return Runtime(
            CLUSTER,
            self.hosts,
            FakeHost("controller"),
            wanted,
            facts,
            lambda asked: self._known(asked, knowledge) and None,
            lambda text: None,
        )


@pytest.fixture(scope="module")
def server() -> Iterator[Path]:
    """The socket directory of a new PostgreSQL."""
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        directory = Path(name)
        directory.chmod(0o777)
        with container(PATRONI_IMAGE, ("sh", "-c", START), {}, "-v", f"{name}:/socket") as made:
            docker("start", made)
            wait_for("ready to accept connections", made, 60)
            yield directory


@pytest.fixture
def cluster(server: Path, monkeypatch: pytest.MonkeyPatch) -> RealCluster:
    """The same, without the previous test's databases and roles."""
    found = RealCluster(server)
    monkeypatch.setattr(sql, "connect", found.login)
    databases = found.execute("select datname from pg_database where datname !~ '^(template|postgres)'")
    found.execute("\n".join(f"drop database {name} with (force)" for (name,) in databases) or "select 1")
    roles = found.execute("select rolname from pg_roles where rolname !~ '^(pg_|kb_admin)'")
    found.execute("\n".join(f"drop owned by {name}\ndrop role {name}" for (name,) in roles) or "select 1")
    return found


__all__ = ["RealCluster", "cluster", "server"]
