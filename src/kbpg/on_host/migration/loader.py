"""The temporary login with which pg_restore loads an import. With only `--role`, a function could reset the role."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.sql import Identifier

from kbpg.on_host.migration.catalog import extension_data
from kbpg.on_host.migration.import_roles import PROVISIONAL
from kbpg.on_host.migration.server import Server
from kbpg.on_host.own_sessions import OWN_SETTINGS, format_options
from kbpg.on_host.protocol import AgentError

LOADER = "kbpg_import"
"""pg_hba.conf admits this role on the socket, to the database of the same name."""

_CREATE = f"""
set local password_encryption = 'scram-sha-256';
create role {LOADER} login password {{2}} in role {{1}};
comment on role {LOADER} is '{PROVISIONAL}';
alter role {LOADER} set temp_file_limit = -1;
revoke connect on database {{0}} from public, {{1}};
grant connect on database {{0}} to {LOADER};
alter database {{0}} connection limit -1"""
_DROP = f"""
alter database {{0}} connection limit 0;
grant connect on database {{0}} to public, {{1}};
reassign owned by {LOADER} to {{1}};
drop owned by {LOADER};
drop role {LOADER}"""
_GRANTS = f"""
select format('grant usage on schema %s to {LOADER}; grant select, %s on %s to {LOADER}',
              relnamespace::regnamespace, case relkind when 'S' then 'update' else 'insert' end, oid::regclass)
  from pg_class where oid = any({{}}::text[]::regclass[])"""


@contextmanager
def login_for(target: Server, database: str, owner: str | None) -> Iterator[str]:
    """Yield the connection string of a member of `owner`, or the superuser's without one.

    After an error, the role is dropped together with the copy.
    """
    if owner is None:
        settings = OWN_SETTINGS | {"temp_file_limit": "-1"}  # for index builds
        yield make_conninfo(target.conninfo(database), options=format_options(settings))
        return
    copy = target.database(database)
    password = secrets.token_hex()
    copy.run(_CREATE, Identifier(database), Identifier(owner), password)
    for statement in copy.column(_GRANTS, list(extension_data(copy))):
        copy.run(statement)
    with tempfile.NamedTemporaryFile("w", encoding="utf-8") as passfile:
        passfile.write(f"*:*:*:*:{password}\n")
        passfile.flush()
        conninfo = make_conninfo(
            target.conninfo(database),
            user=LOADER,
            passfile=passfile.name,
            options=format_options(OWN_SETTINGS),
        )
        _require_login(conninfo)
        yield conninfo
    for oid in copy.column("select oid from pg_largeobject_metadata"):  # REASSIGN would lock all at once
        copy.run("alter large object {} owner to {}", oid, Identifier(owner))
    copy.run(_DROP, Identifier(database), Identifier(owner))


def _require_login(conninfo: str) -> None:
    try:
        psycopg.connect(conninfo).close()
    except psycopg.OperationalError as error:
        raise AgentError(
            f"could not log in as role {LOADER}, which loads the copy",
            str(error).splitlines(),
            "run kbpg apply-all, which adds it to pg_hba.conf, and start the import again",
        ) from error
