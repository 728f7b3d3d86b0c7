"""Acceptance checks of client access: connection strings, authentication, query cancellation and TLS."""

import secrets
import socket
import ssl
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import psycopg

from kbpg.common.secret import Secret
from kbpg.common.wait import Poll
from kbpg.credentials.certificate_store import describe_insecure_mode
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED, Login
from kbpg.engine.transport.tunnel import PortForward, wrap_with_tls
from kbpg.health.acceptance.attempts import AttemptFailed, attempt_each
from kbpg.health.acceptance.check import (
    AcceptanceCheck,
    CheckOutcome,
    CheckVerdict,
    failed_verdict,
    verdict_from_problems,
)
from kbpg.health.acceptance.subject import AcceptanceSubject, Place, make_pgbouncer_config_fact
from kbpg.inventory.access_rules import custom_records, pgbouncer_auth_type
from kbpg.inventory.hba import CERT, LDAP
from kbpg.inventory.types import STREAM_ROLE, read_only_database_name
from kbpg.services import pgbouncer
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri

# --- PostgreSQL startup handshake ---
# Implemented here because libpq hides which authentication method the server requests. The messages are those of the
# PostgreSQL manual, 53.7 ("Message Formats"). No real password is ever sent.


PROTOCOL_VERSION = 3 << 16
SSL_REQUEST_CODE = 80877103
HANDSHAKE_TIMEOUT = 5.0
"""Seconds to wait for each response."""
MAX_MESSAGE_BYTES = 1 << 16
"""Bytes; these messages are under 200."""
AUTH_METHODS_BY_CODE = {0: "trust", 3: "password", 5: "md5", 7: "gss", 9: "sspi", 10: "SASL"}
"""Authentication request codes. AuthenticationOk (0) requests nothing, which pg_hba.conf calls trust."""
DUMMY_PASSWORD = "not-a-password"  # noqa: S105


@dataclass(frozen=True)
class AuthRequest:
    """The authentication method and SASL mechanisms that a server requested, and its reply to a plaintext password.

    `refusal` is the SQLSTATE and message with which it rejected that password, "" if it did not.
    """

    kind: str
    mechanisms: tuple[str, ...]
    refusal: str

    @property
    def is_scram_only(self) -> bool:
        """Return whether the server offers only SCRAM and rejects a plaintext password."""
        is_scram = all(name.startswith("SCRAM-SHA-256") for name in self.mechanisms)
        return self.kind == "SASL" and bool(self.mechanisms) and is_scram and bool(self.refusal)

    def __str__(self) -> str:
        refused = (
            f"a plaintext password is refused ({self.refusal})" if self.refusal else "no password was refused"
        )
        return " ".join((self.kind, *self.mechanisms)) + f"; {refused}"


def probe_auth_method(reader: Reader, port: int, user: str, database: str) -> AuthRequest:
    """Start a connection through the host and return the auth request. Raises `AttemptFailed`, OSError, HostError."""
    with reader.open_tcp(port, timeout=HANDSHAKE_TIMEOUT) as plain:
        plain.settimeout(HANDSHAKE_TIMEOUT)
        trust = reader.trust
        stream = (
            negotiate_tls(plain, trust.ssl_context_without_client_cert, reader.address)
            if trust and trust.expects_tls(reader.name, port)
            else plain
        )
        kind, payload = _send_startup_message(stream, user, database)
        if kind == b"E":
            raise AttemptFailed(
                f"connection rejected before authentication: {_parse_error_response(payload)}"
            )
        if kind != b"R" or len(payload) < 4:
            raise AttemptFailed(f"unexpected message of type {kind!r}")
        (code,) = struct.unpack("!i", payload[:4])
        name = AUTH_METHODS_BY_CODE.get(code, f"kind {code}")
        if name != "SASL":
            return AuthRequest(name, (), "")
        mechanisms = tuple(part.decode() for part in payload[4:].split(b"\0") if part)
        return AuthRequest(name, mechanisms, _send_plaintext_password(stream))


def _send_startup_message(stream: socket.socket, user: str, database: str) -> tuple[bytes, bytes]:
    """Send a StartupMessage; return the type and payload of the response."""
    texts = ("user", user, "database", database, "client_encoding", "UTF8")
    body = struct.pack("!i", PROTOCOL_VERSION) + b"".join(text.encode() + b"\0" for text in texts) + b"\0"
    stream.sendall(struct.pack("!i", len(body) + 4) + body)
    return _read_message(stream)


