"""Acceptance checks of client access: connection strings, authentication, query cancellation and TLS."""

from __future__ import annotations

import secrets
import socket
import ssl
import struct
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, cast

import psycopg

from kbpg.credentials.certificate_store import too_open
from kbpg.health.acceptance.attempts import NoResult, run_concurrently
from kbpg.health.acceptance.check import Acceptance, CheckOutcome, CheckVerdict, failed, judged
from kbpg.hosts import sql
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import REFUSED, Login
from kbpg.hosts.tunnel import Forward, secured
from kbpg.inventory.types import read_name
from kbpg.local import poll
from kbpg.secret import Secret
from kbpg.services import pgbouncer
from kbpg.services.connection_strings import Endpoint, UriKind, libpq

if TYPE_CHECKING:
    from kbpg.health.acceptance.subject import AcceptanceSubject


# --- PostgreSQL startup handshake ---
# Implemented here because libpq hides which authentication method the server requests. The messages are those of the
# PostgreSQL manual, 53.7 ("Message Formats"). No real password is ever sent.


PROTOCOL = 3 << 16
TLS_REQUEST = 80877103
HANDSHAKE_TIMEOUT = 5.0
"""Seconds to wait for each response."""
MAX_MESSAGE = 1 << 16
"""Bytes; these messages are under 200."""
KINDS = {0: "trust", 3: "password", 5: "md5", 7: "gss", 9: "sspi", 10: "SASL"}
"""Authentication request codes. AuthenticationOk (0) requests nothing, which pg_hba.conf calls trust."""
NOBODYS = "not-a-password"


@dataclass(frozen=True)
class Offer:
    """The authentication method and SASL mechanisms that a server requested, and its reply to a plaintext password.

    `refusal` is the SQLSTATE and message with which it rejected that password, "" if it did not.
    """

    kind: str
    mechanisms: tuple[str, ...]
    refusal: str

    @property
    def scram_only(self) -> bool:
        """Return whether the server offers only SCRAM and rejects a plaintext password."""
        wanted = all(name.startswith("SCRAM-SHA-256") for name in self.mechanisms)
        return self.kind == "SASL" and bool(self.mechanisms) and wanted and bool(self.refusal)

    def __str__(self) -> str:
        refused = (
            f"a plaintext password is refused ({self.refusal})" if self.refusal else "no password was refused"
        )
        return " ".join((self.kind, *self.mechanisms)) + f"; {refused}"


def offered(reader: Reader, port: int, user: str, database: str) -> Offer:
    """Start a connection through the host and return the auth request. Raises `NoResult`, OSError, HostError."""
    with reader.dial(port, timeout=HANDSHAKE_TIMEOUT) as plain:
        plain.settimeout(HANDSHAKE_TIMEOUT)
        trust = reader.trust
        stream = (
            encrypted(plain, trust.anyone, reader.address)
            if trust and trust.speaks(reader.name, port)
            else plain
        )
        kind, payload = _begin(stream, user, database)
        if kind == b"E":
            raise NoResult(f"connection rejected before authentication: {_error(payload)}")
        if kind != b"R" or len(payload) < 4:
            raise NoResult(f"unexpected message of type {kind!r}")
        (code,) = struct.unpack("!i", payload[:4])
        name = KINDS.get(code, f"kind {code}")
        if name != "SASL":
            return Offer(name, (), "")
        mechanisms = tuple(part.decode() for part in payload[4:].split(b"\0") if part)
        return Offer(name, mechanisms, _insist(stream))


def _begin(stream: socket.socket, user: str, database: str) -> tuple[bytes, bytes]:
    """Send a StartupMessage; return the type and payload of the response."""
    texts = ("user", user, "database", database, "client_encoding", "UTF8")
    body = struct.pack("!i", PROTOCOL) + b"".join(text.encode() + b"\0" for text in texts) + b"\0"
    stream.sendall(struct.pack("!i", len(body) + 4) + body)
    return _message(stream)


