"""Put new passwords into effect, and verify that each is accepted and the old one rejected.

The Raft password is changed one member at a time, in an order in which the old and the new side never both have a
majority. Patroni reads it only at startup, and members with different passwords cannot communicate. With replicas A
and C and primary B:

1. A restarts with the new password. It is alone in Raft and streams from B; B and C are the majority.
2. B restarts with it while clients are paused. Now A and B are the majority, and C is alone and keeps following the
   primary that it last knew. Patroni decides whether A takes over or B reacquires the leader lock.
3. C restarts with it.

No node is promoted without a majority, and the majorities before and after step 2 share B, whose Raft journal
survives the restart. So there are never two primaries, whichever node fails at any point. B must not release the lock
as it stops: C would take it and then lose it along with the majority. Nor may B's Patroni notice that PostgreSQL has
stopped. So a single script on B freezes Patroni, stops PostgreSQL cleanly and restarts the container. The script
continues if kbpg is killed; if it is killed too, the watchdog kills the frozen Patroni. From step 1 to step 3 one
member is missing, so a failed primary is not replaced until it comes back.

If Patroni has a single named synchronous standby (before 4.0), that is C in step 2. It cannot take over, and B takes
a few seconds longer.

Progress is read from the members themselves, so the same call finishes an interrupted rotation.
"""

from __future__ import annotations

import http.client
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from threading import Event
from typing import TYPE_CHECKING, Any, Protocol

from kbpg.cluster import consensus_members
from kbpg.cluster.patroni_change import UNAUTHORIZED, wake_patroni
from kbpg.cluster.pooler_pause import PauseOptions, PoolerPause, pause_clients, pause_time_limit
from kbpg.cluster.replicas import SYNCHRONOUS_STATES, find_primary
from kbpg.cluster.restart import REJOIN_TIMEOUT, await_rewind
from kbpg.cluster.switchover import (
    ProxyWriteProbe,
    await_first_promoted,
    checkpoint,
    wake_patroni_while_paused,
)
from kbpg.credentials import rotation, storage
from kbpg.credentials.model import PASSWORDS, Credentials, role_password_name
from kbpg.credentials.rotation import RESUME_COMMAND, arguments_for_variables
from kbpg.credentials.scram import verifier_matches
from kbpg.engine.compare import Report
from kbpg.engine.facts import NotKnown, merge_facts
from kbpg.engine.model import POLL_INTERVAL, Site, Status, Step
from kbpg.engine.options import Options
from kbpg.errors import CredentialsError, HostError, KbpgError, LockHeld, NotConverged, Refused
from kbpg.hosts import rest
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import Login
from kbpg.inventory.types import READ_SUFFIX
from kbpg.local import poll
from kbpg.operations.patroni_pause import FREEZE, find_pause_mismatches
from kbpg.resources.container import read_log_tail
from kbpg.resources.patroni import RELOAD_MARGIN
from kbpg.secret import Secret
from kbpg.services import pgbouncer
from kbpg.services.consensus import consensus_store, member_addresses
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, POOLER_USER, REPLICATION_USER, REWIND_USER
from kbpg.services.patroni import (
    REST_USER,
    NodeFact,
    StreamingReplica,
    primary_from_facts,
    streaming_replicas,
)
from kbpg.services.quorum import ConsensusMember, keeps_quorum_without
from kbpg.services.raft import RaftPasswordMismatch, fetch_raft_status
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.services.tls_change import is_plaintext_allowed
from kbpg.steps import rotation as steps
from kbpg.workflow import UnfinishedWork

if TYPE_CHECKING:
    from kbpg.engine.context import Context


# --- Order of the Raft password change ---
# Members with different passwords cannot communicate, so each side sees the other as down. At most one side has a
# majority, and no node is promoted without one.


@dataclass(frozen=True)
class RaftPasswordState:
    """The status of the members with the `new` and the `old` password, and the errors of the others, by host."""

    new: Mapping[str, ConsensusMember]
    old: Mapping[str, ConsensusMember]
    silent: Mapping[str, str]

    @property
    def member_count(self) -> int:
        return len(self.new) + len(self.old) + len(self.silent)

    @property
    def quorum_size(self) -> int:
        return self.member_count // 2 + 1

    @property
    def has_side_with_majority(self) -> bool:
        """Return whether one side has enough members for a quorum, so that there is or soon will be a primary."""
        return max(len(self.new), len(self.old)) >= self.quorum_size

    def member_status(self, host: str) -> ConsensusMember | None:
        return self.new.get(host) or self.old.get(host)