def probe_postgresql_without_tls(reader: Reader, port: int, user: str, database: str) -> str:
    """Return the error, or "" if the connection is accepted. Raises OSError, HostError, `AttemptFailed`."""
    with reader.open_tcp(port, timeout=HANDSHAKE_TIMEOUT) as stream:
        stream.settimeout(HANDSHAKE_TIMEOUT)
        try:
            kind, payload = _send_startup_message(stream, user, database)
        except ConnectionError:
            return "the connection was closed"
    return _parse_error_response(payload) if kind == b"E" else ""


def negotiate_tls(stream: socket.socket, context: ssl.SSLContext, name: str) -> socket.socket:
    """Send an SSLRequest and return the TLS stream. Raises `AttemptFailed` if the server declines, `ssl.SSLError`."""
    stream.sendall(struct.pack("!ii", 8, SSL_REQUEST_CODE))
    if _read_exactly(stream, 1) != b"S":
        raise AttemptFailed("the server does not support TLS")
    return cast("socket.socket", wrap_with_tls(stream, context, name))


def _send_plaintext_password(stream: socket.socket) -> str:
    """Send a dummy plaintext password; return the server's error, "" if there is none."""
    body = DUMMY_PASSWORD.encode() + b"\0"
    stream.sendall(b"p" + struct.pack("!i", len(body) + 4) + body)
    try:
        kind, payload = _read_message(stream)
    except ConnectionError:
        return "the connection was closed"
    return _parse_error_response(payload) if kind == b"E" else ""


def _read_message(stream: socket.socket) -> tuple[bytes, bytes]:
    kind = _read_exactly(stream, 1)
    (length,) = struct.unpack("!i", _read_exactly(stream, 4))
    if not 4 <= length <= MAX_MESSAGE_BYTES:
        raise AttemptFailed("the server does not use the PostgreSQL protocol")
    return kind, _read_exactly(stream, length - 4)


