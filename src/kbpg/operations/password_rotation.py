"""Put new passwords into force, and prove that each one is let in and the old one refused.

Raft's goes from one member to the next, in an order in which a majority never is on both sides.
Patroni reads the password at its start only, and members with different ones do not hear each other. With three of
them, A and C replicas and B the leader:

1. A restarts with the new password. It is alone in Raft, and streams from B; B and C are the majority.
2. B restarts with it, while clients wait (PAUSE): now A and B are the majority. C is alone, and follows what it knew.
   A takes over, or B takes its lock up again: Patroni decides.
3. C restarts with it.

Nobody is promoted without a majority, and the two majorities, before and after 2., have B in common, whose journal of
Raft outlives its restart: there are never two leaders, whatever dies when. B must not give its lock back as it stops:
C would take it, and lose it with the majority. Nor may its Patroni see that PostgreSQL is stopped. So Patroni is
frozen, PostgreSQL stopped cleanly, and the container restarted, by one script on B's own host, which goes on should
kbpg be killed; should it be ended too, the watchdog ends a frozen Patroni. From 1. to 3. one member is missing,
and a leader that dies is replaced by nobody until it is back.

Where Patroni has one synchronous standby by name (before 4.0), that is C in 2. It cannot take over, and B hesitates a
few seconds more.

What was done is asked of the members themselves, so a rotation that was killed is ended by the same call.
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

from kbpg.cluster import raft_members
from kbpg.cluster.patroni_change import UNAUTHORIZED, wake
from kbpg.cluster.pooler_pause import PauseOptions, PoolerPause, bound, pause_clients
from kbpg.cluster.replicas import SYNCHRONOUS, leader
from kbpg.cluster.restart import RETURN_DEADLINE, await_rewind
from kbpg.cluster.switchover import Search, checkpoint, first_to_lead, keep_waking
from kbpg.credentials import rotation
from kbpg.credentials.model import PASSWORDS, Credentials, role_password_name
from kbpg.credentials.rotation import RESUME, words_for
from kbpg.credentials.scram import matches
from kbpg.engine.compare import Report
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import INTERVAL, Site, Status, Step
from kbpg.engine.options import Options
from kbpg.errors import CredentialsError, HostError, KbpgError, LockHeld, NotConverged, Refused
from kbpg.hosts import rest
from kbpg.hosts.host import Reader
from kbpg.hosts.sql import Login
from kbpg.inventory.types import READ_SUFFIX
from kbpg.local import poll
from kbpg.operations.patroni_pause import FREEZE, differing
from kbpg.resources.container import log_lines
from kbpg.resources.patroni import RELOAD_MARGIN
from kbpg.secret import Secret
from kbpg.services import pgbouncer
from kbpg.services.layout import PATRONI, PATRONI_STOP, POOLER_USER, REPLICATION_USER, REWIND_USER
from kbpg.services.patroni import REST_USER, NodeFact, StreamingReplica, leader_of, streaming_of
from kbpg.services.raft import OtherPassword, RaftStatus, addresses, holds_without, status_now
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.services.tls_change import in_clear
from kbpg.steps import rotation as steps
from kbpg.unfinished import Unfinished

if TYPE_CHECKING:
    from kbpg.engine.context import Context


# --- Which members of Raft have the new password and which the old one, and who comes next: pure but for `look` ---
# Members with different passwords do not hear each other, so each side counts the other as away. Whoever changes goes
# from one side to the other; a majority of all is on one side at most, and nobody is promoted without one.


@dataclass(frozen=True)
class Sides:
    """What the members that have the `new` and the `old` password say, by host; and why the others are `silent`."""

    new: Mapping[str, RaftStatus]
    old: Mapping[str, RaftStatus]
    silent: Mapping[str, str]

    @property
    def count(self) -> int:
        """Return how many members there are."""
        return len(self.new) + len(self.old) + len(self.silent)

    @property
    def majority(self) -> int:
        """Return how many members make a quorum."""
        return self.count // 2 + 1

    @property
    def may_lead(self) -> bool:
        """Return whether one side has the members for a quorum, so that somebody leads, or soon will."""
        return max(len(self.new), len(self.old)) >= self.majority

    def of(self, host: str) -> RaftStatus | None:
        """Return what this host's member says."""
        return self.new.get(host) or self.old.get(host)


