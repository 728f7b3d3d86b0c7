"""A cluster is removed from its hosts; its data only when that was asked for. Every step may be done twice.

The order: clients' way in first, then the replicas, the leader last: a replica would take over from one that goes
before it. Stopped last, the leader has all that they have, and data that is kept comes back from it. Then
configuration. Data goes before the record that says whose it is: a run that is killed leaves nothing unexplained.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.cluster.replicas import RoomFact
from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Fact, Facts, NotKnown
from kbpg.engine.model import Site
from kbpg.errors import HostError, KbpgError, Refused
from kbpg.hosts import sql
from kbpg.hosts.host import Reader, Writer
from kbpg.hosts.sql import Login
from kbpg.inventory.types import METRICS_ROLE, STREAM_ROLE
from kbpg.local import at_once
from kbpg.resources.firewall import GUARD, PATH, REMOVE_UNIT, UNIT, path_of
from kbpg.resources.live_restore import taken_back
from kbpg.resources.system import PATH as SYSCTLS
from kbpg.services import pgbouncer
from kbpg.services.data_directory import DataFact, DataState, Ownership, judge, odd_one_out, record_path
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    DB_CONTAINERS,
    DB_EXPORTERS,
    LABEL_INPUTS,
    LABEL_SPEC,
    PROMETHEUS_CONTAINERS,
    PROXY_CONTAINERS,
    PROXY_EXPORTERS,
    STREAM_CONTAINER,
    ContainersFact,
    Image,
    ImagesFact,
)
from kbpg.services.files import FileFact
from kbpg.services.layout import (
    ENDS_CONTAINERS,
    HOST_METRICS,
    PATRONI_STOP,
    PGBACKREST,
    PGBACKREST_BACKUP,
    POOLER_USER,
    REPLICATION_USER,
    layout,
)
from kbpg.services.patroni import NodeFact
from kbpg.services.saved_logs import remove_former
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.images import exporters_image, patroni_image, prometheus_image, proxy_images

# --- What a cluster has on its hosts, and whether it is this cluster's: facts in, reasons to leave it alone out ---


_SERVER = re.compile(r"^\s*server\s+\S+\s+([0-9a-fA-F.:]+):\d+", re.MULTILINE)

NOBODY = Ownership()
"""What a host without a record says."""


@dataclass(frozen=True)
class HostFootprint:
    """What one host has. `images` are by name; `size` of the data in bytes.

    `routes` are the addresses that a proxy's HAProxy leads to. `problem` is why the host did not tell, or None.
    """

    host: str
    containers: Mapping[str, Mapping[str, Any]]
    images: Mapping[str, Image]
    data: DataState | None = None
    owner: Ownership = NOBODY
    size: int = 0
    routes: frozenset[str] = frozenset()
    problem: str | None = None


def take_stock(site: Site) -> dict[str, HostFootprint]:
    """Look at every connected host, and return what it has, by name. Changes nothing."""
    names = [host.name for host in site.context.inventory.hosts if host.name in site.hosts]
    facts = site.look({name: _questions(site.context, name) for name in names})
    return {name: _read(site.context, facts, name) for name in names}


def _is_db(context: Context, name: str) -> bool:
    return name in context.db_names


def _questions(context: Context, name: str) -> tuple[Fact[object], ...]:
    paths = layout(context)
    if _is_db(context, name):
        return (*_db(context), *_optional(context, name), RoomFact(paths.data, paths.data))
    return (*_proxy(context), *_optional(context, name))


def _optional(context: Context, name: str) -> tuple[ContainersFact, ...]:
    """Return the questions for containers that not every cluster has: an earlier inventory may have wanted them."""
    if _is_db(context, name):
        return BACKUP_CONTAINER, ContainersFact((PGBACKREST_BACKUP,)), DB_EXPORTERS
    return BACKUP_CONTAINER, STREAM_CONTAINER, PROXY_EXPORTERS, PROMETHEUS_CONTAINERS


def _names(context: Context) -> tuple[str, ...]:
    """Return the images that any of its hosts may have."""
    images = (
        patroni_image(context),
        *proxy_images(context),
        exporters_image(context),
        prometheus_image(context),
    )
    return tuple(name for image in images for name in (image.name, image.previous))


def _db(context: Context) -> tuple[ContainersFact, ImagesFact, DataFact, FileFact]:
    paths = layout(context)
    return DB_CONTAINERS, ImagesFact(_names(context)), DataFact(paths.data), FileFact(record_path(paths.base))


def _proxy(context: Context) -> tuple[ContainersFact, ImagesFact, FileFact]:
    return PROXY_CONTAINERS, ImagesFact(_names(context)), FileFact(f"{layout(context).haproxy}/haproxy.cfg")


def _read(context: Context, facts: Facts, name: str) -> HostFootprint:
    try:
        optional = {k: v for fact in _optional(context, name) for k, v in facts.get(fact, name).items()}
        if not _is_db(context, name):
            containers, images, config = _proxy(context)
            text = found.text if (found := facts.get(config, name)) else None
            routes = frozenset(_SERVER.findall(text or ""))
            found_containers = {**facts.get(containers, name), **optional}
            return HostFootprint(name, found_containers, facts.get(images, name), routes=routes)
        containers, images, data, record = _db(context)
        paths = layout(context)
        room = facts.known(RoomFact(paths.data, paths.data), name)
        text = found.text if (found := facts.get(record, name)) else None
        return HostFootprint(
            name,
            {**facts.get(containers, name), **optional},
            facts.get(images, name),
            data=facts.get(data, name),
            owner=Ownership.of(text),
            size=room[0] if room else 0,
        )
    except NotKnown as reason:
        return HostFootprint(name, {}, {}, problem=reason.reason)


def strangers(context: Context, stock: Mapping[str, HostFootprint]) -> list[str]:
    """Return every reason why something on these hosts is not this cluster's own, each beginning with the host."""
    identifiers = {
        name: frozenset(
            each for each in (b.owner.system_identifier, b.data.system_identifier if b.data else "") if each
        )
        for name, b in stock.items()
        if name in context.db_names
    }
    found = []
    for name, belongings in stock.items():
        odd = odd_one_out(name, identifiers) if name in identifiers else None
        reasons = [belongings.problem, _data(context, belongings), odd, _routes(context, belongings)]
        reasons += [_container(context, each) for each in belongings.containers.values()]
        found += [f"{name}: {reason}" for reason in reasons if reason]
    return found