def _read_exactly(stream: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = stream.recv(count - len(data))
        if not piece:
            raise ConnectionResetError("the server closed the connection")
        data += piece
    return data


def _parse_error_response(payload: bytes) -> str:
    fields = {part[:1]: part[1:].decode("utf-8", "replace") for part in payload.split(b"\0") if part}
    return f"{fields.get(b'C', '?')}: {fields.get(b'M', 'no message')}"


# --- Authentication ---


LOGIN_QUERY = sql.PROBE_MARK + "select current_user, pg_catalog.pg_is_in_recovery()"
"""The superuser also runs it, with the search_path that the database's owner has chosen."""
WEAK_AUTH_METHODS = frozenset({"trust", "password", "md5", "ident", "pam", "ldap", "radius"})
"""pg_hba.conf methods that need no password, or send one that can be read or replayed."""


def check_login(subject: AcceptanceSubject, kind: UriKind, *, admin: bool) -> CheckVerdict:
    """Check that the user can log in through every proxy with this kind of connection string."""
    inventory = subject.context.inventory
    ports = inventory.ports
    port = ports.pgbouncer if kind is UriKind.POOLED else ports.primary
    login = subject.login_for_port(port, admin=admin)
    if admin and subject.rejects_superuser(port):
        return _check_rejected(subject, login, "pgbouncer.superuser_access")
    if not admin and subject.rejects_application(port):
        return _check_rejected(subject, subject.context.application_login(port), "its access rule")
    found, problems = _log_in_through_proxies(subject, login)
    wrong = [f"{p}: connected to a replica" for p, (_, replica) in found.items() if replica]
    wrong += [f"{p}: logged in as {who}" for p, (who, _) in found.items() if who != login.user]
    evidence = [
        format_libpq_uri(
            Endpoint.from_inventory(
                inventory, subject.context.credentials, kind, user="superuser" if admin else "app"
            )
        )
    ]
    if inventory.cluster.load_balancer:
        evidence.append(
            f"{inventory.cluster.load_balancer} is not managed by kbpg: tested the proxies behind it"
        )
    evidence += [f"{proxy}: logged in as {who}, accepts writes" for proxy, (who, _) in found.items()]
    return verdict_from_problems(
        [*problems, *wrong], f"{login.user} can log in through {len(found)} proxies", evidence
    )


def _log_in_through_proxies(
    subject: AcceptanceSubject, login: Login
) -> tuple[dict[str, tuple[str, bool]], list[str]]:
    """Log in through every proxy; return (current user, is a replica) by proxy, and the errors."""

    def query_user_and_recovery_state(proxy: str) -> tuple[str, bool]:
        with sql.connect(subject.hosts[proxy], login, pooled=True) as connection:
            who, replica = sql.fetch_rows(connection, LOGIN_QUERY)[0]
        return str(who), bool(replica)

    return subject.try_on_hosts(subject.context.proxy_names, query_user_and_recovery_state)


def _check_rejected(subject: AcceptanceSubject, login: Login, setting: str) -> CheckVerdict:
    """Check that every proxy rejects a login that `setting` forbids."""
    found, reasons = _log_in_through_proxies(subject, login)
    problems = [
        f"{proxy}: {who} can log in, which the inventory forbids" for proxy, (who, _) in found.items()
    ]
    return verdict_from_problems(problems, f"{login.user} is refused, as set by {setting}", reasons)


def check_credentials_file(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the credentials file is complete, and that only its owner can read it and the private keys."""
    path = subject.context.inventory.credentials_path
    found = subject.found
    if found is None:
        return failed_verdict(f"{path}: no such file")
    problems = [f"{', '.join(found.missing_names)} missing"] if found.missing_names else []
    if found.mode != 0o600 and not found.is_encrypted:
        problems.append(
            f"mode is {found.mode:04o}, expected 0600" if found.mode is not None else "mode unknown"
        )
    problems += [describe_insecure_mode(key, mode) for key, mode in subject.context.pki.exposed.items()]
    count = len(found.expected_names)
    evidence = [f"{found.path}, {count - len(found.missing_names)} of {count} entries"]
    evidence += [f"mode {found.mode:04o}"] if found.mode is not None else []
    protection = "encrypted" if found.is_encrypted else "mode 0600"
    return verdict_from_problems(problems, f"all {count} entries present, {protection}", evidence)


def check_wrong_password_refused(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a wrong password is refused on the direct and pooled ports, for each user that may use them."""
    ports = subject.context.inventory.ports
    wrong = Secret(secrets.token_urlsafe(24))
    logins = [
        subject.login_for_port(port, admin=admin)
        for port in (ports.primary, ports.pgbouncer)
        for admin in (False, True)
        if not (admin and subject.rejects_superuser(port))
    ]
    attempts = {
        Place(proxy, each.port, each.user): each for proxy in subject.context.proxy_names for each in logins
    }

    def try_login(place: Place) -> str:
        login = replace(attempts[place], password=wrong, former=None)
        try:
            with sql.connect(subject.hosts[place.host], login, pooled=True):
                return ""
        except psycopg.OperationalError as error:
            return sql.short_error_message(error)

    results, problems = subject.try_on_ports(list(attempts), try_login)
    problems += [f"{place}: a wrong password was accepted" for place, text in results.items() if not text]
    problems += [
        f"{place}: {text}" for place, text in results.items() if text and AUTHENTICATION_FAILED not in text
    ]
    evidence = [f"{place}: {text}" for place, text in results.items() if AUTHENTICATION_FAILED in text]
    return verdict_from_problems(
        problems, f"refused in {len(evidence)} of {len(attempts)} attempts", evidence
    )


def check_scram_only(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that only SCRAM is offered, configured and stored."""
    problems, evidence = _check_hba_rules(subject)
    more, lines = _check_offered_auth_methods(subject)
    weak, stored = _check_password_verifiers(subject)
    problems, evidence = [*problems, *more, *weak], [*evidence, *lines, *stored]
    for proxy in subject.context.proxy_names:
        config, reason = subject.get_fact_or_error(make_pgbouncer_config_fact(subject.context), proxy)
        kind = config.get("auth_type") if config else None
        if kind != pgbouncer_auth_type(subject.context.inventory):
            problems.append(f"{proxy}: PgBouncer's auth_type is {kind or f'unknown: {reason}'}")
        else:
            evidence.append(f"{proxy}: PgBouncer's auth_type is {kind}")
    summary = "every server offers only SCRAM-SHA-256 and refuses a plaintext password"
    exception = ", except for LDAP roles over TLS" if subject.context.inventory.access.ldap else ""
    return verdict_from_problems(problems, summary + exception, evidence)


def _check_hba_rules(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return the weak or invalid pg_hba.conf rules on each node, and the methods in use as evidence."""
    nodes = subject.context.topology.current
    rules, problems = subject.get_fact_on_hosts(subject.snapshot.ask.views.rules, nodes)
    evidence = []
    for name, rows in rules.items():
        methods = [str(row[4]) for row in rows if row[4]]
        problems += [f"{name}: pg_hba.conf: {row[5]}" for row in rows if row[5]]
        problems += [
            f"{name}: pg_hba.conf allows {row[4]} authentication for {row[2]} from {row[3] or row[0]}"
            for row in rows
            if row[4] in WEAK_AUTH_METHODS
            and not (subject.context.inventory.access.ldap and (row[0], row[4]) == ("hostssl", LDAP))
        ]
        counted = ", ".join(f"{methods.count(each)} {each}" for each in sorted(set(methods)))
        evidence.append(f"{name}: pg_hba_file_rules: {counted}")
    return problems, evidence


def _check_offered_auth_methods(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return problems for the servers that offer anything but SCRAM, and evidence for the others."""
    ports = subject.context.inventory.ports
    names = subject.context.proxy_names
    database = subject.context.inventory.cluster.database
    admin = subject.context.credentials.superuser
    places = [
        Place(name, port, subject.login_for_port(port).user)
        for name in names
        for port in (ports.primary, ports.pgbouncer)
    ]
    places += [Place(name, ports.postgresql, admin) for name in subject.context.db_names]
    offers, problems = subject.try_on_ports(
        places, lambda place: probe_auth_method(subject.hosts[place.host], place.port, place.user, database)
    )
    problems += [f"{p} offers {o}" for p, o in offers.items() if not o.is_scram_only]
    return problems, [f"{p} offers {o}" for p, o in offers.items() if o.is_scram_only]


def _check_password_verifiers(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return the login roles without a SCRAM verifier, and the count of those with one as evidence."""
    if subject.snapshot.primary is None:
        return ["could not check the roles: there is no primary"], []
    roles, reason = subject.get_fact_or_error(subject.snapshot.ask.roles, subject.snapshot.primary)
    if roles is None:
        return [f"could not check the roles: {reason}"], []
    able = {name: str(role["verifier"] or "") for name, role in roles.items() if role["login"]}
    if not able.get(STREAM_ROLE):  # it logs in with a certificate
        able.pop(STREAM_ROLE, None)
    if any(record.method in (CERT, LDAP) for record in custom_records(subject.context.inventory)):
        able = {name: verifier for name, verifier in able.items() if verifier}
    weak = [name for name, verifier in able.items() if not verifier.startswith("SCRAM-SHA-256$")]
    problems = [f"role {name} has no SCRAM password" for name in weak]
    return problems, [f"{len(able) - len(weak)} of {len(able)} login roles have a SCRAM verifier"]


def _make_connection_string_check(kind: UriKind, *, admin: bool) -> AcceptanceCheck:
    words = "pooled" if kind is UriKind.POOLED else "direct"
    user = "{admin}" if admin else "{app}"
    return AcceptanceCheck(
        f"connect-{'admin' if admin else 'app'}-{words}",
        f"connection string works with {user}, {words}",
        "Access",
        partial(check_login, kind=kind, admin=admin),
        ("leader",),
    )


ACCESS_CHECKS = (
    *(
        _make_connection_string_check(kind, admin=admin)
        for admin in (False, True)
        for kind in (UriKind.DIRECT, UriKind.POOLED)
    ),
    AcceptanceCheck("credentials", "credentials file complete, 0600", "Access", check_credentials_file),
    AcceptanceCheck(
        "wrong-password", "wrong password refused", "Access", check_wrong_password_refused, ("leader",)
    ),
    AcceptanceCheck("strong-only", "MD5 and plaintext authentication refused", "Access", check_scram_only),
)


# --- Query cancellation ---


QUERY_SLEEP_SECONDS = 20
"""Seconds that the query would sleep if it were not cancelled; nothing waits that long."""
QUERY_START_TIMEOUT = 5.0
"""Seconds for the query to appear in pg_stat_activity."""
CANCELS_PER_READ_ROUTE = 3
CANCEL_TIMEOUT = 5.0
"""Seconds from the cancel request until the client gets the error; measured: milliseconds."""


@dataclass
class _ForwardTarget:
    """The target of a forwarder's next connection: libpq sends a cancel request to the same address as the query."""

    host: Reader
    port: int

    def open_connection(self) -> socket.socket:
        return self.host.open_tcp(self.port)


def check_query_cancellation(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a query can be cancelled through its own proxy and through the next one."""
    names = [name for name in subject.context.proxy_names if name in subject.hosts]
    pairs = [(a, b) for i, a in enumerate(names) for b in dict.fromkeys((a, names[(i + 1) % len(names)]))]
    login = subject.login_for_port(subject.context.inventory.ports.pgbouncer)
    ways = {f"query through {a}, cancel through {b}": (login, a, b) for a, b in pairs}
    return _check_cancellation_routes(subject, ways, [str(subject.snapshot.primary)])


def check_replica_query_cancellation(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a query on a replica can be cancelled, several times per route, since one could succeed by chance.

    libpq encrypts the cancel request, so without PgBouncer it reaches the right replica only with
    `haproxy.balance: source`.
    """
    inventory = subject.context.inventory
    pooled = subject.login_for_port(
        inventory.ports.pgbouncer, database=read_only_database_name(inventory.cluster.database)
    )
    logins = {pooled.database: pooled}
    if inventory.haproxy.balance == "source":
        logins[str(inventory.ports.replicas)] = subject.login_for_port(inventory.ports.replicas)
    names = [name for name in subject.context.proxy_names if name in subject.hosts]
    ways = {
        f"{way} through {name}, {at + 1}": (login, name, name)
        for way, login in logins.items()
        for name in names
        for at in range(CANCELS_PER_READ_ROUTE)
    }
    return _check_cancellation_routes(
        subject, ways, [name for name in subject.context.topology.current if name in subject.hosts]
    )


def _check_cancellation_routes(
    subject: AcceptanceSubject, ways: Mapping[str, tuple[Login, str, str]], runs_on: Sequence[str]
) -> CheckVerdict:
    """Test `ways`, each a login, the query's proxy and the cancel request's. Queries run on one of `runs_on`."""
    lost = subject.unreachable_among(subject.context.proxy_names)
    took, reasons = attempt_each(
        list(ways), lambda way: _measure_query_cancellation(subject, way, *ways[way], runs_on)
    )
    problems = [f"{name}: {reason}" for name, reason in (lost | reasons).items()]
    evidence = [f"{way}: cancelled after {ms:.0f} ms (57014)" for way, ms in took.items()]
    worst = max(took.values(), default=0.0)
    return verdict_from_problems(
        problems, f"all {len(took)} queries cancelled within {worst:.0f} ms", evidence, **took
    )


def _measure_query_cancellation(
    subject: AcceptanceSubject, name: str, login: Login, query: str, request: str, runs_on: Sequence[str]
) -> float:
    """Run a query through one proxy and cancel it through another; return the milliseconds it took."""
    mark = f"{subject.trial.name} {name}"
    way = _ForwardTarget(subject.hosts[query], login.port)
    with (
        PortForward(way.open_connection) as local,
        sql.connect_via_local_port(way.host, login, local, named=False) as connection,
    ):
        way.host = subject.hosts[request]

        def send_cancel_request() -> float:
            _wait_until_query_running(subject, mark, runs_on)
            sent_at = time.monotonic()
            connection.cancel_safe(timeout=CANCEL_TIMEOUT)
            return sent_at

        parts = {
            "sleep": lambda: _run_pg_sleep_until_cancelled(connection, mark),
            "cancel": send_cancel_request,
        }
        times, reasons = attempt_each(
            parts, lambda part: parts[part](), deadline=QUERY_START_TIMEOUT + CANCEL_TIMEOUT
        )
    if reasons:
        raise AttemptFailed("; ".join(reasons.values()))
    return 1000 * (times["sleep"] - times["cancel"])


def _run_pg_sleep_until_cancelled(connection: psycopg.Connection[Any], mark: str) -> float:
    """Run pg_sleep and return the time at which it was cancelled. Raises `AttemptFailed` if it was not."""
    try:
        connection.execute(
            f"{sql.PROBE_MARK}select pg_catalog.pg_sleep({QUERY_SLEEP_SECONDS}) /* {mark} */".encode()
        )
    except psycopg.errors.QueryCanceled:
        return time.monotonic()
    raise AttemptFailed(f"the query was not cancelled within {QUERY_SLEEP_SECONDS} s")


def _wait_until_query_running(subject: AcceptanceSubject, mark: str, runs_on: Sequence[str]) -> None:
    """Wait until the query is running on one of the hosts; an earlier cancel request would be lost."""
    login = subject.context.superuser_login()
    query = (
        "select count(*) from pg_catalog.pg_stat_activity"
        " where state = 'active' and pid <> pg_backend_pid() and query like '%%' || %s || '%%'"
    )
    with ExitStack() as stack:
        connections = [stack.enter_context(sql.connect(subject.hosts[name], login)) for name in runs_on]
        for _ in Poll(QUERY_START_TIMEOUT, 0.02):
            for connection in connections:
                row = connection.execute(query, (f"/* {mark} */",)).fetchone()
                if row and row[0]:
                    return
    raise AttemptFailed(f"the query did not start within {QUERY_START_TIMEOUT:g} s")


CANCELLATION_CHECKS = (
    AcceptanceCheck(
        "cancel",
        "query cancellation through either PgBouncer",
        "Live tests",
        check_query_cancellation,
        ("leader",),
    ),
    AcceptanceCheck(
        "cancel-reads",
        "query cancellation on replicas",
        "Live tests",
        check_replica_query_cancellation,
        ("leader",),
    ),
)


# --- TLS ---


SSL_SESSIONS_QUERY = (
    "select a.backend_type, coalesce(a.usename, ''), s.ssl, coalesce(s.version, '')"
    " from pg_catalog.pg_stat_ssl s join pg_catalog.pg_stat_activity a using (pid) where a.client_addr is not null"
)
PGBOUNCER_CONNECTION_LABELS = {"CLIENTS": "PgBouncer client", "SERVERS": "PgBouncer server connection"}


def _pass_if_tls_off(
    examine: Callable[[AcceptanceSubject], CheckVerdict],
) -> Callable[[AcceptanceSubject], CheckVerdict]:
    def check_unless_tls_off(subject: AcceptanceSubject) -> CheckVerdict:
        if subject.context.inventory.tls.mode == "off":
            return CheckVerdict(
                CheckOutcome.PASSED,
                "tls is off in the inventory: data is sent unencrypted, passwords never are",
            )
        return examine(subject)

    return check_unless_tls_off


def _postgresql_protocol_ports(subject: AcceptanceSubject) -> list[Place]:
    context = subject.context
    ports = context.inventory.ports
    proxies = [
        Place(name, port)
        for name in context.proxy_names
        for port in (ports.primary, ports.replicas, ports.pgbouncer)
    ]
    return [*proxies, *(Place(name, ports.postgresql) for name in context.db_names)]


def _http_ports(subject: AcceptanceSubject) -> list[Place]:
    context = subject.context
    ports = context.inventory.ports
    return [
        *(Place(name, ports.patroni) for name in context.db_names),
        *(Place(name, ports.stats) for name in context.proxy_names),
    ]


def check_non_tls_refused(subject: AcceptanceSubject) -> CheckVerdict:
    user = subject.context.credentials.app_user
    database = subject.context.inventory.cluster.database
    doors = _postgresql_protocol_ports(subject)
    webs = _http_ports(subject)

    def connect_without_tls(place: Place) -> str:
        host = subject.hosts[place.host]
        return (
            probe_postgresql_without_tls(host, place.port, user, database)
            if place in doors
            else _probe_http_without_tls(host, place.port)
        )

    results, problems = subject.try_on_ports((*doors, *webs), connect_without_tls)
    problems += [f"{place} accepts connections without TLS" for place, text in results.items() if not text]
    evidence = [f"{place}: {text}" for place, text in results.items() if text]
    return verdict_from_problems(
        problems, f"refused on {len(evidence)} of {len(doors) + len(webs)} ports", evidence
    )


def _probe_http_without_tls(host: Reader, port: int) -> str:
    """Return how a plain HTTP request is refused, "" if it is served. Raises OSError, HostError."""
    with host.open_tcp(port, timeout=HANDSHAKE_TIMEOUT) as stream:
        stream.settimeout(HANDSHAKE_TIMEOUT)
        try:
            stream.sendall(b"GET / HTTP/1.0\r\n\r\n")
            answer = stream.recv(64)
        except ConnectionError:
            return "the connection was closed"
    if not answer:
        return "the connection was closed"
    return "" if answer.startswith(b"HTTP/") and b" 400 " not in answer else "the HTTP request was not served"


def check_server_certificates(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every server certificate verifies with the cluster's CA, and not with the system's CAs."""
    doors = _postgresql_protocol_ports(subject)
    stranger = ssl.create_default_context()

    def verify_certificate(place: Place) -> str:
        host = subject.hosts[place.host]
        trust = host.trust
        if trust is None:
            return "no CA is configured"
        _do_tls_handshake(host, place, trust.ssl_context_without_client_cert, place in doors)
        try:
            _do_tls_handshake(host, place, stranger, place in doors)
        except ssl.SSLCertVerificationError as error:
            return f"verified with the cluster's CA; without it: {error.verify_message}"
        raise ssl.SSLError("the certificate is trusted without the cluster's CA")

    results, problems = subject.try_on_ports((*doors, *_http_ports(subject)), verify_certificate)
    evidence = [f"{place}: {text}" for place, text in results.items()]
    return verdict_from_problems(
        problems, f"{len(results)} ports have a certificate signed by the cluster's CA", evidence
    )


def _do_tls_handshake(host: Reader, place: Place, context: ssl.SSLContext, postgresql: bool) -> None:
    """Complete a TLS handshake and disconnect. Raises `ssl.SSLError`, OSError, HostError, `AttemptFailed`."""
    with host.open_tcp(place.port, timeout=HANDSHAKE_TIMEOUT) as stream:
        stream.settimeout(HANDSHAKE_TIMEOUT)
        how = negotiate_tls if postgresql else wrap_with_tls
        how(stream, context, host.address)


def check_connections_encrypted(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every current connection is encrypted, according to PostgreSQL and PgBouncer."""
    context = subject.context
    login = context.superuser_login()

    def list_connections(name: str) -> list[tuple[str, str, bool, str]]:
        found = []
        if name in context.topology.current:
            with sql.connect(subject.hosts[name], login) as connection:
                found += sql.fetch_rows(connection, SSL_SESSIONS_QUERY)
        if name in context.proxy_names:
            with pgbouncer.open_console(subject.hosts[name], pgbouncer.console_login(context)) as console:
                found += [
                    (kind, str(row["user"]), bool(row["tls"]), str(row["tls"]).split("/")[0])
                    for what, kind in PGBOUNCER_CONNECTION_LABELS.items()
                    for row in console.show(what)
                ]
        return found

    results, problems = subject.try_on_hosts(context.host_names, list_connections)
    evidence = []
    for name, rows in results.items():
        problems += [
            f"{name}: {kind} {user} is not encrypted" for kind, user, encrypted, _ in rows if not encrypted
        ]
        counted = Counter(f"{kind} {user}, {version}" for kind, user, encrypted, version in rows if encrypted)
        evidence += [f"{name}: {count} × {what}" for what, count in sorted(counted.items())]
    total = sum(len(rows) for rows in results.values())
    return verdict_from_problems(problems, f"all {total} connections are encrypted", evidence)


ENCRYPTION_CHECKS = (
    AcceptanceCheck(
        "tls-only",
        "connections without TLS refused",
        "Encryption",
        _pass_if_tls_off(check_non_tls_refused),
        ("leader",),
    ),
    AcceptanceCheck(
        "tls-verified",
        "certificates signed by the cluster's CA",
        "Encryption",
        _pass_if_tls_off(check_server_certificates),
        ("leader",),
    ),
    AcceptanceCheck(
        "tls-in-use",
        "every connection encrypted",
        "Encryption",
        _pass_if_tls_off(check_connections_encrypted),
        ("leader",),
    ),
)