def look(site: Site) -> Sides:
    """Ask every member now, with the new password and then with the old one."""
    context = site.context
    port, own = context.inventory.ports.raft, context.credentials.raft_password
    before = (context.former or context.credentials).raft_password
    new, old, silent = dict[str, RaftStatus](), dict[str, RaftStatus](), dict[str, str]()

    def ask(name: str) -> None:
        try:
            new[name] = status_now(site.hosts[name], port, own)
        except OtherPassword:
            old[name] = status_now(site.hosts[name], port, before)

    def told(name: str) -> None:
        try:
            ask(name)
        except (NotKnown, HostError) as silence:
            silent[name] = silence.reason

    with ThreadPoolExecutor(len(context.db_names)) as pool:
        list(pool.map(told, context.db_names))
    names = context.db_names
    return Sides(
        {name: new[name] for name in names if name in new},
        {name: old[name] for name in names if name in old},
        silent,
    )


def next_one(seen: Sides, leader: str, addresses: Mapping[str, str]) -> str:
    """Return which host with the old password comes next; `leader` leads now, "" where nobody does.

    Replicas, as long as the others of the old side are a majority; then the leader, with which the majority goes to
    the new side; then the rest. `addresses` are those of Raft, by host: a member that starts dials at once those
    whose address sorts before its own, and is dialled by others up to a second later (`_shouldConnect`
    and connectionRetryTime of pysyncobj; ADR 0022). So those that the leader will dial come first.
    """
    if leader in seen.old and len(seen.old) - 1 < seen.majority:
        return leader
    return min((n for n in seen.old if n != leader), key=lambda name: _order(name, leader, addresses))


def _order(name: str, leader: str, addresses: Mapping[str, str]) -> tuple[bool, str]:
    return addresses[name] > addresses.get(leader, ""), addresses[name]


def why_not_replica(seen: Sides, host: str, leader: str, addresses: Mapping[str, str]) -> str | None:
    """Return why Raft cannot miss the member of `host`, a replica, or None."""
    status = seen.of(leader)
    if status is None or not status.has_quorum:
        return f"{leader} sees no Raft quorum"
    if not holds_without(status, addresses[host]):
        return f"without {host} Raft would lose its quorum, as {leader} sees it"
    return None


def why_not_leader(seen: Sides) -> str | None:
    """Return why the leader cannot go over to the new side, or None: it needs a majority there."""
    if len(seen.new) + 1 >= seen.majority:
        return None
    return f"{len(seen.new)} of {seen.count} members have the new password: with the leader no majority"


def unsafe(counted: Sequence[str], host: str, *, any_of: bool) -> bool:
    """Return whether commits would wait for nobody once `host` restarts, or already do.

    `counted` are the synchronous standbys; `any_of`: for any of them, so that each of them may go but the last. Where
    they are named (Patroni before 4.0), commits wait until Patroni names another.
    """
    return not (set(counted) - {host} if any_of else counted)


# --- Raft's password changed on one member after the other ---


ANSWER_DEADLINE = 30.0
"""Seconds for members to answer that may just be starting."""
READY_DEADLINE = 60.0
"""Seconds for a leader to be there, and for replicas to stream and to be counted, before another member goes."""
LEADER_STOP = 10
"""Seconds for the leader's PostgreSQL to stop; after them it is killed, which costs no commit but a recovery."""

# Without a time to stop in: PostgreSQL is down by then, and a frozen Patroni obeys nobody. `restart` is one order to
# Docker, carried out whatever becomes of who gave it. Should this end before it, the watchdog beside Patroni ends the
# frozen one (docs/adr/0016-watchdog.md).
_OVER = r"""
trap '' HUP PIPE TERM
exec >/dev/null
docker exec "$1" sh -c "$2" || echo "PostgreSQL did not stop cleanly" >&2
docker restart -t 0 "$1"
"""
_STOP = f'{FREEZE} && pg_ctl stop -D "$PGDATA" -m fast -s -t {LEADER_STOP}'

Write = Callable[[str], None]
"""Writes the files of Patroni on a host, with the new password; nothing reads them yet."""


def raft_obstacles(site: Site) -> list[str]:
    """Return why it cannot begin: every member must hear every other, and every replica stream."""
    seen = raft_members.look(site)
    lines = seen.apart
    if not seen.healthy and not lines:
        lines.append(
            "the members of Raft are not those of the inventory, or see no quorum (kbpg raft status)"
        )
    return lines or _not_streaming(site)


