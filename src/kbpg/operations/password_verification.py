"""Verify that each new password is accepted, and the old one rejected.

Each endpoint is tried with the new password until it is accepted, and then with the old one until it is rejected.
Retries are needed: a reload waits for Patroni's next HA cycle, and a replica replays ALTER ROLE with a delay.
"""

import http.client
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from dataclasses import dataclass
from functools import partial
from typing import Any

lazy import psycopg

from kbpg.cluster.catalog import DATABASES_QUERY
from kbpg.cluster.patroni_change import UNAUTHORIZED
from kbpg.common.errors import HostError, NotConverged
from kbpg.common.parallel import parallel_map, run_in_background
from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.credentials.model import PASSWORDS, Credentials, role_password_name
from kbpg.credentials.rotation import arguments_for_variables
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown, merge_facts
from kbpg.engine.model import POLL_INTERVAL, Runtime
from kbpg.engine.transport import rest, sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import Login
from kbpg.inventory.access_rules import default_database
from kbpg.inventory.pooler_processes import pooler_processes
from kbpg.inventory.types import POOLER_ROLE, READ_SUFFIX
from kbpg.operations.access import accepts_password_on_proxy
from kbpg.services import pgbouncer
from kbpg.services.consensus import consensus_store
from kbpg.services.layout import REPLICATION_USER, REWIND_USER
from kbpg.services.patroni import (
    REST_USER,
)
from kbpg.services.sql_facts import RowsFact
from kbpg.services.tls_change import is_plaintext_allowed
from kbpg.steps.resources.patroni import RELOAD_MARGIN

WORKERS = 16
"""Number of endpoints that are tested concurrently."""
_CONSOLE = "show version"

PasswordTest = Callable[[Secret], bool]
"""Returns whether a password is accepted. Raises `NotKnown` or `HostError` if the attempt is inconclusive."""


@dataclass(frozen=True)
class LoginEndpoint:
    """A place to log in: the credentials file key of its password, the host and service, and how to test it."""

    name: str
    host: str
    service: str
    accepts: PasswordTest
    address: str | None = None
    """That of one PgBouncer process, if there are several."""


def verify_passwords(runtimes: Sequence[Runtime], names: Collection[str]) -> list[str]:
    """Test every endpoint of the passwords `names`, and return one line per password.

    Raises `NotConverged` with each endpoint that, at the timeout, rejects the new password or accepts the old one.
    """
    context = runtimes[0].context
    new = context.credentials.values()
    old = (context.credentials.previous or context.credentials).values()
    deadline = 2 * context.inventory.timers.loop_wait + RELOAD_MARGIN
    endpoints = [
        endpoint
        for runtime in runtimes
        for name in names
        for endpoint in _endpoints_for_password(runtime, name)
        if endpoint.host in runtime.context.scope
    ]
    tried = parallel_map(
        lambda endpoint: _check_endpoint(endpoint, new[endpoint.name], old[endpoint.name], deadline),
        endpoints,
        limit=WORKERS,
    )
    wrong = [
        f"{endpoint.host}: {endpoint.service}: {why}"
        for endpoint, why in zip(endpoints, tried, strict=True)
        if why
    ]
    if wrong:
        raise NotConverged("could not verify the new passwords", detail=wrong)
    counts = {name: sum(endpoint.name == name for endpoint in endpoints) for name in names}
    return [
        f"{word}: the new password is accepted, the old one rejected ({counts[name]} endpoints)"
        if counts[name]
        else f"{word}: the password has changed, but no proxy accepts a password for this role"
        if role_for_password_key(context.credentials, name)
        else f"{word}: the password has changed, but no service uses it"
        for name, word in zip(names, arguments_for_variables(names), strict=True)
    ]


def _check_endpoint(endpoint: LoginEndpoint, new: Secret, old: Secret, deadline: float) -> str:
    """Return what is still wrong with an endpoint after `deadline` seconds, or ""."""
    ends = time.monotonic() + deadline
    return _await_login_result(endpoint, new, ends, expected=True) or (
        _await_login_result(endpoint, old, ends, expected=False) if old != new else ""
    )