def read_raft_password_state(site: Site) -> RaftPasswordState:
    """Query every member with the new password, and then with the old one."""
    context = site.context
    port, own = context.inventory.ports.raft, context.credentials.raft_password
    before = (context.former or context.credentials).raft_password
    new, old, silent = dict[str, ConsensusMember](), dict[str, ConsensusMember](), dict[str, str]()

    def query_with_either_password(name: str) -> None:
        try:
            new[name] = fetch_raft_status(site.hosts[name], port, own)
        except RaftPasswordMismatch:
            old[name] = fetch_raft_status(site.hosts[name], port, before)

    def query_or_record_error(name: str) -> None:
        try:
            query_with_either_password(name)
        except (NotKnown, HostError) as silence:
            silent[name] = silence.reason

    with ThreadPoolExecutor(len(context.db_names)) as pool:
        list(pool.map(query_or_record_error, context.db_names))
    names = context.db_names
    return RaftPasswordState(
        {name: new[name] for name in names if name in new},
        {name: old[name] for name in names if name in old},
        silent,
    )


def next_host_to_restart(seen: RaftPasswordState, leader: str, addresses: Mapping[str, str]) -> str:
    """Return the next host to restart with the new password. `leader` is the current primary, or "".

    Replicas go first, as long as the old side keeps its majority; then the primary, which moves the majority to the
    new side; then the rest. `addresses` are the Raft addresses, by host. A starting member connects at once to those
    whose address sorts before its own, while the others connect to it up to a second later (`_shouldConnect` and
    connectionRetryTime of pysyncobj; ADR 0022). So the members that the primary will connect to go first.
    """
    if leader in seen.old and len(seen.old) - 1 < seen.quorum_size:
        return leader
    return min(
        (n for n in seen.old if n != leader), key=lambda name: _restart_order_key(name, leader, addresses)
    )


def _restart_order_key(name: str, leader: str, addresses: Mapping[str, str]) -> tuple[bool, str]:
    return addresses[name] > addresses.get(leader, ""), addresses[name]


def why_not_restart_replica(
    seen: RaftPasswordState, host: str, leader: str, addresses: Mapping[str, str]
) -> str | None:
    """Return why Raft cannot do without the replica `host`, or None."""
    status = seen.member_status(leader)
    if status is None or not status.has_quorum:
        return f"{leader} has no Raft quorum"
    if not keeps_quorum_without(status, addresses[host]):
        return f"Raft would lose its quorum without {host}, according to {leader}"
    return None


def why_not_restart_primary(seen: RaftPasswordState) -> str | None:
    """Return why the primary cannot move to the new side, or None. It needs a majority there."""
    if len(seen.new) + 1 >= seen.quorum_size:
        return None
    return (
        f"only {len(seen.new)} of {seen.member_count} members have the new password, "
        "too few for a majority with the primary"
    )


def would_lack_synchronous_standby(counted: Sequence[str], host: str, *, any_of: bool) -> bool:
    """Return whether commits would have no synchronous standby once `host` restarts, or already have none.

    `counted` are the synchronous standbys. With `any_of` (quorum commit), any but the last may be restarted. With
    named standbys (Patroni before 4.0), commits wait until Patroni names another.
    """
    return not (set(counted) - {host} if any_of else counted)


# --- Raft password rotation ---


RESPONSE_TIMEOUT = 30.0
"""Seconds for members that may still be starting to respond."""
READY_TIMEOUT = 60.0
"""Seconds to wait, before the next restart, for a primary and for streaming, synchronous replicas."""
PRIMARY_STOP_TIMEOUT = 10
"""Seconds for the primary's PostgreSQL to stop. It is then killed, which loses no commit but needs crash recovery."""