def refusal(reader: Reader, port: int, user: str, database: str) -> str:
    """Return the error for a connection without TLS, "" if it is accepted. Raises OSError, HostError, `NoResult`."""
    with reader.dial(port, timeout=HANDSHAKE_TIMEOUT) as stream:
        stream.settimeout(HANDSHAKE_TIMEOUT)
        try:
            kind, payload = _begin(stream, user, database)
        except ConnectionError:
            return "the connection was closed"
    return _error(payload) if kind == b"E" else ""


def encrypted(stream: socket.socket, context: ssl.SSLContext, name: str) -> socket.socket:
    """Send an SSLRequest and return the TLS stream. Raises `NoResult` if the server declines, `ssl.SSLError`."""
    stream.sendall(struct.pack("!ii", 8, TLS_REQUEST))
    if _exactly(stream, 1) != b"S":
        raise NoResult("the server does not support TLS")
    return cast("socket.socket", secured(stream, context, name))


def _insist(stream: socket.socket) -> str:
    """Send a dummy plaintext password; return the server's error, "" if there is none."""
    body = NOBODYS.encode() + b"\0"
    stream.sendall(b"p" + struct.pack("!i", len(body) + 4) + body)
    try:
        kind, payload = _message(stream)
    except ConnectionError:
        return "the connection was closed"
    return _error(payload) if kind == b"E" else ""


def _message(stream: socket.socket) -> tuple[bytes, bytes]:
    kind = _exactly(stream, 1)
    (length,) = struct.unpack("!i", _exactly(stream, 4))
    if not 4 <= length <= MAX_MESSAGE:
        raise NoResult("the server does not use the PostgreSQL protocol")
    return kind, _exactly(stream, length - 4)