def _data(context: Context, belongings: HostFootprint) -> str | None:
    if belongings.data is None:
        return None
    cluster, major = context.inventory.cluster.name, context.inventory.versions.postgresql
    return judge(belongings.data, belongings.owner, cluster, major)


def _routes(context: Context, belongings: HostFootprint) -> str | None:
    """Return that this proxy serves another cluster, where none of its servers is ours."""
    ours = {str(host.address) for host in context.inventory.db}
    if belongings.routes and not belongings.routes & ours:
        return f"its HAProxy serves another cluster: {', '.join(sorted(belongings.routes))}"
    return None


def _container(context: Context, container: Mapping[str, Any]) -> str | None:
    """Return why this is no container of kbpg's for this base_dir, or None."""
    name = str(container["Name"]).lstrip("/")
    ours = [f"{layout(context).base}/", *(f"{path}:" for path in _mounted(context))]
    ours += [f"{path}{end}" for path in _copy_tablespaces(context) for end in ":/"]
    ours += ["/:"] if name == HOST_METRICS else []  # it sees how full every disk is
    if LABEL_SPEC not in (container["Config"].get("Labels") or {}):
        return f"the container {name} was not started by kbpg"
    elsewhere = [
        bind for bind in container["HostConfig"].get("Binds") or [] if not bind.startswith(tuple(ours))
    ]
    if elsewhere:
        return f"the container {name} works on {', '.join(elsewhere)}, not below {ours[0]}"
    return None


def _copy_tablespaces(context: Context) -> list[str]:
    """Return the directories that hold the tablespaces of restored copies."""
    return [f"{mount}/.kbpg" for mount in context.inventory.postgresql.mounts]


def _mounted(context: Context) -> list[str]:
    """Return the directories of the user's own that containers may have."""
    backup = context.inventory.backup
    return [
        *context.inventory.postgresql.mounts,
        *(each.path for each in (backup.repositories if backup else ()) if each.path),
    ]


# --- Who is connected to the cluster now, besides kbpg, Patroni, exporters and the stream of WAL to backups ---


