"""The drill database. The application's role may add objects to it, but cannot replace those that kbpg reads."""

from dataclasses import replace

from psycopg.sql import SQL, Composed, Identifier

from kbpg.drills.workload import TABLE
from kbpg.engine.context import Context
from kbpg.engine.transport.sql import SAFE_SEARCH_PATH, Login
from kbpg.inventory.types import DRILL_DATABASE


def superuser_login(context: Context) -> Login:
    """Its statements must name the schema `public`."""
    login = context.superuser_login(DRILL_DATABASE)
    return replace(login, settings={**login.settings, **SAFE_SEARCH_PATH})


def recreate_database(app_user: str) -> list[Composed]:
    name = Identifier(DRILL_DATABASE)
    return [
        SQL("drop database if exists {} with (force)").format(name),
        SQL("create database {}").format(name),
        SQL("grant all on database {} to {}").format(name, Identifier(app_user)),
    ]


def recreate_table(app_user: str) -> list[Composed]:
    table = Identifier("public", TABLE)
    return [
        SQL("drop table if exists {}").format(table),
        SQL("create table {} (client int not null, n int not null)").format(table),
        # Deliberately not unique, so that a duplicated row can be detected
        SQL("create index on {} (client, n)").format(table),
        SQL("grant select, insert on {} to {}").format(table, Identifier(app_user)),
    ]