def _not_streaming(site: Site) -> list[str]:
    try:
        leader, streaming = _streaming(site)
    except NotKnown as reason:
        return [reason.reason]
    return [f"{n} does not stream" for n in site.context.db_names if n != leader and n not in streaming]


def rotate_raft_password(site: Site, write: Write, pause_options: PauseOptions) -> list[str]:
    """Bring all members to the new password, and return what that cost, in lines.

    Raises `NotConverged` where something is in the way of the next one, `HostError`; --resume goes on from there.
    """
    began, lines = time.monotonic(), list[str]()
    while (seen := _answered(site)).old:
        if not lines:
            site.say(
                "until every member of Raft has the new password, a minute or two, nobody takes over from a leader "
                "that dies"
            )
        _require_unpaused(site)
        leader = _leader(site, seen)
        host = next_one(seen, leader, addresses(site.context))
        if host == leader:
            lines.append(_lead_over(site, seen, leader, write, pause_options))
        else:
            _replica_over(site, seen, host, leader, write)
            lines.append(f"{host} was restarted")
    if seen.silent:
        raise NotConverged(
            f"Raft on {' and '.join(seen.silent)} does not answer",
            detail=list(seen.silent.values()),
            hint="kbpg diagnose",
        )
    _await(site, "the members of Raft are not whole", RETURN_DEADLINE, lambda: not raft_obstacles(site))
    if lines:
        lines.append(f"automatic failover was off for {time.monotonic() - began:.0f} s")
    return lines


def _require_unpaused(site: Site) -> None:
    """Raise `Refused` under Patroni's pause: a Patroni that starts then leaves PostgreSQL stopped (patroni/ha.py).

    The pause is the cluster's: one node's word is enough, and one that is away may be the next to be mended. Where no
    node says anything it is not known. Raises `NotConverged` then.
    """
    names, node = site.context.db_names, NodeFact(site.context.inventory.ports.patroni)
    odd, silent = differing(site, node, paused=False)
    if odd:
        raise Refused("Patroni is paused: no node may be restarted now", hint=f"kbpg resume, then {RESUME}")
    if len(silent) == len(names):
        raise NotConverged(
            "no node says whether Patroni is paused", detail=tuple(silent.values()), hint="kbpg diagnose"
        )


def _answered(site: Site) -> Sides:
    """Return the sides once every member answers, or at the deadline."""
    for _ in poll(ANSWER_DEADLINE, INTERVAL):
        seen = look(site)
        if not seen.silent:
            break
    return seen


def _leader(site: Site, seen: Sides) -> str:
    """Return who leads; "" where no side has the members for that, so that the next one is what mends it."""
    found = [""]

    def known() -> bool:
        with suppress(NotKnown):
            found[0] = _streaming(site)[0]
        return bool(found[0])

    if seen.may_lead:
        _await(site, "nobody leads", READY_DEADLINE, known)
    return found[0]


def _replica_over(site: Site, seen: Sides, host: str, leader: str, write: Write) -> None:
    """Restart the Patroni of a replica with the new password, and wait until it streams again."""
    if leader:
        if why := why_not_replica(seen, host, leader, addresses(site.context)):
            raise NotConverged(f"{host} is not restarted: {why}", hint="kbpg raft status")
        _await_ready(site, seen, host)
        if host not in _streaming(site)[1]:
            await_rewind(site, host)
    write(host)
    site.say(f"{host} restarts with the new password")
    site.hosts[host].run(["docker", "restart", "-t", str(PATRONI_STOP), PATRONI], timeout=PATRONI_STOP + 60.0)
    _await(site, f"{host} has no new password", READY_DEADLINE, lambda: host in look(site).new, host)
    if leader:
        _await(site, f"{host} does not stream", RETURN_DEADLINE, lambda: host in _streaming(site)[1], host)


def _await_ready(site: Site, seen: Sides, host: str) -> None:
    """Wait until commits do not depend on `host` alone, and all stream that can.

    A replica that stayed on the old side follows what it knew, which may be a leader that is none any more.
    """
    crossed = len(seen.new) >= seen.majority
    needed = set(seen.new if crossed else site.context.db_names) - {host}

    def ready() -> bool:
        leader, streaming = _streaming(site)
        if needed - {leader, *streaming}:
            return False
        kinds = {name: each.sync_state for name, each in streaming.items() if each.sync_state in SYNCHRONOUS}
        off = site.context.inventory.cluster.synchronous == "off"
        return off or not unsafe([*kinds], host, any_of="quorum" in kinds.values())

    _await(
        site, f"the others do not stream, or no commit waits for them, without {host}", READY_DEADLINE, ready
    )