_SESSIONS = f"""\
select coalesce(host(client_addr), 'local'), application_name ~ '^(kbpg|Patroni)', pid
from pg_catalog.pg_stat_activity where pid <> pg_backend_pid()
  and usename not in ('{METRICS_ROLE}', '{STREAM_ROLE}')
  and (backend_type = 'client backend' or (backend_type = 'walsender' and usename <> '{REPLICATION_USER}'))"""  # noqa: S608 (a constant)


@dataclass(frozen=True)
class PoolFact(CallFact[tuple[int, tuple[int, ...]]]):
    """How many clients a PgBouncer has, and which processes of PostgreSQL serve it."""

    login: Login
    live = True

    def ask(self, reader: Reader) -> tuple[int, tuple[int, ...]]:
        """Ask its console. Raises `NotKnown` where it does not answer."""
        import psycopg

        try:
            with sql.connect(reader, self.login, pooled=True) as connection:
                own = (POOLER_USER, METRICS_ROLE)
                clients = [row for row in pgbouncer.rows(connection, "CLIENTS") if row["user"] not in own]
                servers = pgbouncer.rows(connection, "SERVERS")
                return len(clients), tuple(int(row["remote_pid"]) for row in servers)
        except (OSError, psycopg.Error) as error:
            raise NotKnown(f"port {self.login.port}: {sql.short(error)}") from None


def connected(site: Site) -> dict[str, int]:
    """Return how many clients there are, by the way they come; only ways with clients, and only what answers.

    A session that comes from a proxy is a client's of HAProxy, unless a PgBouncer names its process. PgBouncer's
    sessions that served kbpg last still bear its name.
    """
    context = site.context
    pool = PoolFact(pgbouncer.console(context))
    sessions = RowsFact(context.superuser(), "sessions", _SESSIONS, live=True)
    wanted: dict[str, tuple[RowsFact | PoolFact, ...]] = dict.fromkeys(context.db_names, (sessions,))
    facts = site.look({**wanted, **dict.fromkeys(context.proxy_names, (pool,))})
    pools = [found for name in context.proxy_names if (found := facts.known(pool, name))]
    rows = [row for name in context.db_names for row in facts.known(sessions, name) or ()]
    proxies = {str(proxy.address) for proxy in context.inventory.proxies}
    through = Counter(int(pid) for where, _, pid in rows if where in proxies)  # two hosts may use one number
    pooled = Counter(pid for _, servers in pools for pid in servers)
    ways = {
        "through PgBouncer": sum(clients for clients, _ in pools),
        "through HAProxy": (through - pooled).total(),
        "on the db hosts": sum(where not in proxies and not ours for where, ours, _ in rows),
    }
    return {way: count for way, count in ways.items() if count}


# --- The firewall's rules and what loads them at boot are removed from a host whose cluster goes ---


# Whatever the inventory says now: rules of an earlier `managed` would close the ports to whoever comes after.
_SCRIPT = r"""
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
unit=$1 name=$2 guard=$3
if [ -e "$unit" ]; then
  [ ! -d /run/systemd/system ] || systemctl disable --now "$name" 2>/dev/null
  rm -f "$unit" || exit 1
  [ ! -d /run/systemd/system ] || systemctl daemon-reload
  echo unit
fi
rm -f "$guard".*
command -v nft >/dev/null || exit 0
if nft list tables inet 2>/dev/null | grep -qx 'table inet kbpg'; then
  nft delete table inet kbpg || exit 1
  echo table
fi
"""


def remove_firewall(host: Writer, *, unit: str = PATH, guard: str = GUARD) -> bool:
    """Remove the rules and their unit from `host`; return whether there was anything. Raises `HostError`.

    The rules' file is among the files below base_dir. May be done twice.
    """
    return bool(host.run(["sh", "-c", _SCRIPT, "kbpg-firewall", unit, UNIT, guard]).stdout.strip())


# --- The cluster removed: containers, files, images ---


