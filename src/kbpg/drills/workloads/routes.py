"""How the workloads connect: as `kbpg uri` prints it, or straight to PostgreSQL for the control run."""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from kbpg.common.errors import Refused
from kbpg.common.secret import Secret
from kbpg.credentials.model import Credentials
from kbpg.engine.context import Context
from kbpg.engine.transport.sql import short_error_message
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import DRILL_DATABASE
from kbpg.services.client_sessions import DRILL_APPLICATION
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri

Connection = psycopg.Connection[Any]


@dataclass(frozen=True)
class Route:
    """A libpq connection string, including the password."""

    conninfo: Secret

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        """Open an autocommit connection. Raises `ConnectionError` if the login fails."""
        try:
            connection = psycopg.connect(
                self.conninfo.reveal(),
                application_name=DRILL_APPLICATION,
                autocommit=True,
                prepare_threshold=None,
            )
        except psycopg.OperationalError as error:
            raise ConnectionError(f"could not connect: {short_error_message(error)}") from error
        with closing(connection):
            yield connection

    def with_options(self, **options: str) -> Route:
        return Route(Secret(make_conninfo(self.conninfo.reveal(), **options)))


Routes = Mapping[UriKind, Route]


def printed_route(
    inventory: Inventory, credentials: Credentials, kind: UriKind, database: str | None = None
) -> Route:
    """Return the URI that `kbpg uri` prints. `database` defaults to the application's."""
    endpoint = Endpoint.from_inventory(inventory, credentials, kind, database=database, show_password=True)
    return Route(Secret(format_libpq_uri(endpoint)))


def proxy_routes(context: Context) -> Routes:
    return {
        kind: printed_route(context.inventory, context.credentials, kind, _database(context, kind))
        for kind in UriKind
    }


def control_routes(context: Context, primary: str) -> Routes:
    """Return the same settings with the address of the primary, or of a replica for the read-only routes."""
    replica = next((name for name in context.topology.current if name != primary), primary)
    addresses = {host.name: str(host.address) for host in context.db_hosts}
    return {
        kind: route.with_options(
            host=addresses[replica if is_read_only(kind) else primary],
            port=str(context.inventory.ports.postgresql),
            dbname=_database(context, kind),
        )
        for kind, route in proxy_routes(context).items()
    }


def require_direct_access(context: Context, routes: Routes) -> None:
    """Raise `Refused` unless PostgreSQL admits this machine on the routes of the control run."""
    cluster = context.inventory.cluster
    for kind in (UriKind.DIRECT, UriKind.READ_ONLY):
        try:
            with routes[kind].with_options(dbname=cluster.database).connect():
                pass
        except ConnectionError as error:
            raise Refused(
                f"--control connects from this machine straight to PostgreSQL, but {error}",
                hint=f"add `roles: [{{name: {cluster.app_user}, direct_from: [THIS_MACHINE'S_ADDRESS]}}]` "
                "to the inventory, and run kbpg apply-all",
            ) from error


def is_read_only(kind: UriKind) -> bool:
    return kind in (UriKind.READ_ONLY, UriKind.READ_ONLY_POOLED)


def _database(context: Context, kind: UriKind) -> str:
    """PgBouncer has no read-only name for the drill database, so that route uses the application's."""
    return context.inventory.cluster.database if kind is UriKind.READ_ONLY_POOLED else DRILL_DATABASE
