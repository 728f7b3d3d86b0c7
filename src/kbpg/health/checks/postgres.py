"""What is in PostgreSQL: the database, roles and their passwords, settings that protect data."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kbpg.engine.facts import Fact
from kbpg.engine.model import ABSENT, CLUSTER, Resource
from kbpg.health.check import LEADERLESS, NODE_FAULT, Check, Observation
from kbpg.health.checks.remedies import in_shell, overridden, reset
from kbpg.health.finding import Action, Repair, Severity
from kbpg.health.snapshot import Snapshot
from kbpg.hosts.sql import REFUSED
from kbpg.inventory.document import version_tuple
from kbpg.inventory.rules import FIXED_HNSW
from kbpg.resources.databases import Database, Role, Unmanaged
from kbpg.resources.roles import ManagedRole, NothingRecorded
from kbpg.resources.versions import KnownVersions, RunningVersions, known
from kbpg.services.layout import PATRONI, USER
from kbpg.services.templates import sql_identifier

CROWDED = 0.9
"""Share of max_connections in use that is worth a warning."""


def by_step(number: str, will: str, risk: str = "none") -> Repair:
    return Repair(Action.APPLY_STEP, CLUSTER, will, risk, {"step": number})


def database(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that the application's database is not there."""
    for step, found in snapshot.differing(Database):
        name = found.placed.resource.id.removeprefix("database:")
        if found.change and found.change.have is ABSENT:
            others = snapshot.facts.known(_databases(found.placed.resource), snapshot.leader or "") or ()
            yield Observation(
                CLUSTER,
                f"there is no database {name} on {snapshot.leader}",
                tuple(f"there is: {row[0]}" for row in others),
                repair=by_step(
                    f"{step.number:02d}",
                    f"create the database {name}, empty",
                    "it is empty: what the old one held is in a backup alone, or in a database by another name; "
                    "applications write into the empty one",
                ),
                subject="" if name == snapshot.inventory.cluster.database else name,
            )


def _databases(resource: Resource) -> Fact[Any]:
    assert isinstance(resource, Database)  # noqa: S101 (`differing` yields no other)
    return resource.databases


def roles(snapshot: Snapshot, *, absent: bool) -> Iterable[Observation]:
    """Yield the roles that are missing, or whose password is not that of the credentials file."""
    for step, found in snapshot.differing(Role, ManagedRole):
        change, name = found.change, found.placed.resource.id.removeprefix("role:")
        number = f"{step.number:02d}"
        if change is None or (change.have is ABSENT) is not absent:
            continue
        if absent:
            seen, will = f"there is no role {name}", f"create the role {name}"
            risk = "what it owned and was granted before, kbpg's own grants apart, it does not get back"
        elif isinstance(change.have, Mapping) and change.have.get("password") == "differs":
            seen = f"the password of {name} is not the one in {snapshot.inventory.credentials_path.name}"
            will = f"set the password of {name} to the one in the credentials file"
            risk = "who logs in with the present password is refused from then on"
        else:
            continue
        yield Observation(
            CLUSTER,
            seen,
            remedy=f"{{kbpg}} step {number}",
            repair=by_step(number, will, risk),
            subject=name,
        )


def role_missing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the roles that are missing."""
    return roles(snapshot, absent=True)


def role_password(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the roles with another password; of the superuser, when it keeps kbpg itself out."""
    yield from roles(snapshot, absent=False)
    user = snapshot.inventory.cluster.superuser
    for host in snapshot.db:
        why = snapshot.why_not(snapshot.ask.roles, host)
        if REFUSED in why:
            where = snapshot.leader or host
            command = (
                f"docker exec -it --user {USER} {PATRONI} psql -h /var/run/postgresql -U {user} -d postgres"
            )
            yield Observation(
                CLUSTER,
                f"kbpg cannot log in as {user}: its password is not the one in "
                f"{snapshot.inventory.credentials_path.name}",
                (f"{host}: {why}", r"there: \password, with the password of the credentials file"),
                snapshot.on_host(where, command),
                subject=user,
            )
            return