# No grace period: PostgreSQL is down by then, and a frozen Patroni does not handle signals. `restart` is a single
# request that Docker completes even if the caller dies. If the script dies before that, the watchdog kills the frozen
# Patroni (docs/adr/0016-watchdog.md).
_RESTART_PRIMARY_SCRIPT = r"""
trap '' HUP PIPE TERM
exec >/dev/null
docker exec "$1" sh -c "$2" || echo "PostgreSQL did not stop cleanly" >&2
docker restart -t 0 "$1"
"""
_FREEZE_AND_STOP_SCRIPT = f'{FREEZE} && pg_ctl stop -D "$PGDATA" -m fast -s -t {PRIMARY_STOP_TIMEOUT}'

WritePatroniFiles = Callable[[str], None]
"""Writes Patroni's files on a host with the new password, without reloading them."""


def raft_rotation_blockers(site: Site) -> list[str]:
    """Return why the rotation cannot start: all members must be connected, and all replicas streaming."""
    seen = consensus_members.read_consensus(site)
    lines = seen.connectivity_problems
    if not seen.is_healthy and not lines:
        lines.append(
            f"the {seen.title} members do not match the inventory, or have no quorum (kbpg consensus status)"
        )
    return lines or _describe_non_streaming_replicas(site)


def _describe_non_streaming_replicas(site: Site) -> list[str]:
    try:
        leader, streaming = _read_primary_and_replicas(site)
    except NotKnown as reason:
        return [reason.reason]
    return [f"{n} is not streaming" for n in site.context.db_names if n != leader and n not in streaming]


def rotate_raft_password(site: Site, write: WritePatroniFiles, pause_options: PauseOptions) -> list[str]:
    """Move all members to the new password, and return lines that describe the impact.

    Raises `NotConverged` if the next member cannot be restarted, or `HostError`; --resume continues from there.
    """
    began, lines = time.monotonic(), list[str]()
    while (seen := _await_member_responses(site)).old:
        if not lines:
            site.say(
                "automatic failover is unavailable for a minute or two, until every Raft member has the new password"
            )
        _require_unpaused(site)
        leader = _await_primary_if_quorum(site, seen)
        host = next_host_to_restart(seen, leader, member_addresses(site.context))
        if host == leader:
            lines.append(_restart_primary_with_new_password(site, seen, leader, write, pause_options))
        else:
            _restart_replica_with_new_password(site, seen, host, leader, write)
            lines.append(f"{host} was restarted")
    if seen.silent:
        raise NotConverged(
            f"Raft on {' and '.join(seen.silent)} is not responding",
            detail=list(seen.silent.values()),
            hint="kbpg diagnose",
        )
    _await_condition(
        site, "all Raft members to reconnect", REJOIN_TIMEOUT, lambda: not raft_rotation_blockers(site)
    )
    if lines:
        lines.append(f"automatic failover was off for {time.monotonic() - began:.0f} s")
    return lines


def _require_unpaused(site: Site) -> None:
    """Raise `Refused` if Patroni is paused: after a restart it would leave PostgreSQL stopped (patroni/ha.py).

    The pause is cluster-wide, so one node's response is enough; a node that is down may be the next to be repaired.
    Raises `NotConverged` if no node responds.
    """
    names, node = site.context.db_names, NodeFact(site.context.inventory.ports.patroni)
    odd, silent = find_pause_mismatches(site, node, paused=False)
    if odd:
        raise Refused(
            "cannot restart nodes while Patroni is paused", hint=f"kbpg resume, then {RESUME_COMMAND}"
        )
    if len(silent) == len(names):
        raise NotConverged(
            "could not determine whether Patroni is paused: no node responded",
            detail=tuple(silent.values()),
            hint="kbpg diagnose",
        )


def _await_member_responses(site: Site) -> RaftPasswordState:
    """Return the members' state once all of them respond, or at the timeout."""
    for _ in poll(RESPONSE_TIMEOUT, POLL_INTERVAL):
        seen = read_raft_password_state(site)
        if not seen.silent:
            break
    return seen


def _await_primary_if_quorum(site: Site, seen: RaftPasswordState) -> str:
    """Return the primary, or "" if neither side has a majority, in which case the next restart restores one."""
    found = [""]

    def has_primary() -> bool:
        with suppress(NotKnown):
            found[0] = _read_primary_and_replicas(site)[0]
        return bool(found[0])

    if seen.has_side_with_majority:
        _await_condition(site, "a primary", READY_TIMEOUT, has_primary)
    return found[0]