def _exactly(stream: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = stream.recv(count - len(data))
        if not piece:
            raise ConnectionResetError("the server closed the connection")
        data += piece
    return data


def _error(payload: bytes) -> str:
    fields = {part[:1]: part[1:].decode("utf-8", "replace") for part in payload.split(b"\0") if part}
    return f"{fields.get(b'C', '?')}: {fields.get(b'M', 'no message')}"


# --- Authentication ---


WEAK = frozenset({"trust", "password", "md5", "ident", "pam", "ldap", "radius"})
"""pg_hba.conf methods that need no password, or send one that can be read or replayed."""


def works(kind: UriKind, *, admin: bool) -> Callable[[AcceptanceSubject], CheckVerdict]:
    """Return a check that the user can log in through every proxy with this kind of connection string."""

    def examine(subject: AcceptanceSubject) -> CheckVerdict:
        ports = subject.context.inventory.ports
        port = ports.pgbouncer if kind is UriKind.POOLED else ports.primary
        login = subject.login(port, admin=admin)
        refused = (
            kind is UriKind.POOLED and admin and not subject.context.inventory.pgbouncer.superuser_access
        )
        if refused:
            return _kept_out(subject, login)
        found, problems = _as(subject, login)
        wrong = [f"{p}: connected to a replica" for p, (_, replica) in found.items() if replica]
        wrong += [f"{p}: logged in as {who}" for p, (who, _) in found.items() if who != login.user]
        inventory = subject.context.inventory
        evidence = [libpq(Endpoint.of(inventory, subject.context.credentials, kind, user=_which(admin)))]
        if inventory.cluster.load_balancer:
            evidence.append(
                f"{inventory.cluster.load_balancer} is not managed by kbpg: tested the proxies behind it"
            )
        evidence += [f"{proxy}: logged in as {who}, accepts writes" for proxy, (who, _) in found.items()]
        return judged([*problems, *wrong], f"{login.user} can log in through {len(found)} proxies", evidence)

    return examine


def _which(admin: bool) -> Literal["app", "superuser"]:
    return "superuser" if admin else "app"


def _as(subject: AcceptanceSubject, login: Login) -> tuple[dict[str, tuple[str, bool]], list[str]]:
    """Log in through every proxy; return (current user, is a replica) by proxy, and the errors."""

    def look(proxy: str) -> tuple[str, bool]:
        with sql.connect(subject.hosts[proxy], login, pooled=True) as connection:
            who, replica = sql.ask(connection, "select current_user::text, pg_is_in_recovery()")[0]
        return str(who), bool(replica)

    names = subject.context.proxy_names
    lost = subject.without(names)
    found, reasons = run_concurrently([name for name in names if name not in lost], look)
    return found, [f"{proxy}: {reason}" for proxy, reason in {**lost, **reasons}.items()]


def _kept_out(subject: AcceptanceSubject, login: Login) -> CheckVerdict:
    """Check that PgBouncer rejects the superuser, as `pgbouncer.superuser_access: false` requires."""
    found, reasons = _as(subject, login)
    problems = [
        f"{proxy}: {who} can log in, which the inventory forbids" for proxy, (who, _) in found.items()
    ]
    return judged(problems, f"{login.user} is refused, as set by pgbouncer.superuser_access", reasons)


def credentials(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that the credentials file is complete, and that only its owner can read it and the private keys."""
    path, found = subject.context.inventory.credentials_path, subject.found
    if found is None:
        return failed(f"{path}: no such file")
    problems = [f"{', '.join(found.missing)} missing"] if found.missing else []
    if found.mode != 0o600:
        problems.append(
            f"mode is {found.mode:04o}, expected 0600" if found.mode is not None else "mode unknown"
        )
    problems += [too_open(key, mode) for key, mode in subject.context.pki.exposed.items()]
    count = len(found.names)
    evidence = [f"{path}, {count - len(found.missing)} of {count} entries"]
    evidence += [f"mode {found.mode:04o}"] if found.mode is not None else []
    return judged(problems, f"all {count} entries present, mode 0600", evidence)


def wrong_password(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a wrong password is refused on the direct and pooled ports, for both users."""
    ports = subject.context.inventory.ports
    wrong = Secret(secrets.token_urlsafe(24))
    attempts = {
        (proxy, port, admin): replace(subject.login(port, admin=admin), password=wrong, former=None)
        for proxy in subject.context.proxy_names
        for port in (ports.primary, ports.pgbouncer)
        for admin in (False, True)
    }
    lost = subject.without(subject.context.proxy_names)

    def attempt(key: tuple[str, int, bool]) -> str:
        try:
            with sql.connect(subject.hosts[key[0]], attempts[key], pooled=True):
                return ""
        except psycopg.OperationalError as error:
            return sql.short(error)

    said, reasons = run_concurrently([key for key in attempts if key[0] not in lost], attempt)
    problems = [f"{proxy}: {reason}" for proxy, reason in lost.items()]
    where = {key: f"{key[0]} port {key[1]}, {login.user}" for key, login in attempts.items()}
    problems += [f"{where[key]}: {reason}" for key, reason in reasons.items()]
    problems += [f"{where[key]}: a wrong password was accepted" for key, text in said.items() if not text]
    problems += [f"{where[key]}: {text}" for key, text in said.items() if text and REFUSED not in text]
    evidence = [f"{where[key]}: {text}" for key, text in said.items() if REFUSED in text]
    return judged(problems, f"refused in {len(evidence)} of {len(attempts)} attempts", evidence)


def strong_only(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that only SCRAM is offered, configured and stored."""
    problems, evidence = _rules(subject)
    more, lines = _offers(subject)
    weak, stored = _verifiers(subject)
    problems, evidence = [*problems, *more, *weak], [*evidence, *lines, *stored]
    for proxy in subject.context.proxy_names:
        config, reason = subject.known(subject.pooler_config, proxy)
        kind = config.get("auth_type") if config else None
        if kind != "scram-sha-256":
            problems.append(f"{proxy}: PgBouncer's auth_type is {kind or f'unknown: {reason}'}")
        else:
            evidence.append(f"{proxy}: PgBouncer's auth_type is {kind}")
    return judged(
        problems, "every server offers only SCRAM-SHA-256 and refuses a plaintext password", evidence
    )


def _rules(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return the weak or invalid pg_hba.conf rules on each node, and the methods in use as evidence."""
    problems, evidence = [], []
    for name in subject.context.db_names:
        rows, reason = subject.known(subject.snapshot.ask.views.rules, name)
        if rows is None:
            problems.append(f"{name}: {reason}")
            continue
        methods = [str(row[4]) for row in rows if row[4]]
        problems += [f"{name}: pg_hba.conf: {row[5]}" for row in rows if row[5]]
        problems += [
            f"{name}: pg_hba.conf allows {row[4]} authentication for {row[2]} from {row[3] or row[0]}"
            for row in rows
            if row[4] in WEAK
        ]
        counted = ", ".join(f"{methods.count(each)} {each}" for each in sorted(set(methods)))
        evidence.append(f"{name}: pg_hba_file_rules: {counted}")
    return problems, evidence


def _offers(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return problems for the servers that offer anything but SCRAM, and evidence for the others."""
    ports, names = subject.context.inventory.ports, subject.context.proxy_names
    database, user = subject.context.inventory.cluster.database, subject.context.credentials.app_user
    admin = subject.context.credentials.superuser
    places = [(name, port, user) for name in names for port in (ports.primary, ports.pgbouncer)]
    places += [(name, ports.postgresql, admin) for name in subject.context.db_names]
    lost = subject.without([*names, *subject.context.db_names])

    def ask(place: tuple[str, int, str]) -> Offer:
        name, port, who = place
        return offered(subject.hosts[name], port, who, database)

    offers, reasons = run_concurrently([place for place in places if place[0] not in lost], ask)
    problems = [f"{name}: {reason}" for name, reason in lost.items()]
    problems += [f"{place[0]} port {place[1]}: {reason}" for place, reason in reasons.items()]
    problems += [f"{p[0]} port {p[1]} offers {o}" for p, o in offers.items() if not o.scram_only]
    return problems, [f"{p[0]} port {p[1]} offers {o}" for p, o in offers.items() if o.scram_only]


def _verifiers(subject: AcceptanceSubject) -> tuple[list[str], list[str]]:
    """Return the login roles without a SCRAM verifier, and the count of those with one as evidence."""
    if subject.snapshot.leader is None:
        return ["could not check the roles: there is no primary"], []
    roles, reason = subject.known(subject.snapshot.ask.roles, subject.snapshot.leader)
    if roles is None:
        return [f"could not check the roles: {reason}"], []
    able = {name: str(role["verifier"] or "") for name, role in roles.items() if role["login"]}
    weak = [name for name, verifier in able.items() if not verifier.startswith("SCRAM-SHA-256$")]
    problems = [f"role {name} has no SCRAM password" for name in weak]
    return problems, [f"{len(able) - len(weak)} of {len(able)} login roles have a SCRAM verifier"]


def _string(kind: UriKind, *, admin: bool) -> Acceptance:
    words = "pooled" if kind is UriKind.POOLED else "direct"
    user = "{admin}" if admin else "{app}"
    return Acceptance(
        f"connect-{'admin' if admin else 'app'}-{words}",
        f"connection string works with {user}, {words}",
        "Access",
        works(kind, admin=admin),
        ("leader",),
    )


ACCESS_CHECKS = (
    *(_string(kind, admin=admin) for admin in (False, True) for kind in (UriKind.DIRECT, UriKind.POOLED)),
    Acceptance("credentials", "credentials file complete, 0600", "Access", credentials),
    Acceptance("wrong-password", "wrong password refused", "Access", wrong_password, ("leader",)),
    Acceptance("strong-only", "MD5 and plaintext authentication refused", "Access", strong_only),
)


# --- Query cancellation ---


SLEEP = 20
"""Seconds that the query would sleep if it were not cancelled; nothing waits that long."""
STARTED_DEADLINE = 5.0
"""Seconds for the query to appear in pg_stat_activity."""
READS = 3
"""Queries to cancel on each route to the replicas."""
CANCELLED = 5.0
"""Seconds from the cancel request until the client gets the error; measured: milliseconds."""


@dataclass
class _Way:
    """The target of a forwarder's next connection: libpq sends a cancel request to the same address as the query."""

    host: Reader
    port: int

    def dial(self) -> socket.socket:
        return self.host.dial(self.port)


def cancel(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a query can be cancelled through its own proxy and through the next one."""
    names = [name for name in subject.context.proxy_names if name in subject.hosts]
    pairs = [(a, b) for i, a in enumerate(names) for b in dict.fromkeys((a, names[(i + 1) % len(names)]))]
    login = subject.login(subject.context.inventory.ports.pgbouncer)
    ways = {f"query through {a}, cancel through {b}": (login, a, b) for a, b in pairs}
    return _judge_cancels(subject, ways, [str(subject.snapshot.leader)])


def cancel_reads(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that a query on a replica can be cancelled, several times per route, since one could succeed by chance.

    libpq encrypts the cancel request, so without PgBouncer it reaches the right replica only with
    `haproxy.balance: source`.
    """
    inventory = subject.context.inventory
    pooled = subject.login(inventory.ports.pgbouncer, database=read_name(inventory.cluster.database))
    logins = {pooled.database: pooled}
    if inventory.haproxy.balance == "source":
        logins[str(inventory.ports.replicas)] = subject.login(inventory.ports.replicas)
    names = [name for name in subject.context.proxy_names if name in subject.hosts]
    ways = {
        f"{way} through {name}, {at + 1}": (login, name, name)
        for way, login in logins.items()
        for name in names
        for at in range(READS)
    }
    return _judge_cancels(subject, ways, [name for name in subject.context.db_names if name in subject.hosts])


def _judge_cancels(
    subject: AcceptanceSubject, ways: Mapping[str, tuple[Login, str, str]], runs_on: Sequence[str]
) -> CheckVerdict:
    """Test `ways`, each a login, the query's proxy and the cancel request's. Queries run on one of `runs_on`."""
    lost = subject.without(subject.context.proxy_names)
    took, reasons = run_concurrently(list(ways), lambda way: _cancel(subject, way, *ways[way], runs_on))
    problems = [f"{name}: {reason}" for name, reason in (lost | reasons).items()]
    evidence = [f"{way}: cancelled after {ms:.0f} ms (57014)" for way, ms in took.items()]
    worst = max(took.values(), default=0.0)
    return judged(problems, f"all {len(took)} queries cancelled within {worst:.0f} ms", evidence, **took)


def _cancel(
    subject: AcceptanceSubject, name: str, login: Login, query: str, request: str, runs_on: Sequence[str]
) -> float:
    """Run a query through one proxy and cancel it through another; return the milliseconds it took."""
    mark = f"{subject.trial.name} {name}"
    way = _Way(subject.hosts[query], login.port)
    with (
        Forward(way.dial) as local,
        sql.through(way.host, login, local, named=False) as connection,
    ):
        way.host = subject.hosts[request]

        def ask_to_cancel() -> float:
            _await_running(subject, mark, runs_on)
            asked = time.monotonic()
            connection.cancel_safe(timeout=CANCELLED)
            return asked

        parts = {"sleep": lambda: _sleep(connection, mark), "cancel": ask_to_cancel}
        moments, reasons = run_concurrently(
            parts, lambda part: parts[part](), deadline=STARTED_DEADLINE + CANCELLED
        )
    if reasons:
        raise NoResult("; ".join(reasons.values()))
    return 1000 * (moments["sleep"] - moments["cancel"])


def _sleep(connection: psycopg.Connection[Any], mark: str) -> float:
    """Run pg_sleep and return the time at which it was cancelled. Raises `NoResult` if it was not."""
    try:
        connection.execute(f"select pg_sleep({SLEEP}) /* {mark} */".encode())
    except psycopg.errors.QueryCanceled:
        return time.monotonic()
    raise NoResult(f"the query was not cancelled within {SLEEP} s")


def _await_running(subject: AcceptanceSubject, mark: str, runs_on: Sequence[str]) -> None:
    """Wait until the query is running on one of the hosts; an earlier cancel request would be lost."""
    login = subject.login(subject.context.inventory.ports.postgresql, admin=True)
    query = (
        "select count(*) from pg_catalog.pg_stat_activity"
        " where state = 'active' and pid <> pg_backend_pid() and query like '%%' || %s || '%%'"
    )
    with ExitStack() as stack:
        connections = [stack.enter_context(sql.connect(subject.hosts[name], login)) for name in runs_on]
        for _ in poll(STARTED_DEADLINE, 0.02):
            for connection in connections:
                row = connection.execute(query, (f"/* {mark} */",)).fetchone()
                if row and row[0]:
                    return
    raise NoResult(f"the query did not start within {STARTED_DEADLINE:g} s")


CANCELLING_CHECKS = (
    Acceptance("cancel", "query cancellation through either PgBouncer", "Live tests", cancel, ("leader",)),
    Acceptance(
        "cancel-reads",
        "query cancellation on replicas",
        "Live tests",
        cancel_reads,
        ("leader",),
    ),
)


# --- TLS ---


Place = tuple[str, int]
"""A host and one of its ports."""
SESSIONS = (
    "select a.backend_type, coalesce(a.usename, ''), s.ssl, coalesce(s.version, '')"
    " from pg_catalog.pg_stat_ssl s join pg_catalog.pg_stat_activity a using (pid) where a.client_addr is not null"
)
POOLED = {"CLIENTS": "PgBouncer client", "SERVERS": "PgBouncer server connection"}
TIMEOUT = HANDSHAKE_TIMEOUT


def _required(
    examine: Callable[[AcceptanceSubject], CheckVerdict],
) -> Callable[[AcceptanceSubject], CheckVerdict]:
    """Wrap a check so that it passes without running if the inventory turns TLS off."""

    def unless_off(subject: AcceptanceSubject) -> CheckVerdict:
        if subject.context.inventory.tls.mode == "off":
            return CheckVerdict(
                CheckOutcome.PASSED,
                "tls is off in the inventory: data is sent unencrypted, passwords never are",
            )
        return examine(subject)

    return unless_off


def _doors(subject: AcceptanceSubject) -> list[Place]:
    context = subject.context
    ports = context.inventory.ports
    proxies = [
        (name, port)
        for name in context.proxy_names
        for port in (ports.primary, ports.replicas, ports.pgbouncer)
    ]
    return [*proxies, *((name, ports.postgresql) for name in context.db_names)]


def _webs(subject: AcceptanceSubject) -> list[Place]:
    context = subject.context
    ports = context.inventory.ports
    return [
        *((name, ports.patroni) for name in context.db_names),
        *((name, ports.stats) for name in context.proxy_names),
    ]


def _shown(place: Place) -> str:
    return f"{place[0]} port {place[1]}"


def plaintext(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every port refuses a client that does not use TLS."""
    lost = subject.without([*subject.context.proxy_names, *subject.context.db_names])
    user, database = subject.context.credentials.app_user, subject.context.inventory.cluster.database
    doors, webs = _doors(subject), _webs(subject)

    def attempt(place: Place) -> str:
        host = subject.hosts[place[0]]
        return refusal(host, place[1], user, database) if place in doors else _web_refusal(host, place[1])

    said, reasons = run_concurrently([place for place in (*doors, *webs) if place[0] not in lost], attempt)
    problems = [f"{name}: {reason}" for name, reason in lost.items()]
    problems += [f"{_shown(place)}: {reason}" for place, reason in reasons.items()]
    problems += [
        f"{_shown(place)} accepts connections without TLS" for place, text in said.items() if not text
    ]
    evidence = [f"{_shown(place)}: {text}" for place, text in said.items() if text]
    return judged(problems, f"refused on {len(evidence)} of {len(doors) + len(webs)} ports", evidence)


def _web_refusal(host: Reader, port: int) -> str:
    """Return how a plain HTTP request is refused, "" if it is served. Raises OSError, HostError."""
    with host.dial(port, timeout=TIMEOUT) as stream:
        stream.settimeout(TIMEOUT)
        try:
            stream.sendall(b"GET / HTTP/1.0\r\n\r\n")
            answer = stream.recv(64)
        except ConnectionError:
            return "the connection was closed"
    if not answer:
        return "the connection was closed"
    return "" if answer.startswith(b"HTTP/") and b" 400 " not in answer else "the HTTP request was not served"


def verified(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every server certificate verifies with the cluster's CA, and not with the system's CAs."""
    lost = subject.without([*subject.context.proxy_names, *subject.context.db_names])
    doors = _doors(subject)
    stranger = ssl.create_default_context()

    def attempt(place: Place) -> str:
        host = subject.hosts[place[0]]
        trust = host.trust
        if trust is None:
            return "no CA is configured"
        _shake(host, place, trust.anyone, place in doors)
        try:
            _shake(host, place, stranger, place in doors)
        except ssl.SSLCertVerificationError as error:
            return f"verified with the cluster's CA; without it: {error.verify_message}"
        raise ssl.SSLError("the certificate is trusted without the cluster's CA")

    said, reasons = run_concurrently(
        [place for place in (*doors, *_webs(subject)) if place[0] not in lost], attempt
    )
    problems = [f"{name}: {reason}" for name, reason in lost.items()]
    problems += [f"{_shown(place)}: {reason}" for place, reason in reasons.items()]
    evidence = [f"{_shown(place)}: {text}" for place, text in said.items()]
    return judged(problems, f"{len(said)} ports have a certificate signed by the cluster's CA", evidence)


def _shake(host: Reader, place: Place, context: ssl.SSLContext, postgresql: bool) -> None:
    """Complete a TLS handshake and disconnect. Raises `ssl.SSLError`, OSError, HostError, `NoResult`."""
    with host.dial(place[1], timeout=TIMEOUT) as stream:
        stream.settimeout(TIMEOUT)
        how = encrypted if postgresql else secured
        how(stream, context, host.address)


def in_use(subject: AcceptanceSubject) -> CheckVerdict:
    """Check that every current connection is encrypted, according to PostgreSQL and PgBouncer."""
    context = subject.context
    login = subject.login(context.inventory.ports.postgresql, admin=True)
    lost = subject.without([*context.proxy_names, *context.db_names])

    def sessions(name: str) -> list[tuple[str, str, bool, str]]:
        if name in context.db_names:
            with sql.connect(subject.hosts[name], login) as connection:
                return [(str(a), str(b), bool(c), str(d)) for a, b, c, d in sql.ask(connection, SESSIONS)]
        with sql.connect(subject.hosts[name], pgbouncer.console(context), pooled=True) as connection:
            return [
                (kind, str(row["user"]), bool(row["tls"]), str(row["tls"]).split("/")[0])
                for what, kind in POOLED.items()
                for row in pgbouncer.rows(connection, what)
            ]

    names = [name for name in (*context.db_names, *context.proxy_names) if name not in lost]
    said, reasons = run_concurrently(names, sessions)
    problems = [f"{name}: {reason}" for name, reason in {**lost, **reasons}.items()]
    evidence = []
    for name, rows in said.items():
        problems += [
            f"{name}: {kind} {user} is not encrypted" for kind, user, encrypted, _ in rows if not encrypted
        ]
        counted = Counter(f"{kind} {user}, {version}" for kind, user, encrypted, version in rows if encrypted)
        evidence += [f"{name}: {count} × {what}" for what, count in sorted(counted.items())]
    total = sum(len(rows) for rows in said.values())
    return judged(problems, f"all {total} connections are encrypted", evidence)


ENCRYPTION_CHECKS = (
    Acceptance(
        "tls-only", "connections without TLS refused", "Encryption", _required(plaintext), ("leader",)
    ),
    Acceptance(
        "tls-verified",
        "certificates signed by the cluster's CA",
        "Encryption",
        _required(verified),
        ("leader",),
    ),
    Acceptance("tls-in-use", "every connection encrypted", "Encryption", _required(in_use), ("leader",)),
)