def unmanaged(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the databases and roles that the inventory does not name."""
    names, roles = Unmanaged(snapshot.context).found(snapshot.facts)
    for kind, found in (("database", names), ("role", roles)):
        for name in found:
            yield Observation(CLUSTER, f"{kind} {name} is not in the inventory", subject=f"{kind} {name}")


def scram(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the roles with a password that is not SCRAM, and rules that let others in without it."""
    leader = snapshot.leader
    found = snapshot.facts.known(snapshot.ask.roles, leader) if leader else None
    ours = {
        differing.placed.resource.id.removeprefix("role:"): step.number
        for step, differing in snapshot.differing(Role, ManagedRole)
    }
    for name, role in (found or {}).items():
        verifier = str(role["verifier"] or "")
        if role["login"] and verifier and not verifier.startswith("SCRAM-SHA-256$"):
            # A role that the inventory or kbpg itself knows gets the verifier of the password in the credentials file
            remedy = f"{{kbpg}} step {ours[name]:02d}" if name in ours else _asking_for(name)
            yield Observation(
                CLUSTER, f"the password of {name} is stored as MD5", remedy=remedy, subject=name
            )
    for host in snapshot.db:
        rules = snapshot.facts.known(snapshot.ask.views.rules, host) or ()
        weak = [r for r in rules if r[4] in ("trust", "md5", "password") and r[0] != "local"]
        for kind, databases, users, address, method, _ in weak:
            line = f"{kind} {databases} {users} {address} {method}"
            yield Observation(
                host, f"pg_hba lets clients in with `{method}`", (line,), "{kbpg} step 02", subject=line
            )


def recorded(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose pg_stat_statements shows statements that set a password."""
    for step, found in snapshot.differing(NothingRecorded):
        host, have = found.placed.place, found.change.have if found.change else None
        count = have["statements with a password"] if isinstance(have, Mapping) else "some"
        number = f"{step.number:02d}"
        will = f"let pg_stat_statements on {host} forget these statements; all other statistics stay"
        yield Observation(
            host,
            f"pg_stat_statements shows statements that set a password: {count}",
            remedy=f"{{kbpg}} step {number} --limit {host}",
            repair=Repair(Action.APPLY_STEP, host, will, parameters={"step": number}),
        )


def _asking_for(name: str) -> str:
    """Return the command that asks for a new password of a role of nobody's, as the superuser: others may not."""
    # psql runs what stands in backquotes, and a role may be called anything
    asked = f"\\password {name}" if name.isidentifier() and name.isascii() else None
    word = f'"{asked}"' if asked else shlex.quote(f"\\password {sql_identifier(name)}")
    return f"{{kbpg}} psql -c {word}"


def crowded(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes that are about to refuse connections."""
    for host in snapshot.db:
        rows = snapshot.facts.known(snapshot.ask.views.connections, host)
        most = snapshot.settings(host).get("max_connections", ("", "", False))[0]
        if rows and most.isdigit() and int(rows[0][0]) > CROWDED * int(most):
            yield Observation(host, f"{rows[0][0]} of {most} connections are taken")


POSTGRES_CHECKS = (
    Check(
        "role-missing",
        "role missing",
        Severity.CRITICAL,
        "who logs in as this role is refused",
        "{kbpg} apply-all",
        role_missing,
        explained_by=LEADERLESS,
    ),
    Check(
        "role-password",
        "a role's password is not the one in the credentials file",
        Severity.CRITICAL,
        "whoever uses the password of the credentials file is refused",
        "{kbpg} apply-all",
        role_password,
        explained_by=LEADERLESS,
    ),
    Check(
        "database-missing",
        "database missing",
        Severity.CRITICAL,
        "the application cannot connect; if it was dropped, its data is in a backup only",
        "{kbpg} step 05",
        database,
        explained_by=LEADERLESS,
    ),
    Check(
        "unmanaged",
        "not in the inventory",
        Severity.NOTICE,
        "it was made by hand, or left the inventory; kbpg does nothing about it and never drops it",
        "add it to databases: or roles: in the inventory, or drop it by hand",
        unmanaged,
        explained_by=LEADERLESS,
    ),
    Check(
        "password-recorded",
        "passwords in pg_stat_statements",
        Severity.WARNING,
        "every member of pg_monitor reads them there: the password itself, or a verifier to guess it from",
        "{kbpg} step 05",
        recorded,
        explained_by=NODE_FAULT,
    ),
    Check(
        "scram-missing",
        "SCRAM is not used",
        Severity.CRITICAL,
        "passwords can be taken from the network or from the catalogue and used as they are",
        "{kbpg} psql -c '\\password NAME'",
        scram,
        explained_by=(),
    ),
    Check(
        "connections-full",
        "nearly all connections are taken",
        Severity.WARNING,
        "new connections are about to be refused",
        "{kbpg} status",
        crowded,
    ),
)


# --- What an update of PostgreSQL or pgvector leaves to do: indexes to rebuild, output plugins to allow ---
# From the release notes of PostgreSQL 16.9 to 16.16 (appendix E of its manual) and pgvector's CHANGELOG.md.


POSTGRESQL, PGVECTOR = "PostgreSQL", "pgvector"
FIXED_VACUUM = "0.8.4"
"""pgvector whose vacuum neither damages an HNSW index (before 0.8.3) nor fails at one (0.8.3)."""
PLUGINS = "output_plugin_libraries"
PLUGINS_SINCE = "16.15"
"""PostgreSQL that decodes with the plugins of that setting alone."""
ALLOWED = ("pgoutput", "test_decoding")
"""Its default."""
SHOWN = 12
"""Indexes of one kind that a finding names."""


@dataclass(frozen=True)
class IndexFault:
    """What an index of a kind may have got from versions of `program` before `fixed`.

    `certain`: every such index is concerned; else it is where `what` says.
    """

    program: str
    fixed: str
    indexes: str
    what: str
    certain: bool = True


UPGRADE_FAULTS = {
    "hnsw": IndexFault(
        PGVECTOR, FIXED_VACUUM, "HNSW indexes", "vacuum may have damaged them: a search misses rows"
    ),
    "bpchar": IndexFault(
        POSTGRESQL,
        "16.16",
        "btree indexes on columns of type bpchar without a length",
        "an index-only scan may return other trailing spaces than the row has",
    ),
    "gin": IndexFault(
        POSTGRESQL,
        "16.16",
        "GIN indexes",
        "vacuum may have left entries of other rows in them, or lost some: where searches return wrong rows",
        certain=False,
    ),
    "float": IndexFault(
        POSTGRESQL,
        "16.15",
        "indexes of btree_gist on columns of type real or double precision",
        "searches go wrong where a column has, or had, the value NaN",
        certain=False,
    ),
    "ltree": IndexFault(
        POSTGRESQL,
        "16.15",
        "btree indexes on columns of type ltree",
        "they are damaged where a value has more than 14,653 labels",
        certain=False,
    ),
    "numeric": IndexFault(
        POSTGRESQL,
        "16.10",
        "BRIN indexes with numeric_minmax_multi_ops",
        "they are less efficient than they could be",
    ),
    "bloom": IndexFault(POSTGRESQL, "16.9", "BRIN indexes with a bloom operator class", "they may miss rows"),
}
"""By the kinds that `_INDEXES` of health/queries.py tells apart."""


def indexes(snapshot: Snapshot, kind: str) -> dict[str, list[tuple[str, str, int]]]:
    """Return the leader's indexes of a kind by database: schema, name, and the transaction that built them."""
    found: dict[str, list[tuple[str, str, int]]] = {}
    for fact in snapshot.ask.views.indexes:
        rows = snapshot.facts.known(fact, snapshot.leader or "") or ()
        if mine := [(str(row[0]), str(row[1]), int(row[3])) for row in rows if row[2] == kind]:
            found[fact.login.database] = mine
    return found


def to_rebuild(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the indexes that were built before an update that wants them built anew, or that the next one will."""
    rows = snapshot.facts.known(snapshot.ask.views.versions, snapshot.leader or "")
    if not rows:
        return
    versions = known(rows)
    for kind, fault in UPGRADE_FAULTS.items():
        updated = _older(_version(versions.now, fault), fault.fixed) is False
        if not updated and fault.program == PGVECTOR:
            continue  # `pgvector-vulnerable` tells of it
        until = _until(versions, fault) if updated else versions.now.since
        for database, found in indexes(snapshot, kind).items():
            if old := [each for each in found if each[2] < until]:
                yield _seen(database, fault, old, updated=updated)


def _version(versions: RunningVersions, fault: IndexFault) -> str:
    return versions.pgvector if fault.program == PGVECTOR else versions.postgresql


def _older(version: str, than: str) -> bool | None:
    """Return whether a version is older; None where there is none."""
    return None if version == "none" else version_tuple(version) < version_tuple(than)


def _until(versions: KnownVersions, fault: IndexFault) -> int:
    """Return the first transaction that no faulty version has seen; 0 where none is known to have run here."""
    faulty = [n for n, each in enumerate(versions.noted) if _older(_version(each, fault), fault.fixed)]
    if not faulty:
        return 0
    after = (*versions.noted, versions.now)[faulty[-1] + 1]
    return after.since


def _seen(database: str, fault: IndexFault, old: list[tuple[str, str, int]], *, updated: bool) -> Observation:
    names = [f"{_plain(schema)}.{_plain(name)}" for schema, name, _ in old]
    what = f"{fault.indexes} in {database}, built before {fault.program} {fault.fixed}: {len(old)}"
    again = " ".join(f"-c {in_shell(f'reindex index concurrently {name}')}" for name in names[:SHOWN])
    remedy = f"{{kbpg}} psql {again} -- -d {database}"
    more = (f"… and {len(names) - SHOWN} more",) if len(names) > SHOWN else ()
    return Observation(
        CLUSTER,
        what if updated else f"{what}; after an update to {fault.fixed} or newer they want to be built anew",
        (*names[:SHOWN], *more),
        remedy if updated else f"update PostgreSQL (docs/operations.md), then {remedy}",
        why=fault.what,
        severity=Severity.WARNING if updated and fault.certain else Severity.NOTICE,
        subject=f"{database}: {fault.indexes}",
    )


def _plain(name: str) -> str:
    """Return a name as SQL has it: without quotes where they make no difference."""
    return name if re.fullmatch(r"[a-z_][a-z0-9_]*", name) else sql_identifier(name)


def refused_plugins(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the logical slots that PostgreSQL does not decode, or will not after an update, for their plugin."""
    leader = snapshot.leader
    slots = snapshot.facts.known(snapshot.ask.views.plugins, leader) if leader else None
    plugins = {str(slot): str(plugin) for slot, plugin in slots or ()}
    setting = snapshot.settings(leader or "").get(PLUGINS)
    allowed = re.findall(r"[^\s,'\"]+", setting[0]) if setting else list(ALLOWED)
    missing = {slot: plugin for slot, plugin in plugins.items() if plugin not in allowed}
    value = ", ".join(dict.fromkeys([*allowed, *missing.values()]))
    for slot, plugin in missing.items():
        now = f"the plugin {plugin} of the replication slot {slot} is not in {PLUGINS}"
        yield Observation(
            CLUSTER,
            now if setting else f"{now}, which PostgreSQL {PLUGINS_SINCE} and newer want",
            why="" if setting else "after an update whoever reads this slot is refused",
            remedy=f"set postgresql.parameters.{PLUGINS}: '{value}' in the inventory, then {{kbpg}} apply-all",
            severity=None if setting else Severity.NOTICE,
            subject=slot,
        )


UPGRADE_CHECKS = (
    Check(
        "index-rebuild",
        "indexes to rebuild",
        Severity.WARNING,
        "an older PostgreSQL or pgvector may have damaged them, and an update does not repair them",
        "{kbpg} psql -c 'reindex index concurrently INDEX'",
        to_rebuild,
        explained_by=LEADERLESS,
    ),
    Check(
        "plugin-refused",
        "output plugin not allowed",
        Severity.CRITICAL,
        "whoever reads this slot is refused, and the leader keeps its log for them",
        f"set postgresql.parameters.{PLUGINS} in the inventory, then {{kbpg}} apply-all",
        refused_plugins,
        explained_by=LEADERLESS,
    ),
)


# --- pgvector: in the database and on disk, on every node, at the wanted version ---


WORKERS = "max_parallel_maintenance_workers"
NEWER_PGVECTOR = "0.8.7"
FAULTS = (
    ("0.6.0", "0.8.2", "parallel builds of HNSW indexes overflow a buffer (CVE-2026-3172)"),
    ("0.5.0", "0.8.3", "vacuum may damage HNSW indexes: searches miss rows"),
    ("0.8.3", "0.8.4", "vacuum fails at HNSW indexes: `hnsw graph not repaired`"),
    ("0.1.0", "0.8.7", "builds of IVFFlat indexes overflow a buffer"),
)
"""Since when, until when, and what: pgvector's CHANGELOG.md. HNSW is new in 0.5.0, its parallel builds in 0.6.0."""


def extension_missing(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that the database has no pgvector, or a replica does not have what the leader has."""
    found, leader = _versions(snapshot), snapshot.leader
    name = snapshot.inventory.cluster.database
    if leader and leader in found and found[leader] is None:
        repair = by_step("05", f"create the extension vector in {name}")
        yield Observation(CLUSTER, f"the database {name} has no extension vector", repair=repair)
        return
    for host, version in found.items():
        if version is None:
            yield Observation(
                host, f"the database {name} has no extension vector here", remedy="{kbpg} status"
            )


def _versions(snapshot: Snapshot) -> dict[str, str | None]:
    """Return pgvector's version in the database on every node that answers."""
    known = {host: snapshot.facts.known(snapshot.ask.extensions, host) for host in snapshot.db}
    return {host: dict(rows).get("vector") for host, rows in known.items() if rows is not None}


def _on_disk(snapshot: Snapshot) -> dict[str, set[str]]:
    known = {host: snapshot.facts.known(snapshot.ask.views.available, host) for host in snapshot.db}
    return {host: {str(row[1]) for row in rows} for host, rows in known.items() if rows is not None}


def extension_version(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes with another version than the inventory's, in the database or on disk."""
    wanted, disk = snapshot.inventory.versions.pgvector, _on_disk(snapshot)
    for host, version in _versions(snapshot).items():
        there = disk.get(host, {wanted})
        if wanted not in there:
            shown = ", ".join(sorted(there)) or "none"
            yield Observation(
                host,
                f"pgvector {shown} on disk, the inventory says {wanted}",
                (f"in the database: {version}",),
                remade(snapshot, host),
                severity=Severity.CRITICAL,
            )
        elif version is not None and version != wanted:
            yield Observation(
                host,
                f"pgvector {version} in the database, the inventory says {wanted}",
                repair=by_step(
                    "05",
                    f"ALTER EXTENSION vector UPDATE TO '{wanted}'",
                    "pgvector has no way back to an older version",
                ),
            )


def remade(snapshot: Snapshot, host: str) -> str:
    """Return the commands that replace a container whose options are as wanted: files in it were changed.

    The step replaces a container that has another option. It keeps the log, and lets a leader hand over first.
    """
    differs = snapshot.on_host(host, f"docker update --restart=no {PATRONI}")
    return f"{differs} && {{kbpg}} step 02 --limit {host}"


def extension_differs(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that nodes have different versions of pgvector on disk."""
    disk = {host: max(found, key=version_tuple) for host, found in _on_disk(snapshot).items() if found}
    if len(set(disk.values())) > 1:
        versions = list(disk.values())
        usual = max(versions, key=versions.count)
        odd = [host for host, version in disk.items() if version != usual]
        yield Observation(
            CLUSTER,
            "pgvector on disk: " + ", ".join(f"{version} on {host}" for host, version in disk.items()),
            remedy=remade(snapshot, odd[0]),
            about=tuple(odd),
        )


def vulnerable(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield that pgvector has known faults: a notice where nothing here meets those that harm."""
    version = snapshot.inventory.versions.pgvector
    present = version_tuple(version)
    faults = [what for since, until, what in FAULTS if version_tuple(since) <= present < version_tuple(until)]
    if not faults:
        return
    exposed = [
        host for host in snapshot.db if snapshot.settings(host).get(WORKERS, ("0", "", False))[0] != "0"
    ]
    if exposed and (0, 6, 0) <= present < FIXED_HNSW:
        by_hand = [host for host in exposed if WORKERS in overridden(snapshot, host)]
        usual = {
            "remedy": "{kbpg} step 02",
            "repair": by_step("02", f"set {WORKERS} = 0, by a reload", "index builds take longer"),
        }
        yield Observation(
            CLUSTER,
            f"pgvector {version}, and parallel index builds are on ({', '.join(exposed)})",
            severity=Severity.WARNING,
            **(reset(snapshot, by_hand[0], WORKERS) if by_hand else usual),
        )
        return
    found = indexes(snapshot, "hnsw") if present < version_tuple(FIXED_VACUUM) else {}
    if found:
        count = sum(map(len, found.values()))
        yield Observation(
            CLUSTER,
            f"pgvector {version}, and {count} HNSW indexes that vacuum may damage, in {', '.join(found)}",
            tuple(faults),
            severity=Severity.WARNING,
        )
    else:
        yield Observation(
            CLUSTER, f"pgvector {version} has faults that {NEWER_PGVECTOR} has not", tuple(faults)
        )


PGVECTOR_CHECKS = (
    Check(
        "extension-missing",
        "extension missing",
        Severity.CRITICAL,
        "vectors cannot be stored or searched",
        "{kbpg} step 05",
        extension_missing,
        explained_by=(*NODE_FAULT, "database-missing"),
    ),
    Check(
        "extension-version",
        "pgvector is not at the wanted version",
        Severity.WARNING,
        "the database does not have the version that the inventory promises",
        "{kbpg} step 05",
        extension_version,
        explained_by=(*NODE_FAULT, "container-old", "container-unmanaged"),
    ),
    Check(
        "extension-differs",
        "pgvector differs between nodes",
        Severity.CRITICAL,
        "after a failover the database would load another library than the one its functions were made for",
        "{kbpg} step 02",
        extension_differs,
        explained_by=("extension-version", "container-old", "container-unmanaged"),
    ),
    Check(
        "pgvector-vulnerable",
        "pgvector with known faults",
        Severity.NOTICE,
        "before 0.8.2 parallel builds of HNSW indexes overflow a buffer (CVE-2026-3172), so kbpg keeps them off; "
        "before 0.8.4 vacuum may damage HNSW indexes or fail at them; before 0.8.7 builds of IVFFlat indexes "
        "overflow a buffer",
        f"set versions.pgvector: {NEWER_PGVECTOR} in the inventory, then {{kbpg}} apply-all, then {{kbpg}} diagnose, "
        "which names the indexes to rebuild",
        vulnerable,
        explained_by=(),
    ),
)