def _restart_replica_with_new_password(
    site: Site, seen: RaftPasswordState, host: str, leader: str, write: WritePatroniFiles
) -> None:
    """Restart the Patroni of a replica with the new password, and wait until it streams again."""
    if leader:
        if why := why_not_restart_replica(seen, host, leader, member_addresses(site.context)):
            raise NotConverged(f"cannot restart {host}: {why}", hint="kbpg consensus status")
        _await_safe_to_restart(site, seen, host)
        if host not in _read_primary_and_replicas(site)[1]:
            await_rewind(site, host)
    write(host)
    site.say(f"restarting {host} with the new password")
    site.hosts[host].run(
        ["docker", "restart", "-t", str(PATRONI_STOP_TIMEOUT), PATRONI], timeout=PATRONI_STOP_TIMEOUT + 60.0
    )
    _await_condition(
        site,
        f"{host} to use the new password",
        READY_TIMEOUT,
        lambda: host in read_raft_password_state(site).new,
        host,
    )
    if leader:
        _await_condition(
            site,
            f"{host} to start streaming",
            REJOIN_TIMEOUT,
            lambda: host in _read_primary_and_replicas(site)[1],
            host,
        )


def _await_safe_to_restart(site: Site, seen: RaftPasswordState, host: str) -> None:
    """Wait until commits do not depend on `host` alone, and every replica that can stream does.

    A replica on the old side follows the primary that it last knew, which may have been demoted.
    """
    crossed = len(seen.new) >= seen.quorum_size
    needed = set(seen.new if crossed else site.context.db_names) - {host}

    def is_safe_to_restart() -> bool:
        leader, streaming = _read_primary_and_replicas(site)
        if needed - {leader, *streaming}:
            return False
        kinds = {
            name: each.sync_state for name, each in streaming.items() if each.sync_state in SYNCHRONOUS_STATES
        }
        off = site.context.inventory.cluster.synchronous == "off"
        return off or not would_lack_synchronous_standby([*kinds], host, any_of="quorum" in kinds.values())

    _await_condition(
        site,
        f"the replicas other than {host} to stream and confirm commits",
        READY_TIMEOUT,
        is_safe_to_restart,
    )


def _restart_primary_with_new_password(
    site: Site, seen: RaftPasswordState, leader: str, write: WritePatroniFiles, pause_options: PauseOptions
) -> str:
    """Move the primary, and with it the majority, to the new side while clients are paused. Return a summary."""
    if why := why_not_restart_primary(seen):
        raise NotConverged(f"cannot restart the primary {leader}: {why}", hint="kbpg consensus status")
    _await_condition(
        site,
        f"{' and '.join(seen.new)} to start streaming",
        READY_TIMEOUT,
        lambda: not set(seen.new) - set(_read_primary_and_replicas(site)[1]),
    )
    checkpoint(site, leader)
    with pause_clients(site, leader, "Raft password rotation", pause_options, stays=True) as clients:
        write(leader)
        site.say(f"restarting the primary {leader} with the new password; clients are paused")
        argv = [
            "setsid",
            "--wait",
            "sh",
            "-c",
            _RESTART_PRIMARY_SCRIPT,
            "kbpg-raft",
            PATRONI,
            _FREEZE_AND_STOP_SCRIPT,
        ]
        site.hosts[leader].run(argv, timeout=PRIMARY_STOP_TIMEOUT + 60.0)
        leads, text = _await_primary_and_resume_clients(site, clients, [leader, *seen.new])
    for name, problem in clients.problems.items():
        site.say(f"{name}: {problem}")
    if not leads:
        _await_condition(
            site, "a primary", REJOIN_TIMEOUT, lambda: bool(_read_primary_and_replicas(site)[0]), leader
        )
    return text


def _await_primary_and_resume_clients(site: Site, clients: PoolerPause, names: list[str]) -> tuple[str, str]:
    """Wait for one of `names` to become the primary and resume clients. Return it, or "", and a summary."""
    ends = clients.since + pause_time_limit(site.context)
    wake_patroni_while_paused(site, names, clients, ends)
    leads = await_first_promoted(site, names, ends, Event()) or ""
    late = (
        ProxyWriteProbe(site, leads, clients.resume_clients).wait_for_writes(list(clients.each), ends)
        if leads
        else [*clients.each]
    )
    seconds = time.monotonic() - clients.since
    clients.resume_clients()
    if late:
        return leads, f"could not write to a primary through {' and '.join(late)} within {seconds:.1f} s"
    return leads, f"{leads} is the primary; clients waited {seconds:.1f} s"


