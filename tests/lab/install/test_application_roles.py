"""An application changes its password by the manual's procedure, and its database gets another owner."""

import re
import shlex
import threading
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
import yaml
from tests.lab.commands import run
from tests.lab.harness import killed_on_exit

MANUAL = (Path(__file__).parents[3] / "docs/credentials.md").read_text()
PROCEDURE = MANUAL.partition("### Change an application's password without an outage")[2].partition("###")[0]
READER = {"name": "reader", "grants": [{"on": "shop.public", "access": "read"}]}
PORTS = ("--pooled", "--direct")


class Application:
    """Connects for every request, alternately through PgBouncer and to the primary's port."""

    def __init__(self, cluster, uris):
        self._cluster = cluster
        self._uris = uris
        self._stopped = threading.Event()
        self.requests = 0
        self.errors = []

    def deploy(self, uris):
        """Return when no request uses the former connection strings."""
        self._uris = uris
        self.await_requests()

    def await_requests(self):
        enough = self.requests + 10
        self._cluster.until(lambda: self.errors or self.requests >= enough, 60, "requests")
        assert self.errors == []

    def _serve(self):
        while not self._stopped.wait(0.05):
            try:
                execute(self._uris[self.requests % len(PORTS)], "insert into requests default values")
                self.requests += 1
            except psycopg.Error as error:
                self.errors.append(str(error))

    @contextmanager
    def running(self):
        thread = threading.Thread(target=self._serve)
        thread.start()
        try:
            yield self
        finally:
            self._stopped.set()
            thread.join()


def execute(uri, statement):
    with psycopg.connect(uri, autocommit=True, prepare_threshold=None) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def uris_from(cluster, command):
    """Run a printed `kbpg uri` command for each port."""
    words = shlex.split(command)
    return [run(cluster, *words[words.index("uri") :], port).out.strip() for port in PORTS]


def uris_of(cluster, role):
    return uris_from(cluster, f"kbpg uri --role {role} --database shop --show-password")


def add_roles(cluster, *roles):
    cluster.edit(roles=[*cluster.settings["roles"], *roles])


def assert_rejected(uris):
    for uri in uris:
        with pytest.raises(psycopg.OperationalError, match="authentication failed"):
            execute(uri, "select 1")


def test_a_password_is_replaced_without_a_failed_request(cluster):
    second_role = yaml.safe_load(re.search(r"- (\{name: .*)", PROCEDURE)[1])
    show_second, rotate_first = re.findall(r"(?m)^ +(kbpg .*)", PROCEDURE)
    run(cluster, "--yes", "app", "shop")
    first = uris_of(cluster, "shop")
    execute(first[0], "create table requests (id serial)")

    with Application(cluster, first).running() as application:
        application.await_requests()
        add_roles(cluster, second_role, READER)
        cluster.apply()
        second = uris_from(cluster, show_second)
        application.deploy(second)
        for number, uri in enumerate(second):
            execute(uri, f"create table migrated_{number} (n int)")

        rotated = run(cluster, "--yes", *shlex.split(rotate_first)[1:])
        application.await_requests()
        assert_rejected(first)
        application.deploy(uris_from(cluster, re.search(r"kbpg .*uri --role .*", rotated.output)[0]))
        run(cluster, "--yes", "credentials", "rotate", "role", "shop_b")
        application.await_requests()
        assert_rejected(second)

    assert application.errors == []
    reader = uris_of(cluster, "reader")[0]
    assert execute(reader, "select count(*) from requests") == [(application.requests,)]
    assert execute(reader, "table migrated_0 union all table migrated_1") == []
    owners = "select distinct tableowner::text from pg_tables where schemaname = 'public'"
    assert execute(reader, owners) == [("shop",)]
    cluster.assert_healthy()


def test_the_owner_changes_after_a_migration_has_committed(cluster):
    run(cluster, "--yes", "app", "shop")
    _, direct = uris_of(cluster, "shop")
    execute(direct, "create table orders (id serial)")
    add_roles(cluster, {"name": "store"}, READER)
    cluster.edit(databases=[{"name": "shop", "owner": "store"}])
    assert "store gets the objects of shop in database shop" in run(cluster, "plan", code=3).output

    with psycopg.connect(direct) as migration:
        migration.execute("alter table orders add note text")
        waiters = "select exists (select from pg_locks where not granted and relation = 'orders'::regclass)"
        with killed_on_exit(cluster.start("apply-all", "--yes")) as applying:
            cluster.until(lambda: migration.execute(waiters).fetchone()[0], 300, "a lock wait", interval=0.05)
            migration.commit()
            output = "".join(applying.communicate(timeout=300))
    assert applying.returncode == 0, output

    execute(uris_of(cluster, "store")[0], "insert into orders (note) values ('new')")
    assert execute(uris_of(cluster, "reader")[0], "select note from orders") == [("new",)]
    cluster.assert_healthy()