def _await_login_result(endpoint: LoginEndpoint, password: Secret, ends: float, *, expected: bool) -> str:
    which = "the new password" if expected else "the old password"
    for _ in Poll(ends - time.monotonic(), POLL_INTERVAL):
        try:
            if endpoint.accepts(password) is expected:
                return ""
            why = f"{which} is {'rejected' if expected else 'still accepted'}"
        except (NotKnown, HostError) as error:
            why = f"could not test {which}: {error.reason}"
    return why


# --- PgBouncer's keys ---
# It logs in to PostgreSQL with the SCRAM keys of the role's last client. After a new password they are useless: a
# pool that grows then disconnects its waiting clients.


POOL_LOGIN_TIMEOUT = 3.0
"""Seconds. A paused pool that has had no server yet does not finish a login, but has the keys within milliseconds."""


def pools_in_use(runtime: Runtime, names: Collection[str]) -> list[LoginEndpoint]:
    """Return a login, without a query, for each pool that has clients with one of the passwords `names`."""
    context = runtime.context
    fact = _pools_fact(runtime.context)
    credentials = context.credentials
    port = context.inventory.ports.pgbouncer
    name_of = {role_for_password_key(credentials, name): name for name in names}
    if "POSTGRES_SUPERPASS" in names:
        name_of[credentials.superuser] = "POSTGRES_SUPERPASS"
    facts = runtime.refresh_facts(dict.fromkeys(context.proxy_names, (fact,)))
    return [
        _sql_endpoint(
            runtime,
            name_of[pool["user"]],
            proxy,
            pool["user"],
            pool["database"],
            port,
            query="",
            address=pool["process"].address,
        )
        for proxy in context.proxy_names
        for pool in facts.get_or_none(fact, proxy) or ()
        if pool["user"] in name_of and (int(pool["cl_active"]) or int(pool["cl_waiting"]))
        if accepts_password_on_proxy(context.inventory, proxy, port, pool["user"], pool["database"])
    ]


def log_in_to_pools(runtime: Runtime, names: Collection[str]) -> None:
    """Give each PgBouncer process the keys of the new passwords. A failure is left for the verification to report.

    A role's pools share its keys, so the first login that finishes is enough.
    """
    pools = pools_in_use(runtime, names)
    passwords = runtime.context.credentials.values()
    ends = time.monotonic() + POOL_LOGIN_TIMEOUT
    logins = defaultdict(list)
    for pool in pools:
        log_in = partial(_await_login_result, pool, passwords[pool.name], ends, expected=True)
        logins[pool.host, pool.address, pool.name].append(run_in_background(log_in))
    for alternatives in logins.values():
        wait(alternatives, max(0.0, ends - time.monotonic()), FIRST_COMPLETED)


def _pools_fact(context: Context) -> pgbouncer.PoolsFact:
    return pgbouncer.PoolsFact(pgbouncer.console_login(context))


# --- Login endpoints ---


def _endpoints_for_password(runtime: Runtime, name: str) -> Iterator[LoginEndpoint]:
    context = runtime.context
    ports = context.inventory.ports
    own = context.credentials
    on_servers = {
        "POSTGRES_SUPERPASS": (own.superuser, sql.PING),
        "POSTGRES_REPLICATION_PASS": (REPLICATION_USER, ""),
        "POSTGRES_REWIND_PASS": (REWIND_USER, sql.PING),
    }
    if name in on_servers:
        user, query = on_servers[name]
        for host in context.topology.current:
            yield _sql_endpoint(runtime, name, host, user, "postgres", ports.postgresql, query)
    elif name == "PATRONI_REST_PASS":
        for host in context.db_names_within_limit:
            yield LoginEndpoint(
                name,
                host,
                "Patroni's REST API",
                partial(_rest_api_accepts_password, context, runtime.hosts[host]),
            )
    elif name == "RAFT_PASS":
        store = consensus_store(context)
        for host in (each for each in store.member_hosts if each in context.scope):
            yield LoginEndpoint(name, host, store.title, partial(store.accepts_password, runtime.hosts[host]))
    elif name == "PGBOUNCER_AUTH_PASS":
        for proxy in context.proxy_names:
            yield from _pooled_endpoints(runtime, name, proxy, POOLER_ROLE, "pgbouncer", _CONSOLE)
            yield from _pooled_endpoints(runtime, name, proxy, POOLER_ROLE, "postgres")
    elif user := role_for_password_key(own, name):
        yield from _application_role_endpoints(runtime, name, user)