def _read_primary_and_replicas(site: Site) -> tuple[str, dict[str, StreamingReplica]]:
    """Return the primary and its streaming replicas. Raises `NotKnown`."""
    node = NodeFact(site.context.inventory.ports.patroni)
    facts = site.refresh_facts(dict.fromkeys(site.context.db_names, (node,)))
    leader = primary_from_facts(facts, node, site.context.db_names)
    return leader, streaming_replicas(facts, node, leader, site.context.db_names)


def _await_condition(site: Site, what: str, seconds: float, so: Callable[[], bool], host: str = "") -> None:
    """Wait until `so` returns true. On timeout, raises `NotConverged` with `what` and the log of `host`.

    The rotation needs every member, so a lost connection to any of them raises `HostError`.
    """
    for _ in site.poll(seconds, each=site.context.db_names):
        with suppress(NotKnown, HostError):
            if so():
                return
    detail = read_log_tail(site, PATRONI, host) if host else ()
    raise NotConverged(
        f"timed out after {seconds:g} s waiting for {what}", detail=detail, hint="kbpg diagnose"
    )


# --- Verification ---
# Each endpoint is tried with the new password until it is accepted, and then with the old one until it is rejected.
# Retries are needed: a reload waits for Patroni's next HA cycle, and a replica replays ALTER ROLE with a delay.


WORKERS = 16
"""Number of endpoints that are tested concurrently."""
_QUERY = "select 1"
_CONSOLE = "show version"
_DATABASES = "select datname from pg_catalog.pg_database where datallowconn"

PasswordTest = Callable[[Secret], bool]
"""Returns whether a password is accepted. Raises `LoginInconclusive` if it is neither accepted nor rejected."""


class LoginInconclusive(Exception):
    """A login attempt did not show whether the password is correct."""


@dataclass(frozen=True)
class LoginEndpoint:
    """A place to log in: the credentials file key of its password, a description, and how to test it."""

    name: str
    where: str
    lets_in: PasswordTest


def verify_passwords(site: Site, names: Collection[str]) -> list[str]:
    """Test every endpoint of the passwords `names`, and return one line per password.

    Raises `NotConverged` with each endpoint that, at the timeout, rejects the new password or accepts the old one.
    """
    context = site.context
    new, old = context.credentials.values(), (context.former or context.credentials).values()
    deadline = 2 * context.inventory.timers.loop_wait + RELOAD_MARGIN
    doors = [door for name in names for door in _endpoints_for_password(site, name)]
    with ThreadPoolExecutor(WORKERS) as pool:
        tried = pool.map(lambda door: _check_endpoint(door, new[door.name], old[door.name], deadline), doors)
        wrong = [f"{door.where}: {why}" for door, why in zip(doors, tried, strict=True) if why]
    if wrong:
        raise NotConverged("could not verify the new passwords", detail=wrong)
    counts = {name: sum(door.name == name for door in doors) for name in names}
    return [
        f"{word}: the new password is accepted, the old one rejected ({counts[name]} endpoints)"
        if counts[name]
        else f"{word}: the password has changed, but no service uses it"
        for name, word in zip(names, arguments_for_variables(names), strict=True)
    ]


def _check_endpoint(door: LoginEndpoint, new: Secret, old: Secret, deadline: float) -> str:
    """Return what is still wrong with an endpoint after `deadline` seconds, or ""."""
    ends = time.monotonic() + deadline
    return _await_login_result(door, new, ends, wanted=True) or (
        _await_login_result(door, old, ends, wanted=False) if old != new else ""
    )


def _await_login_result(door: LoginEndpoint, password: Secret, ends: float, *, wanted: bool) -> str:
    which = "the new password" if wanted else "the old password"
    while True:
        try:
            if door.lets_in(password) is wanted:
                return ""
            why = f"{which} is {'rejected' if wanted else 'still accepted'}"
        except LoginInconclusive as reason:
            why = f"could not test {which}: {reason}"
        if time.monotonic() >= ends:
            return why
        time.sleep(POLL_INTERVAL)


# --- Login endpoints ---


