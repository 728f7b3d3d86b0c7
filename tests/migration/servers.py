"""Local PostgreSQL servers, and the agent's commands in the order in which kbpg runs them."""

import io
import json
import os
import re
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import psycopg
import pytest

from kbpg.on_host.codec import to_json
from kbpg.on_host.migration import messages, pg_upgrade
from kbpg.on_host.migration.commands import HANDLERS
from kbpg.on_host.migration.server import Server
from kbpg.on_host.protocol import AgentError

NOBODY = 65534
AS_OWNER = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"] * (os.geteuid() == 0)
"""PostgreSQL refuses to run as root."""
SETTINGS = """include 'postgresql.base.conf'
listen_addresses = ''
fsync = off
wal_level = logical
wal_retrieve_retry_interval = 20ms
max_replication_slots = 20
max_wal_senders = 20
max_worker_processes = 20
max_logical_replication_workers = 15
shared_buffers = 16MB
"""


def programs(major):
    """script/test installs the second location."""
    for prefix in ("/usr/lib/postgresql", f"/var/tmp/kbpg-postgresql-{os.geteuid()}"):
        if (found := Path(prefix, str(major), "bin/initdb")).exists():
            return found.resolve().parent
    return pytest.skip(f"needs PostgreSQL {major}")


def give_to_server(path):
    if AS_OWNER:
        os.chown(path, NOBODY, NOBODY)


def call(request):
    """Answer a request as it is transmitted, and close the connections that are left to the end of the process."""
    received = request.parse(request.argv()[1:], request.stdin)
    connect = Server.connect
    with (
        ExitStack() as stack,
        patch.object(Server, "connect", lambda *a, **k: stack.enter_context(closing(connect(*a, **k)))),
    ):
        try:
            reply = HANDLERS[request.command].function(received)
        except AgentError as error:
            error.add_note("\n".join(error.detail))
            raise
    return request.parse_reply(json.loads(json.dumps(to_json(reply))))


def verify(request):
    call(messages.AwaitComparison())
    verified = call(request)
    call(messages.ForgetComparison())
    return verified