def _lead_over(site: Site, seen: Sides, leader: str, write: Write, pause_options: PauseOptions) -> str:
    """Take the leader to the new side, and the majority with it, while clients wait; return what that was like."""
    if why := why_not_leader(seen):
        raise NotConverged(f"{leader}, which leads, is not restarted: {why}", hint="kbpg raft status")
    _await(
        site,
        f"{' and '.join(seen.new)} does not stream",
        READY_DEADLINE,
        lambda: not set(seen.new) - set(_streaming(site)[1]),
    )
    checkpoint(site, leader)
    with pause_clients(site, leader, "a new password for Raft", pause_options, stays=True) as clients:
        write(leader)
        site.say(f"{leader} leads and restarts with the new password; clients wait")
        argv = ["setsid", "--wait", "sh", "-c", _OVER, "kbpg-raft", PATRONI, _STOP]
        site.hosts[leader].run(argv, timeout=LEADER_STOP + 60.0)
        leads, text = _taken_up(site, clients, [leader, *seen.new])
    for name, problem in clients.problems.items():
        site.say(f"{name}: {problem}")
    if not leads:
        _await(site, "nobody leads", RETURN_DEADLINE, lambda: bool(_streaming(site)[0]), leader)
    return text


def _taken_up(site: Site, clients: PoolerPause, names: list[str]) -> tuple[str, str]:
    """Wait for one of these to lead, let clients go on, and return who leads ("" for nobody) and how that went."""
    ends = clients.since + bound(site.context)
    keep_waking(site, names, clients, ends)
    leads = first_to_lead(site, names, ends, Event()) or ""
    late = Search(site, leads, clients.go_on).run(list(clients.each), ends) if leads else [*clients.each]
    seconds = time.monotonic() - clients.since
    clients.go_on()
    if late:
        return leads, f"no write reached a leader through {' and '.join(late)} within {seconds:.1f} s"
    return leads, f"{leads} leads; clients waited {seconds:.1f} s"


def _streaming(site: Site) -> tuple[str, dict[str, StreamingReplica]]:
    """Return who leads, and what streams from it. Raises `NotKnown`."""
    node = NodeFact(site.context.inventory.ports.patroni)
    facts = site.look(dict.fromkeys(site.context.db_names, (node,)))
    leader = leader_of(facts, node, site.context.db_names)
    return leader, streaming_of(facts, node, leader, site.context.db_names)


def _await(site: Site, what: str, seconds: float, so: Callable[[], bool], host: str = "") -> None:
    """Wait until it is so. Raises `NotConverged` with `what`, and the log of `host`, at the deadline.

    The rotation comes to no end without every member: raises the `HostError` of one whose connection has ended.
    """
    for _ in site.poll(seconds, each=site.context.db_names):
        with suppress(NotKnown, HostError):
            if so():
                return
    detail = log_lines(site, PATRONI, host) if host else ()
    raise NotConverged(f"{what} after {seconds:g} s", detail=detail, hint="kbpg diagnose")


# --- The proof of a rotation: each new password is let in wherever it has to be, and the old one nowhere ---
# A door is one way in. Each is tried with the new password until it is let in, and then with the old one until that
# is refused: a reload takes Patroni's next round, a replica replays an ALTER ROLE a moment later.


WORKERS = 16
"""Doors that are tried at the same time."""
_QUERY = "select 1"
_CONSOLE = "show version"
_DATABASES = "select datname from pg_catalog.pg_database where datallowconn"

Try = Callable[[Secret], bool]
"""Returns whether a password is let in (True) or refused (False); raises `Untold` where neither is told."""


class Untold(Exception):
    """Nobody said whether the password is the right one, and why."""


@dataclass(frozen=True)
class Door:
    """A way in: the name in the file of its password, where it is in words, and how it is tried."""

    name: str
    where: str
    lets_in: Try