def _endpoints_for_password(site: Site, name: str) -> Iterator[LoginEndpoint]:
    context = site.context
    ports, own = context.inventory.ports, context.credentials
    on_servers = {
        "POSTGRES_SUPERPASS": (own.superuser, False),
        "POSTGRES_REPLICATION_PASS": (REPLICATION_USER, True),
        "POSTGRES_REWIND_PASS": (REWIND_USER, False),
    }
    if name in on_servers:
        user, replication = on_servers[name]
        for host in context.db_names:
            login = _login_without_password(user, "postgres", ports.postgresql)
            yield _sql_endpoint(
                site, name, host, login, "" if replication else _QUERY, replication=replication
            )
    elif name == "PATRONI_REST_PASS":
        for host in context.db_names:
            yield LoginEndpoint(
                name,
                f"{host}: Patroni's REST API",
                partial(_rest_api_accepts_password, context, site.hosts[host]),
            )
    elif name == "RAFT_PASS" and not consensus_store(context).external:
        for host in context.db_names:
            yield LoginEndpoint(
                name,
                f"{host}: {consensus_store(context).title}",
                partial(_store_accepts_password, context, site.hosts[host]),
            )
    elif name == "PGBOUNCER_AUTH_PASS":
        for proxy in context.proxy_names:
            yield _sql_endpoint(
                site,
                name,
                proxy,
                _login_without_password(POOLER_USER, "pgbouncer", ports.pgbouncer),
                _CONSOLE,
            )
            yield _sql_endpoint(
                site, name, proxy, _login_without_password(POOLER_USER, "postgres", ports.pgbouncer), _QUERY
            )
    elif user := _role_for_password_key(own, name):
        yield from _application_role_endpoints(site, name, user)


def _role_for_password_key(own: Credentials, name: str) -> str:
    """Return the application role or inventory role that has this password key, or ""."""
    users = {role_password_name(role): role for role in own.roles}
    return users.get(name, own.app_user if PASSWORDS.get(name) == "app_password" else "")


def _application_role_endpoints(site: Site, name: str, user: str) -> Iterator[LoginEndpoint]:
    """Yield the endpoints of a role: bypassing PgBouncer, and through each of the role's pools.

    A pool outlives its database; such pools are skipped.
    """
    context = site.context
    inventory = context.inventory
    pools = RowsFact(pgbouncer.console_login(context), "pools", "show pools", pooled=True, live=True)
    there = RowsFact(context.superuser_login(), "open databases", _DATABASES, live=True)
    facts = site.refresh_facts(
        merge_facts(dict.fromkeys(context.proxy_names, (pools,)), dict.fromkeys(context.db_names, (there,)))
    )
    existing = {row[0] for host in context.db_names for row in facts.get_or_none(there, host) or ()}
    for proxy in context.proxy_names:
        # PgBouncer's manual, SHOW POOLS: database and user are the first two columns
        rows = facts.get_or_none(pools, proxy) or ()
        used = [row[0] for row in rows if row[1] == user and row[0].removesuffix(READ_SUFFIX) in existing]
        databases = dict.fromkeys([inventory.cluster.database, *used])
        yield _sql_endpoint(
            site,
            name,
            proxy,
            _login_without_password(user, inventory.cluster.database, inventory.ports.primary),
            _QUERY,
        )
        for database in databases:
            yield _sql_endpoint(
                site, name, proxy, _login_without_password(user, database, inventory.ports.pgbouncer), _QUERY
            )


def _login_without_password(user: str, database: str, port: int) -> Login:
    """Return a login with an empty password to be filled in later, and no fallback password."""
    return Login(user, Secret(""), database, port)


def _sql_endpoint(
    site: Site, name: str, host: str, login: Login, query: str, *, replication: bool = False
) -> LoginEndpoint:
    pooled = login.port == site.context.inventory.ports.pgbouncer
    where = f"{host}: {login.user} in {login.database}, port {login.port}"

    def accepts_password(password: Secret) -> bool:
        import psycopg

        from kbpg.hosts import sql

        try:
            return sql.accepts_password(
                site.hosts[host],
                replace(login, password=password),
                query,
                pooled=pooled,
                replication=replication,
                seconds=sql.CONNECT_TIMEOUT,
            )
        except HostError as error:
            raise LoginInconclusive(error.reason) from error
        except (OSError, psycopg.Error) as error:
            raise LoginInconclusive(sql.short_error_message(error)) from error

    return LoginEndpoint(name, where, accepts_password)