REMOVE_TIMEOUT = 1800.0
"""Seconds to remove the files of a large database."""
# Files first, so that what cannot be removed is an error; then directories, of which a mount point stays. What is on
# another file system is not followed.
_EMPTY = """\
set -e
for directory; do
  [ -d "$directory" ] && [ ! -L "$directory" ] || continue
  find "$directory" -xdev -mindepth 1 ! -type d -delete
  find "$directory" -xdev -depth -type d -exec rmdir {} + 2>/dev/null || true
done
"""
# The directory of the data may be a link to a larger disk, where other things may lie too
_EMPTY_LINKED = (
    '[ -L "$1" ] || exit 0; find "$1/" -xdev -mindepth 1 -maxdepth 1 '
    r'\( -name "pgdata*" -o -name "copy-restored*" -o -name "copy-proof*" -o -name .archive \) -exec rm -rf {} +'
)
# Backups stay, whatever else goes
_BUT_BACKUPS = (
    '[ -d "$1" ] || exit 0; find "$1" -xdev -mindepth 1 -maxdepth 1 ! -name repository -exec rm -rf {} +'
)
# Whose the data is, and what was left half-way; not how a container of before kbpg was started, with its passwords
_KEEP = (
    '[ -d "$1" ] || exit 0; rm -rf "$1/before-adoption"; '
    'find "$1" -xdev -mindepth 1 ! -type d ! -name "*.json" -delete'
)


@dataclass(frozen=True)
class RemovalOptions:
    """What was asked for: the data too; although clients are connected or hosts away; without the images."""

    with_data: bool = False
    force: bool = False
    keep_images: bool = False


@dataclass(frozen=True)
class BeforeRemoval:
    """What was found: what each host has, who is connected, which nodes lead, who is away, whether it is paused."""

    stock: Mapping[str, HostFootprint]
    clients: Mapping[str, int]
    leaders: tuple[str, ...]
    away: tuple[str, ...]
    paused: bool = False


@dataclass
class RemovedItems:
    """What was removed, by host, in order."""

    items: dict[str, list[str]] = field(default_factory=dict)

    def note(self, host: str, what: str) -> None:
        """Remember something; several hosts at once."""
        self.items.setdefault(host, []).append(what)


def look(site: Site) -> BeforeRemoval:
    """Return what is so now. Changes nothing."""
    context = site.context
    node = NodeFact(context.inventory.ports.patroni)
    facts = site.look(dict.fromkeys(context.db_names, (node,)))
    nodes = {name: found for name in context.db_names if (found := facts.known(node, name))}
    leaders = tuple(name for name, found in nodes.items() if found.leads)
    paused = any(found.paused for found in nodes.values())
    away = tuple(host.name for host in context.inventory.hosts if host.name not in site.hosts)
    return BeforeRemoval(take_stock(site), connected(site), leaders, away, paused)


def why_not_destroy(site: Site, before: BeforeRemoval, wanted: RemovalOptions) -> Refused | None:
    """Return the refusal, or None. Whose it is cannot be forced."""
    if reasons := strangers(site.context, before.stock):
        return Refused(
            "not destroyed: not everything here is this cluster's own",
            detail=reasons,
            hint="is it the right inventory? what is not kbpg's is yours to remove",
        )
    if before.clients and not wanted.force:
        return Refused(
            "not destroyed: the cluster serves clients",
            detail=[f"{count} {way}" for way, count in before.clients.items()],
            hint="stop the applications first, or --force",
        )
    if before.paused and not wanted.with_data and not wanted.force:
        return Refused(
            "not destroyed: Patroni is paused, and a paused Patroni does not start PostgreSQL from the kept data",
            hint="kbpg resume first",
        )
    if before.away and not wanted.force:
        return Refused(
            f"not destroyed: {', '.join(before.away)} cannot be reached",
            hint="bring it back, or --force: what it has stays there, until it is destroyed by a later run",
        )
    return None


def destroy(site: Site, before: BeforeRemoval, wanted: RemovalOptions) -> RemovedItems:
    """Remove what belongs to the cluster and return what was removed.

    Raises `Refused` where `why_not_destroy` says so, `KbpgError` with every host's failure; run it again then.
    """
    if refusal := why_not_destroy(site, before, wanted):
        raise refusal
    removed = RemovedItems()
    proxies = [name for name in site.context.proxy_names if name in site.hosts]
    leaders = [name for name in before.leaders if name in site.hosts]
    replicas = [name for name in site.context.db_names if name in site.hosts and name not in leaders]
    for names in (proxies, replicas, leaders):
        if names:
            site.say(f"removing the containers of {', '.join(names)}")
        _each(names, lambda name: _containers(site, before.stock[name], removed, keeper=name in proxies))
    # Until now: a PostgreSQL that stops wants to archive its last WAL, and would wait for who keeps it
    _each(proxies, lambda name: _containers(site, before.stock[name], removed))
    names = [*proxies, *replicas, *leaders]
    site.say(f"removing {'data and configuration' if wanted.with_data else 'configuration'}")
    _each(names, lambda name: _files(site, name, removed, with_data=wanted.with_data))
    if not wanted.keep_images:
        _each(names, lambda name: _images(site, before.stock[name], removed))
    return removed