def prove(site: Site, names: Collection[str]) -> list[str]:
    """Try every door of the passwords `names` and return a line for each password.

    Raises `NotConverged` with each door that does not let the new password in, or lets the old one in, in time.
    """
    context = site.context
    new, old = context.credentials.values(), (context.former or context.credentials).values()
    deadline = 2 * context.inventory.timers.loop_wait + RELOAD_MARGIN
    doors = [door for name in names for door in _doors(site, name)]
    with ThreadPoolExecutor(WORKERS) as pool:
        tried = pool.map(lambda door: _wrong(door, new[door.name], old[door.name], deadline), doors)
        wrong = [f"{door.where}: {why}" for door, why in zip(doors, tried, strict=True) if why]
    if wrong:
        raise NotConverged("the new passwords are not proven", detail=wrong)
    counts = {name: sum(door.name == name for door in doors) for name in names}
    return [
        f"{word}: the new password is let in, the old one refused ({counts[name]} ways in)"
        for name, word in zip(names, words_for(names), strict=True)
    ]


def _wrong(door: Door, new: Secret, old: Secret, deadline: float) -> str:
    """Return what is wrong with a door at the deadline (seconds), "" where it is as it should be."""
    ends = time.monotonic() + deadline
    return _until(door, new, ends, wanted=True) or (
        _until(door, old, ends, wanted=False) if old != new else ""
    )


def _until(door: Door, password: Secret, ends: float, *, wanted: bool) -> str:
    which = "the new password" if wanted else "the old password"
    while True:
        try:
            if door.lets_in(password) is wanted:
                return ""
            why = f"{which} is {'refused' if wanted else 'still let in'}"
        except Untold as reason:
            why = f"{which} could not be tried: {reason}"
        if time.monotonic() >= ends:
            return why
        time.sleep(INTERVAL)


# --- the doors ---------------------------------------------------------------------------------------


def _doors(site: Site, name: str) -> Iterator[Door]:
    """Yield the ways in of one password."""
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
            login = _login(user, "postgres", ports.postgresql)
            yield _by_sql(site, name, host, login, "" if replication else _QUERY, replication=replication)
    elif name == "PATRONI_REST_PASS":
        for host in context.db_names:
            yield Door(name, f"{host}: Patroni's REST API", partial(_asked, context, site.hosts[host]))
    elif name == "RAFT_PASS":
        for host in context.db_names:
            yield Door(name, f"{host}: Raft", partial(_member, ports.raft, site.hosts[host]))
    elif name == "PGBOUNCER_AUTH_PASS":
        for proxy in context.proxy_names:
            yield _by_sql(site, name, proxy, _login(POOLER_USER, "pgbouncer", ports.pgbouncer), _CONSOLE)
            yield _by_sql(site, name, proxy, _login(POOLER_USER, "postgres", ports.pgbouncer), _QUERY)
    elif user := _application(own, name):
        yield from _of_application(site, name, user)


def _application(own: Credentials, name: str) -> str:
    """Return the application's role, or the inventory's, whose password this is; "" for another."""
    users = {role_password_name(role): role for role in own.roles}
    return users.get(name, own.app_user if PASSWORDS.get(name) == "app_password" else "")


def _of_application(site: Site, name: str, user: str) -> Iterator[Door]:
    """Yield the ways in of a role, past PgBouncer and through it, to each pool that it has there.

    A pool outlives its database, and leads nowhere then.
    """
    context = site.context
    inventory = context.inventory
    pools = RowsFact(pgbouncer.console(context), "pools", "show pools", pooled=True, live=True)
    there = RowsFact(context.superuser(), "open databases", _DATABASES, live=True)
    facts = site.look(
        {**dict.fromkeys(context.proxy_names, (pools,)), **dict.fromkeys(context.db_names, (there,))}
    )
    existing = {row[0] for host in context.db_names for row in facts.known(there, host) or ()}
    for proxy in context.proxy_names:
        # PgBouncer's manual, SHOW POOLS: database and user are the first two columns
        rows = facts.known(pools, proxy) or ()
        used = [row[0] for row in rows if row[1] == user and row[0].removesuffix(READ_SUFFIX) in existing]
        databases = dict.fromkeys([inventory.cluster.database, *used])
        yield _by_sql(
            site, name, proxy, _login(user, inventory.cluster.database, inventory.ports.primary), _QUERY
        )
        for database in databases:
            yield _by_sql(site, name, proxy, _login(user, database, inventory.ports.pgbouncer), _QUERY)