def _store_accepts_password(context: Context, host: Reader, password: Secret) -> bool:
    try:
        return consensus_store(context).accepts_password(host, password)
    except (NotKnown, HostError) as silence:
        raise LoginInconclusive(silence.reason) from silence


def _rest_api_accepts_password(context: Context, host: Reader, password: Secret) -> bool:
    """Send Patroni a PATCH that changes nothing, with only this password."""
    body: dict[str, Any] = {"kbpg_wakes_patroni": None}
    port, login = context.inventory.ports.patroni, (REST_USER, password)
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
    except HostError as error:
        raise LoginInconclusive(error.reason) from error
    except (OSError, http.client.HTTPException) as error:
        raise LoginInconclusive(str(error) or type(error).__name__) from error
    if answer.status != UNAUTHORIZED and answer.status >= 300:
        raise LoginInconclusive(f"Patroni responded with HTTP {answer.status}")
    return answer.status != UNAUTHORIZED


# --- Rotation ---
# The order keeps the time short during which a client with the right password is rejected. The context has the new
# passwords as its credentials, and the old ones as `former`. All work is done by stages that compare before they
# change, so the same calls finish an interrupted rotation:
#
# 1. The roles that db hosts log in with (superuser, replicator, rewind_user), then Patroni's files and a reload, node
#    by node, which also covers the REST API password. Existing connections continue, including streaming replication.
#    A replica that reconnects in between is rejected, and retries every wal_retrieve_retry_interval (500 ms,
#    `services/postgres.py`) until its Patroni has read the file, which a request triggers at once. Patroni itself
#    connects over the socket, which needs no password.
# 2. PgBouncer's own role, together with its files on all proxies. PgBouncer uses that role to look up every client's
#    password, over connections that it opens and closes at will. One opened between the ALTER ROLE and the reload is
#    rejected, and clients that are logging in get an error. So the files are written first, and PAUSE closes those
#    connections and holds logins like queries. Then the role is altered, the PgBouncers reload, each node replays the
#    change, and clients resume. The pause guard resumes them if kbpg is killed. If that happens in the fraction of a
#    second between the ALTER ROLE and the reload, logins are rejected until the rotation is resumed.
# 3. Application roles come last, because from their ALTER ROLE on the old password is rejected and no client has the
#    new one yet. Existing sessions continue. PgBouncer keeps the keys of each user's last login to each database and
#    opens server connections with them; the verification logs in to each pool, so that older sessions get new server
#    connections too. PgBouncer's file also has the verifiers of these roles and the superuser, and is updated right
#    away: until then PgBouncer accepts the old password, afterwards the new one. This must follow step 2, whose
#    password is in the same file. The exporters, which log in as one of these roles, start with its new password.
# 4. The Raft password, which is rotated separately (`rotate_raft_password`).
# 5. Verification that each new password is accepted and each old one rejected (`verify_passwords`).


DB_HOST_PASSWORD_KEYS = frozenset(
    {"POSTGRES_SUPERPASS", "POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS", "PATRONI_REST_PASS"}
)
"""Keys of the passwords that are stored on the db hosts."""
POOLER_PASSWORD_KEY = "PGBOUNCER_AUTH_PASS"  # noqa: S105


class ApplySteps(Protocol):
    """Applies steps with the new credentials and returns the report; `watched` as in `Run`."""

    def __call__(self, steps: Sequence[Step], *, watched: bool = True) -> Report: ...


class RotationStepFailed(KbpgError):
    """A step of the rotation failed; the report says where."""

    def __init__(self, report: Report) -> None:
        super().__init__("not all new passwords are in effect yet")
        self.report = report