class Node:
    def __init__(self, directory, major):
        self.directory, self.major, self.data = directory, major, directory / "pgdata"
        self.parameters = {"host": str(directory), "user": "admin", "dbname": "postgres"}
        directory.mkdir()
        give_to_server(directory)

    def run(self, *argv):
        environment = {**os.environ, "PATH": f"{programs(self.major)}:{os.environ['PATH']}"}
        done = subprocess.run(
            [*AS_OWNER, *argv],
            cwd=self.directory,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def initialize(self):
        """Create the database `app`, whose owner may replicate and disconnect others."""
        self.run(
            "initdb", self.data, "-U", "admin", "-E", "UTF8", "--locale=C.UTF-8", "-N", "--wal-segsize=1"
        )
        (self.data / "postgresql.conf").rename(self.data / "postgresql.base.conf")
        (self.data / "postgresql.conf").write_text(SETTINGS)
        self.start()
        self.sql("create role owner login replication in role pg_signal_backend", "admin", "postgres")
        self.sql("create database app owner owner", "admin", "postgres")
        self.stop("fast")

    def start(self, options=""):
        self.run("pg_ctl", "-D", self.data, "-l", "log", "-o", f"-k {self.directory} {options}", "start")

    def stop(self, mode="immediate"):
        if (self.data / "postmaster.pid").exists():
            self.run("pg_ctl", "-D", self.data, "-m", mode, "stop")

    def connect(self, user="owner", database="app", **more):
        return psycopg.connect(host=str(self.directory), user=user, dbname=database, autocommit=True, **more)

    def sql(self, statements, user="owner", database="app"):
        """Return the rows of the last statement. The superuser overrides the read-only default."""
        with self.connect(
            user, database, options="-c default_transaction_read_only=off" * (user == "admin")
        ) as each:
            cursor = each.execute(statements)
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description else None

    def admin(self, statements):
        return self.sql(statements, "admin")

    def dump(self, major, *options):
        """Return the sorted lines from the pg_dump of this version, without kbpg's objects."""
        argv = [
            programs(major) / "pg_dump",
            "-h",
            self.directory,
            "-U",
            "admin",
            "-N",
            "kbpg_*",
            *options,
            "app",
        ]
        text = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
        return sorted(
            each for each in text.split("\n") if not re.match(r"$|--|\\(un)?restrict|.*kbpg_", each)
        )

    def image_files(self):
        shared, libraries = self.run("pg_config", "--sharedir", "--pkglibdir").split()
        return [
            each.name for place in (Path(shared, "extension"), Path(libraries)) for each in place.iterdir()
        ]


def by_id(obstacles, blocking):
    return {each.id: list(each.objects) for each in obstacles if each.blocking == blocking}


class LiveUpgrade:
    """`source` serves clients, and `target` follows it. `new` has no data until `prepare`."""

    def __init__(self, old, new):
        self.old, self.new = self.source, self.target = old, new

    def check(self, mode="live", hosts=3, blocking=True):
        image = messages.Image(self.new.major, self.new.image_files())
        return by_id(
            call(messages.CheckUpgrade(server=self.old.parameters, mode=mode, hosts=hosts, image=image)),
            blocking,
        )

    def prepare(self):
        assert self.check() == {}
        names = call(messages.Publish(server=self.old.parameters))
        self.slots = {name: f"kbpg_upgrade_{number}" for number, name in enumerate(names)}
        self._create_slots(self.old)
        self._subscribe(self.new, self.old, self._convert_replica())
        self._create_slots(self.new)
        self._subscribe(self.old, self.new)
        call(messages.Analyze(server=self.new.parameters))

    def _convert_replica(self):
        old, new, run = self.old, self.new, pg_upgrade._run
        old.run("pg_basebackup", "-h", old.directory, "-U", "admin", "-D", new.data, "-c", "fast", "-N")
        (new.data / "standby.signal").touch()
        give_to_server(new.data / "standby.signal")
        paths = {name: new.directory / name for name in ("NEW", "REPLACED", "LOG")}
        config = {"postgresql": {"parameters": {"max_replication_slots": 20}}}
        settings = messages.ConversionSettings(old.major, new.major, "admin", config)

        def as_owner(argv, *logs):
            return run([*AS_OWNER, *argv, *["--no-sync"] * (argv[0].name == "pg_upgrade")], *logs)

        with (
            patch.multiple(pg_upgrade, DATA=new.data, SOCKETS=new.directory, _run=as_owner, **paths),
            patch.object(pg_upgrade.Conversion, "program", lambda _, major, name="": programs(major) / name),
            patch("sys.stdin", io.StringIO("patroni\n")),  # the output of `docker stop`
        ):
            call(messages.Initialize(settings))
            position = call(messages.Convert(settings, replica=True))
        new.start()
        return position

    def _create_slots(self, node):
        for database, slot in self.slots.items():
            node.sql(f"select pg_create_logical_replication_slot('{slot}', 'pgoutput')", "admin", database)

    def _subscribe(self, node, source, start=""):
        call(
            messages.Subscribe(
                server=node.parameters, source=source.parameters, slots=self.slots, start=start
            )
        )

    @property
    def _link(self):
        return messages.UpgradeLink(self.source.parameters, self.target.parameters, list(self.slots))

    def verify(self, **options):
        return verify(messages.VerifyUpgrade(self._link, **options))

    def cut_over(self, meanwhile=lambda: None, **options):
        """`meanwhile` runs after all preparations, just before the source is closed."""
        verified = self.verify(**options)
        with patch("sys.stdin", SimpleNamespace(readline=lambda: [meanwhile()])):
            assert call(messages.CutOver(self._link, seal=verified.seal))
        self.source, self.target = self.target, self.source
        self._subscribe(self.target, self.source)
        return verified

    def resync(self):
        call(messages.StopFollowing(self._link))
        return call(messages.Resync(self._link))

    def end(self):
        for node in (self.target, self.source):
            call(messages.CleanUp(server=node.parameters))


class LiveImport:
    """From `app` on `old` into `app` on `new`. Set `slot` to "" for an offline import."""

    def __init__(self, old, new):
        self.old, self.new = self.source, self.target = old, new
        self.user, self.slot, self.keep_roles = "owner", "kbpg_import_1", False

    @property
    def _link(self):
        source = {**self.old.parameters, "user": self.user, "dbname": "app"}
        return messages.ImportLink(source, self.new.parameters, "app", self.slot, self.keep_roles)

    def _call(self, request):
        with patch.dict(os.environ, PATH=f"{programs(self.new.major)}:{os.environ['PATH']}"):
            return call(request)

    def check(self, blocking=True):
        request = messages.CheckImport(
            source=self._link.source,
            files={},
            target=self.new.parameters,
            into="app",
            mode="import" if self.slot else "offline",
            keep_roles=self.keep_roles,
            image_files=self.new.image_files(),
        )
        return by_id(self._call(request).obstacles, blocking)

    def prepare(self):
        assert self.check() == {}
        self._call(messages.CopyDatabase(self._link, jobs=2))

    def verify(self, **options):
        return verify(messages.VerifyImport(self._link, **options))

    def close_source(self, verified):
        self._call(messages.CloseSource(self._link, seal=verified.seal, read_only=None))

    def cut_over(self, meanwhile=lambda: None, **options):
        verified = self.verify(**options)
        meanwhile()
        if self.slot:
            self.close_source(verified)
        self._call(messages.ReplaceTarget(self._link))
        self.end()
        return verified

    def end(self, abort=False):
        self._call(messages.DiscardCopy(self._link))
        if abort:
            self._call(messages.ReopenSource(self._link, read_only=None))
        self._call(messages.CleanSource(self._link))


def on_target(migration, statement):
    database = "app" if isinstance(migration, LiveUpgrade) else "kbpg_import"
    return migration.target.sql(statement, "admin", database)


def refusal(action, *arguments, **options):
    """Return the text of the error that `action` must raise."""
    with pytest.raises(AgentError) as caught:
        action(*arguments, **options)
    return "\n".join([str(caught.value), *caught.value.detail, caught.value.hint or ""])