def _login(user: str, database: str, port: int) -> Login:
    """Return a login whose password is still to be put in, and which has no other."""
    return Login(user, Secret(""), database, port)


def _by_sql(site: Site, name: str, host: str, login: Login, query: str, *, replication: bool = False) -> Door:
    pooled = login.port == site.context.inventory.ports.pgbouncer
    where = f"{host}: {login.user} in {login.database}, port {login.port}"

    def lets_in(password: Secret) -> bool:
        import psycopg

        from kbpg.hosts import sql

        try:
            return sql.lets_in(
                site.hosts[host],
                replace(login, password=password),
                query,
                pooled=pooled,
                replication=replication,
                seconds=sql.CONNECT_TIMEOUT,
            )
        except HostError as error:
            raise Untold(error.reason) from error
        except (OSError, psycopg.Error) as error:
            raise Untold(sql.short(error)) from error

    return Door(name, where, lets_in)


def _member(port: int, host: Reader, password: Secret) -> bool:
    """Ask a member of Raft for its status, with this password and no other."""
    try:
        status_now(host, port, password)
    except OtherPassword:
        return False
    except (NotKnown, HostError) as silence:
        raise Untold(silence.reason) from silence
    return True


def _asked(context: Context, host: Reader, password: Secret) -> bool:
    """Ask Patroni for a change that changes nothing, with this password and no other."""
    body: dict[str, Any] = {"kbpg_wakes_patroni": None}
    port, login = context.inventory.ports.patroni, (REST_USER, password)
    try:
        answer = rest.request(
            host, "PATCH", port, "/config", body, login=login, in_clear=partial(in_clear, context, host)
        )
    except HostError as error:
        raise Untold(error.reason) from error
    except (OSError, http.client.HTTPException) as error:
        raise Untold(str(error) or type(error).__name__) from error
    if answer.status != UNAUTHORIZED and answer.status >= 300:
        raise Untold(f"Patroni answered {answer.status}")
    return answer.status != UNAUTHORIZED


# --- New passwords into force, in an order in which nobody who has the right one is refused for long ---
# The context has the new passwords as its credentials, and those of before as `former`. Everything is done by
# stages of the steps, which compare before they change, so a rotation that was killed is ended by the same calls:
#
# 1. The roles that db hosts log in with (superuser, replicator, rewind_user), then Patroni's files and a reload,
#    node by node, which is what REST's password needs too. Connections that exist go on, streaming replication
#    included. A replica that connects anew in between is refused, and tries again every wal_retrieve_retry_interval
#    (500 ms, `services/postgres.py`) until its Patroni has read the file, which a request makes it do at once.
#    Patroni itself comes over the socket, where no password is asked for.
# 2. PgBouncer's own role, together with its files on all proxies. PgBouncer looks every client's password up with it,
#    over connections that it opens and closes as it likes; one that it opens between the ALTER ROLE and the reload is
#    refused, and clients that are logging in get an error. So the files are written first, then clients wait (PAUSE:
#    it closes those connections, and logins wait as queries do), the role is altered, each PgBouncer reloads, each
#    node has replayed the role, and clients go on. The guard of the pause lets them go on if kbpg is killed; between
#    the ALTER ROLE and the reload, a fraction of a second, that leaves logins refused until the rotation is resumed.
# 3. The roles of applications, last, because from their ALTER ROLE on the old password is refused and nobody has the
#    new one yet. Sessions that exist go on. PgBouncer keeps the keys of the last login of each user in each database,
#    and opens server connections with them: the proof logs in to each of its pools, so that sessions of before get
#    new server connections too. It also has the verifiers of these roles and of the superuser in its file, which
#    follows at once: until then it lets the old password in, and from then on the new one. That comes after 2., whose
#    password is in the same file. The exporters, which log in as one of these roles, start with its new password.
# 4. Raft's password, which is rotated by itself (`rotate_raft_password`).
# 5. The proof: each new password is let in, each old one refused (`prove`).


OF_SERVERS = frozenset(
    {"POSTGRES_SUPERPASS", "POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS", "PATRONI_REST_PASS"}
)
"""Names of the passwords that are on the db hosts."""
OF_POOLER = "PGBOUNCER_AUTH_PASS"


class Apply(Protocol):
    """Makes steps so, with the new credentials, and says how that went; `watched` as in `Run`."""

    def __call__(self, steps: Sequence[Step], *, watched: bool = True) -> Report: ...