def role_for_password_key(own: Credentials, name: str) -> str:
    """Return the application role or inventory role that has this password key, or ""."""
    users = {role_password_name(role): role for role in own.roles}
    return users.get(name, own.app_user if PASSWORDS.get(name) == "app_password" else "")


def _application_role_endpoints(runtime: Runtime, name: str, user: str) -> Iterator[LoginEndpoint]:
    """Yield the endpoints of a role: bypassing PgBouncer, and through each of the role's pools.

    A database that is missing or invalid is skipped, although its pools remain. So are logins that the access rules
    reject.
    """
    context = runtime.context
    inventory = context.inventory
    pools = _pools_fact(context)
    there = RowsFact(context.superuser_login(), "open databases", DATABASES_QUERY, live=True)
    facts = runtime.refresh_facts(
        merge_facts(dict.fromkeys(context.proxy_names, (pools,)), dict.fromkeys(context.db_names, (there,)))
    )
    existing = {row[0] for host in context.topology.current for row in facts.get_or_none(there, host) or ()}
    own = default_database(inventory, user)
    if own not in existing:
        own = "postgres"
    for proxy in context.proxy_names:
        rows = facts.get_or_none(pools, proxy) or ()
        pooled = [row["database"] for row in rows if row["user"] == user]
        used = [database for database in pooled if database.removesuffix(READ_SUFFIX) in existing]
        if accepts_password_on_proxy(inventory, proxy, inventory.ports.primary, user, own):
            yield _sql_endpoint(runtime, name, proxy, user, own, inventory.ports.primary)
        for database in dict.fromkeys((own, *used)):
            if accepts_password_on_proxy(inventory, proxy, inventory.ports.pgbouncer, user, database):
                yield from _pooled_endpoints(runtime, name, proxy, user, database)


def _pooled_endpoints(
    runtime: Runtime, name: str, proxy: str, user: str, database: str, query: str = sql.PING
) -> Iterator[LoginEndpoint]:
    """Yield an endpoint for each PgBouncer process. A rotation starts only if the inventory has been applied."""
    inventory = runtime.context.inventory
    for process in pooler_processes(inventory.pgbouncer.processes):
        yield _sql_endpoint(
            runtime, name, proxy, user, database, inventory.ports.pgbouncer, query, process.address
        )


def _sql_endpoint(
    runtime: Runtime,
    name: str,
    host: str,
    user: str,
    database: str,
    port: int,
    query: str = sql.PING,
    address: str | None = None,
) -> LoginEndpoint:

    def accepts_password(password: Secret) -> bool:
        try:
            return sql.accepts_password(
                runtime.hosts[host],
                Login(user, password, database, port, address=address),
                query,
                pooled=port == runtime.context.inventory.ports.pgbouncer,
                replication=user == REPLICATION_USER,
                seconds=sql.CONNECT_TIMEOUT,
            )
        except (OSError, psycopg.Error) as error:
            raise NotKnown(sql.short_error_message(error)) from error

    place = f"{address}:{port}" if address else f"port {port}"
    return LoginEndpoint(name, host, f"{user} in {database}, {place}", accepts_password, address)


def _rest_api_accepts_password(context: Context, host: Reader, password: Secret) -> bool:
    """Send Patroni a PATCH that changes nothing, with only this password."""
    body: dict[str, Any] = {"kbpg_wakes_patroni": None}
    port = context.inventory.ports.patroni
    login = (REST_USER, password)
    try:
        answer = rest.request(
            host,
            "PATCH",
            port,
            "/config",
            body,
            login=login,
            in_clear=partial(is_plaintext_allowed, context, host),
        )
    except (OSError, http.client.HTTPException) as error:
        raise NotKnown(str(error) or type(error).__name__) from error
    if answer.status != UNAUTHORIZED and answer.status >= 300:
        raise NotKnown(f"Patroni responded with HTTP {answer.status}")
    return answer.status != UNAUTHORIZED