def rotate(site: Site, names: Collection[str], apply: ApplySteps, pause_options: PauseOptions) -> list[str]:
    """Put the new passwords of `names` into effect and verify them. Return lines on the verification and the impact.

    `names` is one of `rotation.split_into_batches`. Work done by an interrupted rotation is kept. Raises
    `RotationStepFailed`, `NotConverged` if clients cannot be paused or the verification fails, and `HostError`.
    """
    cost: list[str] = []
    if rotation.ROTATED_SEPARATELY in names:
        if consensus_store(site.context).embedded:
            cost = rotate_raft_password(site, partial(_write_patroni_files, apply), pause_options)
        # This is all that etcd needs. With Raft it records the files that an interrupted run did not record
        _raise_if_failed(apply([steps.DB_HOST_PASSWORDS_STEP]))
    if DB_HOST_PASSWORD_KEYS & set(names):
        _raise_if_failed(apply([steps.DB_HOST_PASSWORDS_STEP]))
        _wake_all_patronis(site)
    if POOLER_PASSWORD_KEY in names:
        _raise_if_failed(apply([steps.POOLER_FILE_STEP]))
        _switch_pgbouncer_password(site, apply, pause_options)
        _raise_if_failed(apply([steps.POOLER_PROBE_STEP]))
    if set(names) - DB_HOST_PASSWORD_KEYS - {POOLER_PASSWORD_KEY, rotation.ROTATED_SEPARATELY}:
        _raise_if_failed(apply([steps.APPLICATIONS_STEP]))
    _raise_if_failed(apply([steps.LOGINS_STEP]))
    _raise_if_failed(apply([steps.OTHER_SERVICES_STEP]))
    site.say("verifying the new passwords")
    return [*verify_passwords(site, names), *cost]


def _write_patroni_files(apply: ApplySteps, host: str) -> None:
    """Write Patroni's files on a host without reloading them. Clients may be paused meanwhile."""
    _raise_if_failed(apply([steps.patroni_files_step(host)], watched=False))


def _raise_if_failed(report: Report) -> None:
    if report.has_failures:
        raise RotationStepFailed(report)


def _wake_all_patronis(site: Site) -> None:
    """Make each Patroni load the new settings and write its password file now, instead of in its next HA cycle."""
    for name in site.context.db_names:
        with suppress(HostError):  # it then happens up to loop_wait later
            wake_patroni(site.context, site.hosts[name])


def _switch_pgbouncer_password(site: Site, apply: ApplySteps, pause_options: PauseOptions) -> None:
    """Alter PgBouncer's role and reload all PgBouncers while clients are paused.

    If an interrupted rotation has already altered the role, pausing would only prolong the login failures.
    """
    if _pgbouncer_role_has_new_password(site):
        _raise_if_failed(apply([steps.POOLER_PASSWORD_STEP]))
        return
    with pause_clients(
        site, find_primary(site), "PgBouncer password rotation", pause_options, stays=True
    ) as clients:
        report = apply([steps.POOLER_PASSWORD_STEP], watched=False)
        clients.resume_clients()
    _raise_if_failed(report)
    problems = [f"{name}: {text}" for name, text in clients.problems.items()]
    if problems:
        raise NotConverged("some PgBouncer clients may still be paused", detail=problems, hint="kbpg status")


def _pgbouncer_role_has_new_password(site: Site) -> bool:
    """Return whether PgBouncer's role already has the new password on the primary."""
    context, node = site.context, NodeFact(site.context.inventory.ports.patroni)
    fact = RolesFact(context.superuser_login())
    on = find_primary(site)
    found = site.refresh_facts({on: (fact, node)}).get_or_none(fact, on) or {}
    verifier = (found.get(POOLER_USER) or {}).get("verifier")
    return verifier_matches(verifier or "", context.credentials.pgbouncer_password)


def rotation_blockers(report: Report) -> list[str]:
    """Return the differences in a plan made with the old credentials. A rotation may start only if there are none."""
    odd = [outcome for outcome in report.outcomes if outcome.status is not Status.OK]
    return [f"{each.place}: {each.resource}: {'; '.join(each.lines) or each.status}" for each in odd]


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    """Return the warning and the error for a rotation that is in progress or was interrupted."""
    path = storage.locate(context.inventory.credentials_path)
    new = rotation.pending_file_path(path)
    in_force = f"each password in effect is in either {path.name} or {new.name}"
    if rotation.is_in_progress(path):
        refusal = LockHeld("passwords are being rotated", hint="wait for the rotation to finish")
        return UnfinishedWork(f"a password rotation is in progress: {in_force}", refusal)
    text = "a password rotation was interrupted"
    return UnfinishedWork(
        f"{text}: {in_force}; finish it with {rotation.RESUME_COMMAND}",
        CredentialsError(f"{new}: {text}", hint=rotation.RESUME_COMMAND),
    )