def _containers(
    site: Site, belongings: HostFootprint, removed: RemovedItems, *, keeper: bool = False
) -> None:
    """Remove a host's containers, but what is removed already; of a `keeper` of backups, not yet its server."""
    host, gone = site.hosts[belongings.host], removed.items.get(belongings.host, [])
    for name in belongings.containers:
        if (keeper and name == PGBACKREST) or f"container {name}" in gone:
            continue
        stop = ["docker", "stop", "--time", str(PATRONI_STOP), name]
        host.run(stop, timeout=PATRONI_STOP + 60, check=False)  # it may have gone meanwhile
        host.run(["docker", "rm", "--force", "--volumes", name])
        removed.note(belongings.host, f"container {name}")


def _files(site: Site, name: str, removed: RemovedItems, *, with_data: bool) -> None:
    """Remove what kbpg wrote; the record of whose the data is, and Raft's memory, go with the data only."""
    paths, host = layout(site.context), site.hosts[name]
    remove_former(host)
    if taken_back(site.at(name), paths.live_restore):
        removed.note(name, "live-restore in Docker's daemon.json")
    host.run(["sh", "-c", REMOVE_UNIT, "kbpg-containers", path_of(ENDS_CONTAINERS), ENDS_CONTAINERS])
    _run(host.run, _BUT_BACKUPS, paths.backup)
    host.run(["rmdir", paths.backup], check=False)
    _run(host.run, _EMPTY, paths.monitoring)
    if name not in site.context.db_names:
        _run(host.run, _EMPTY, paths.haproxy, paths.pgbouncer, paths.wal_stream, paths.own)
        removed.note(name, "configuration")
    elif with_data:
        _run(host.run, _EMPTY_LINKED, paths.data)
        _run(host.run, _EMPTY, paths.data, paths.postgres, *_copy_tablespaces(site.context))
        removed.note(name, "data")
        _run(host.run, _EMPTY, paths.patroni, paths.own)
        removed.note(name, "configuration")
    else:
        _run(host.run, _EMPTY, paths.patroni)
        _run(host.run, _KEEP, paths.own)
        removed.note(name, "configuration")
    if site.context.inventory.prepare.sysctls == "managed":
        host.run(["rm", "-f", SYSCTLS])
    # Last: until then the rules keep others from what still runs
    if remove_firewall(host):
        removed.note(name, "firewall rules")
    host.run(["rmdir", paths.base], check=False)


def _run(run: Callable[..., object], script: str, *words: str) -> None:
    run(["sh", "-c", script, "remove", *words], timeout=REMOVE_TIMEOUT)


def _images(site: Site, belongings: HostFootprint, removed: RemovedItems) -> None:
    """Remove kbpg's images by their label, also those that a newer one has replaced; others keep theirs."""
    host = site.hosts[belongings.host]
    ours = [name for name, image in belongings.images.items() if image.inputs]
    if not belongings.images and not belongings.containers:
        return
    dangling = [
        "docker",
        "images",
        "--quiet",
        "--filter",
        "dangling=true",
        "--filter",
        f"label={LABEL_INPUTS}",
    ]
    older = host.run(dangling, check=False).stdout.split()
    for image in (*ours, *dict.fromkeys(older)):
        if host.run(["docker", "rmi", image], check=False).ok and image in ours:
            removed.note(belongings.host, f"image {image}")


def _each(names: Sequence[str], work: Callable[[str], None]) -> None:
    """Work on all hosts side by side. Raises one error for all that failed, when all have ended."""
    failures: list[KbpgError] = []

    def attempt(name: str) -> None:
        try:
            work(name)
        except HostError as error:
            failures.append(error)

    at_once(attempt, names)
    if len(failures) == 1:
        raise failures[0]
    if failures:
        detail = [line for error in failures for line in (error.message, *(f"  {d}" for d in error.detail))]
        raise KbpgError(f"{len(failures)} hosts failed", detail=detail, hint="run the same command again")