class Stopped(KbpgError):
    """A step of the rotation failed; the report says where."""

    def __init__(self, report: Report) -> None:
        super().__init__("the passwords are not all in force yet")
        self.report = report


def rotate(site: Site, names: Collection[str], apply: Apply, pause_options: PauseOptions) -> list[str]:
    """Put the new passwords of `names` into force, prove them, and return what was proven and what it cost, in lines.

    `names` are one of `rotation.parts`. What a rotation that was killed has done stays done. Raises `Stopped`,
    `NotConverged` where clients cannot be made to wait or a proof fails, `HostError`.
    """
    cost: list[str] = []
    if rotation.ALONE in names:
        write = partial(_write_file, apply)
        cost = rotate_raft_password(site, write, pause_options)
        # Their files are on all nodes by now, and read; what was killed before it was noted is noted here
        _made(apply([steps.SERVERS_STEP]))
    if OF_SERVERS & set(names):
        _made(apply([steps.SERVERS_STEP]))
        _take_at_once(site)
    if OF_POOLER in names:
        _made(apply([steps.POOLER_FILE_STEP]))
        _switch_pooler(site, apply, pause_options)
        _made(apply([steps.ANSWERS_STEP]))
    if set(names) - OF_SERVERS - {OF_POOLER, rotation.ALONE}:
        _made(apply([steps.APPLICATIONS_STEP]))
    _made(apply([steps.LOGINS_STEP]))
    _made(apply([steps.CONSUMERS_STEP]))
    site.say("proving the new passwords")
    return [*prove(site, names), *cost]


def _write_file(apply: Apply, host: str) -> None:
    """Write Patroni's files on a host; nothing reads them yet, and clients may be waiting."""
    _made(apply([steps.node_file(host)], watched=False))


def _made(report: Report) -> None:
    if report.failed:
        raise Stopped(report)


def _take_at_once(site: Site) -> None:
    """Let each Patroni do now what it does in its next round: take the new settings, write its password file."""
    for name in site.context.db_names:
        with suppress(HostError):  # then it is the next round, up to loop_wait later
            wake(site.context, site.hosts[name])


def _switch_pooler(site: Site, apply: Apply, pause_options: PauseOptions) -> None:
    """Alter PgBouncer's role and reload all PgBouncers while clients wait.

    Where a rotation was killed after the role was altered, waiting would only make it longer for those who log in.
    """
    if _altered(site):
        _made(apply([steps.POOLER_SWITCH_STEP]))
        return
    with pause_clients(
        site, leader(site), "a new password for PgBouncer", pause_options, stays=True
    ) as clients:
        report = apply([steps.POOLER_SWITCH_STEP], watched=False)
        clients.go_on()
    _made(report)
    problems = [f"{name}: {text}" for name, text in clients.problems.items()]
    if problems:
        raise NotConverged("clients may wait longer", detail=problems, hint="kbpg status")


def _altered(site: Site) -> bool:
    """Return whether the leader has the new password of PgBouncer's role already."""
    context, node = site.context, NodeFact(site.context.inventory.ports.patroni)
    fact = RolesFact(context.superuser())
    on = leader(site)
    found = site.look({on: (fact, node)}).known(fact, on) or {}
    verifier = (found.get(POOLER_USER) or {}).get("verifier")
    return matches(verifier or "", context.credentials.pgbouncer_password)


def in_the_way(report: Report) -> list[str]:
    """Return what is not as the old file wants it, from a plan with that one; empty where a rotation may begin."""
    odd = [outcome for outcome in report.outcomes if outcome.status is not Status.OK]
    return [f"{each.place}: {each.resource}: {'; '.join(each.lines) or each.status}" for each in odd]


def unfinished(context: Context, options: Options) -> Unfinished:
    """Return what a session says of a rotation that is under way, or was broken off."""
    path = context.inventory.credentials_path
    new = rotation.new_path(path)
    in_force = f"each password in force is that of {path.name} or of {new.name}"
    if rotation.under_way(path):
        refusal = LockHeld("passwords are being rotated", hint="wait for its end")
        return Unfinished(f"a rotation of passwords is under way: {in_force}", refusal)
    text = "a rotation of passwords was broken off"
    return Unfinished(
        f"{text}: {in_force}; {rotation.RESUME} ends it",
        CredentialsError(f"{new}: {text}", hint=rotation.RESUME),
    )
