"""Health checks inside PostgreSQL: databases, roles, passwords, indexes and pgvector."""

import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from kbpg.engine.model import ABSENT, CLUSTER
from kbpg.engine.transport.sql import AUTHENTICATION_FAILED
from kbpg.health.check import NO_SINGLE_PRIMARY, NODE_FAULT, Check, Observation
from kbpg.health.checks.overrides import alter_system_settings, reset_parameter_remedy
from kbpg.health.checks.remedies import index_build_command, socket_psql
from kbpg.health.finding import Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.document import version_tuple
from kbpg.inventory.rules.versions import FIXED_HNSW
from kbpg.services.layout import CONTAINER_UID, PATRONI
from kbpg.services.psql_command import kbpg_psql_command
from kbpg.services.templates import sql_identifier
from kbpg.steps.resources.databases import Database, Role, UnmanagedObjects
from kbpg.steps.resources.roles import ManagedRole, NoPasswordsInStatStatements
from kbpg.steps.resources.versions import RunningVersions, VersionHistory, parse_versions


def _invalid_databases(snapshot: Snapshot) -> list[str]:
    return [name for (name,) in snapshot.on_primary(snapshot.ask.views.invalid_databases) or ()]


def _observe_invalid_database(name: str) -> Observation:
    return Observation(
        CLUSTER,
        f"database {name} is invalid, because DROP DATABASE was interrupted",
        ("if its data is still needed, restore it from a backup, to a time before the DROP",),
        kbpg_psql_command(f"drop database {sql_identifier(name)}"),
        why="it refuses all connections and can only be dropped; until then it uses disk space and blocks upgrades",
        subject=f"database {name}",
    )


def check_missing_databases(snapshot: Snapshot) -> Iterable[Observation]:
    for name in _invalid_databases(snapshot):
        if name in snapshot.inventory.database_names:
            yield _observe_invalid_database(name)
    for step, found in snapshot.drifted_resources(Database):
        name = found.placed.resource.id.removeprefix("database:")
        if (
            isinstance(resource := found.placed.resource, Database)
            and found.change
            and found.change.have is ABSENT
        ):
            others = snapshot.on_primary(resource.databases) or ()
            yield Observation(
                CLUSTER,
                f"database {name} does not exist on {snapshot.primary}",
                tuple(f"existing database: {row[0]}" for row in others),
                repair=step_repair(
                    f"{step.number:02d}",
                    CLUSTER,
                    f"create an empty database {name}",
                    "applications will write to the empty database; the old data exists only in a backup, or in a "
                    "database with another name",
                ),
                subject="" if name == snapshot.inventory.cluster.database else name,
            )


def report_role_differences(snapshot: Snapshot, *, absent: bool) -> Iterable[Observation]:
    """Yield the roles that are missing (`absent`), or else those whose password differs from the credentials file."""
    for step, found in snapshot.drifted_resources(Role, ManagedRole):
        change = found.change
        name = found.placed.resource.id.removeprefix("role:")
        number = f"{step.number:02d}"
        if change is None or (change.have is ABSENT) is not absent:
            continue
        if absent:
            seen, will = f"role {name} does not exist", f"create the role {name}"
            risk = "its former ownerships and privileges are not restored, except those that kbpg grants"
        elif isinstance(change.have, Mapping) and change.have.get("password") == "differs":
            seen = f"the password of {name} does not match {snapshot.inventory.credentials_path.name}"
            will = f"set the password of {name} to the one in the credentials file"
            risk = "clients that use the current password can no longer log in"
        else:
            continue
        yield Observation(
            CLUSTER,
            seen,
            remedy=f"{{kbpg}} step {number}",
            repair=step_repair(number, CLUSTER, will, risk),
            subject=name,
        )


def check_role_passwords(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the roles whose password differs, including the superuser if kbpg itself cannot log in."""
    yield from report_role_differences(snapshot, absent=False)
    user = snapshot.inventory.cluster.superuser
    for host in snapshot.connected_db_hosts:
        why = snapshot.query_error(snapshot.ask.roles, host)
        if AUTHENTICATION_FAILED in why and not snapshot.inventory.topology.delay_of(host):
            where = snapshot.primary or host
            command = f"docker exec -it --user {CONTAINER_UID} {PATRONI} {socket_psql(snapshot)}"
            yield Observation(
                CLUSTER,
                f"kbpg cannot log in as {user}: its password does not match "
                f"{snapshot.inventory.credentials_path.name}",
                (
                    f"{host}: {why}",
                    r"in psql, run \password and enter the password from the credentials file",
                ),
                snapshot.format_ssh_command(where, command),
                subject=user,
            )
            return


def check_unmanaged_databases_and_roles(snapshot: Snapshot) -> Iterable[Observation]:
    names, roles = UnmanagedObjects(snapshot.context).list_databases_and_roles(snapshot.facts)
    invalid = _invalid_databases(snapshot)
    for name in names:
        if name in invalid:
            yield replace(_observe_invalid_database(name), severity=Severity.WARNING)
        else:
            yield Observation(CLUSTER, f"database {name} is not in the inventory", subject=f"database {name}")
    for name in roles:
        yield Observation(CLUSTER, f"role {name} is not in the inventory", subject=f"role {name}")


def check_scram_authentication(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the roles whose password is not stored as SCRAM, and the pg_hba rules that allow logins without SCRAM."""
    found = snapshot.on_primary(snapshot.ask.roles)
    ours = {
        differing.placed.resource.id.removeprefix("role:"): step.number
        for step, differing in snapshot.drifted_resources(Role, ManagedRole)
    }
    for name, role in (found or {}).items():
        verifier = str(role["verifier"] or "")
        if role["login"] and verifier and not verifier.startswith("SCRAM-SHA-256$"):
            # For a role that kbpg manages, the step sets a verifier from the password in the credentials file
            remedy = (
                f"{{kbpg}} step {ours[name]:02d}" if name in ours else _format_password_prompt_command(name)
            )
            yield Observation(
                CLUSTER, f"the password of {name} is stored as MD5", remedy=remedy, subject=name
            )
    for host, rules in snapshot.on_nodes(snapshot.ask.views.rules).items():
        weak = [r for r in rules if r[4] in ("trust", "md5", "password") and r[0] != "local"]
        for kind, databases, users, address, method, _ in weak:
            line = f"{kind} {databases} {users} {address} {method}"
            yield Observation(
                host,
                f"pg_hba.conf allows logins with method `{method}`",
                (line,),
                "{kbpg} step 02",
                subject=line,
            )


def check_passwords_in_pg_stat_statements(snapshot: Snapshot) -> Iterable[Observation]:
    for step, found in snapshot.drifted_resources(NoPasswordsInStatStatements):
        host = found.placed.place
        have = found.change.have if found.change else None
        count = have["statements with a password"] if isinstance(have, Mapping) else "some"
        number = f"{step.number:02d}"
        will = f"remove these statements from pg_stat_statements on {host}; all other statistics are kept"
        yield Observation(
            host,
            f"pg_stat_statements shows statements that set a password: {count}",
            remedy=f"{{kbpg}} step {number} --host {host}",
            repair=step_repair(number, host, will),
        )


def _format_password_prompt_command(name: str) -> str:
    """Return a command that prompts for an unmanaged role's new password, as the superuser, who may change it."""
    # psql executes text in backquotes, and a role name can contain any character
    psql_command = f"\\password {name}" if name.isidentifier() and name.isascii() else None
    word = f'"{psql_command}"' if psql_command else shlex.quote(f"\\password {sql_identifier(name)}")
    return f"{{kbpg}} psql -c {word}"


POSTGRES_CHECKS = (
    Check(
        "role-missing",
        "role missing",
        Severity.CRITICAL,
        "logins as this role fail",
        "{kbpg} apply-all",
        partial(report_role_differences, absent=True),
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "role-password",
        "a role's password does not match the credentials file",
        Severity.CRITICAL,
        "logins with the password from the credentials file fail",
        "{kbpg} apply-all",
        check_role_passwords,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "database-missing",
        "database missing",
        Severity.CRITICAL,
        "the application cannot connect; if the database was dropped, its data exists only in backups",
        "{kbpg} step 05",
        check_missing_databases,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "unmanaged",
        "a database or role is not in the inventory",
        Severity.NOTICE,
        "it was created manually or removed from the inventory; kbpg does not manage it and never drops it",
        "add it to databases: or roles: in the inventory, or drop it manually",
        check_unmanaged_databases_and_roles,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "password-recorded",
        "passwords in pg_stat_statements",
        Severity.WARNING,
        "any member of pg_monitor can read them, either in plain text or as a verifier that can be cracked",
        "{kbpg} step 05",
        check_passwords_in_pg_stat_statements,
        explained_by=NODE_FAULT,
    ),
    Check(
        "scram-missing",
        "SCRAM is not used",
        Severity.CRITICAL,
        "a login may need no password, or only what can be captured from the network or the system catalog",
        "{kbpg} psql -c '\\password NAME'",
        check_scram_authentication,
        explained_by=(),
    ),
)


# --- Tasks after a PostgreSQL or pgvector update: rebuild indexes, allow output plugins ---
# Sources: the release notes (appendix E of the manual) and pgvector's CHANGELOG.md. Fixes are named after their
# release of PostgreSQL 16, and `SIMULTANEOUS_RELEASES` gives the others.


POSTGRESQL, PGVECTOR = "PostgreSQL", "pgvector"
SIMULTANEOUS_RELEASES = {
    "16.9": {17: "17.5", 18: "18.0"},
    "16.10": {17: "17.6", 18: "18.0"},
    "16.15": {17: "17.11", 18: "18.6"},
    "16.16": {17: "17.12", 18: "18.7"},
}
"""The first release of each newer major version with the same fixes."""
HNSW_VACUUM_FIXED_VERSION = "0.8.4"
"""The first pgvector whose vacuum neither corrupts HNSW indexes (before 0.8.3) nor fails on them (0.8.3)."""
PLUGINS_SETTING = "output_plugin_libraries"
PLUGINS_SETTING_SINCE = "16.15"
"""The first PostgreSQL that allows only the output plugins listed in that setting."""
DEFAULT_OUTPUT_PLUGINS = ("pgoutput", "test_decoding")
MAX_LISTED_INDEXES = 12


@dataclass(frozen=True)
class IndexBug:
    """A bug in versions of `program` before `fixed` that affects one kind of index.

    If `certain`, every such index is affected; otherwise only under the condition in `what`.
    """

    program: str
    fixed: str
    indexes: str
    what: str
    certain: bool = True


INDEX_BUGS = {
    "hnsw": IndexBug(
        PGVECTOR,
        HNSW_VACUUM_FIXED_VERSION,
        "HNSW indexes",
        "vacuum may have corrupted them, so that searches miss rows",
    ),
    "bpchar": IndexBug(
        POSTGRESQL,
        "16.16",
        "btree indexes on columns of type bpchar without a length",
        "an index-only scan may return values with incorrect trailing spaces",
    ),
    "gin": IndexBug(
        POSTGRESQL,
        "16.16",
        "GIN indexes",
        "vacuum may have left stale entries in them or lost valid ones; rebuild them if searches return wrong rows",
        certain=False,
    ),
    "float": IndexBug(
        POSTGRESQL,
        "16.15",
        "btree_gist indexes on columns of type real or double precision",
        "searches return wrong results if a column contains, or once contained, NaN",
        certain=False,
    ),
    "ltree": IndexBug(
        POSTGRESQL,
        "16.15",
        "btree indexes on columns of type ltree",
        "they are corrupt if a value has more than 14,653 labels",
        certain=False,
    ),
    "numeric": IndexBug(
        POSTGRESQL,
        "16.10",
        "BRIN indexes with numeric_minmax_multi_ops",
        "they are less efficient than they could be",
    ),
    "bloom": IndexBug(POSTGRESQL, "16.9", "BRIN indexes with a bloom operator class", "they may miss rows"),
}
"""Keyed by the index kinds that `_AFFECTED_INDEXES_SQL` in health/queries.py returns."""


def _same_release(release: str, snapshot: Snapshot) -> str:
    """Return the release of the cluster's major version that corresponds to one of PostgreSQL 16."""
    return SIMULTANEOUS_RELEASES[release].get(snapshot.inventory.versions.postgresql, release)


def list_indexes_by_database(snapshot: Snapshot, kind: str) -> dict[str, list[tuple[str, str, int]]]:
    """Return the primary's indexes of one kind by database: schema, name, and the transaction that built each."""
    found: dict[str, list[tuple[str, str, int]]] = {}
    for fact in snapshot.ask.views.indexes:
        rows = snapshot.on_primary(fact) or ()
        if mine := [(str(row[0]), str(row[1]), int(row[3])) for row in rows if row[2] == kind]:
            found[fact.login.database] = mine
    return found


def check_indexes_needing_rebuild(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the indexes built by a version with a known bug, which need a rebuild now or after the next update."""
    rows = snapshot.on_primary(snapshot.ask.views.versions)
    if not rows:
        return
    versions = parse_versions(rows)
    for kind, bug in INDEX_BUGS.items():
        fault = replace(bug, fixed=_same_release(bug.fixed, snapshot)) if bug.program == POSTGRESQL else bug
        updated = _is_older_version(_version_of_affected_software(versions.now, fault), fault.fixed) is False
        if not updated and fault.program == PGVECTOR:
            continue  # reported as `pgvector-vulnerable`
        until = _first_xid_after_fix(versions, fault) if updated else versions.now.since
        for database, found in list_indexes_by_database(snapshot, kind).items():
            if old := [each for each in found if each[2] < until]:
                yield _report_affected_indexes(database, fault, old, updated=updated)


def _version_of_affected_software(versions: RunningVersions, fault: IndexBug) -> str:
    return versions.pgvector if fault.program == PGVECTOR else versions.postgresql


def _is_older_version(version: str, than: str) -> bool | None:
    """Return whether `version` is older than `than`, or None if it is not installed."""
    release = re.split("[a-z]", version)[0]  # 19 for 19rc1
    return None if version == "none" else version_tuple(release) < version_tuple(than)


def _first_xid_after_fix(versions: VersionHistory, fault: IndexBug) -> int:
    """Return the first transaction after the last affected version ran, or 0 if none is known to have run."""
    faulty = [
        n
        for n, each in enumerate(versions.noted)
        if _is_older_version(_version_of_affected_software(each, fault), fault.fixed)
    ]
    if not faulty:
        return 0
    after = (*versions.noted, versions.now)[faulty[-1] + 1]
    return after.since


def _report_affected_indexes(
    database: str, fault: IndexBug, old: list[tuple[str, str, int]], *, updated: bool
) -> Observation:
    names = [
        f"{_quote_identifier_if_needed(schema)}.{_quote_identifier_if_needed(name)}"
        for schema, name, _ in old
    ]
    what = f"{fault.indexes} in {database}, built before {fault.program} {fault.fixed}: {len(old)}"
    statements = [f"reindex index concurrently {name}" for name in names[:MAX_LISTED_INDEXES]]
    remedy = index_build_command(statements, database)
    more = (f"… and {len(names) - MAX_LISTED_INDEXES} more",) if len(names) > MAX_LISTED_INDEXES else ()
    return Observation(
        CLUSTER,
        what if updated else f"{what}; rebuild them after updating to {fault.fixed} or newer",
        (*names[:MAX_LISTED_INDEXES], *more),
        remedy if updated else f"update PostgreSQL (docs/operations.md), then {remedy}",
        why=fault.what,
        severity=Severity.WARNING if updated and fault.certain else Severity.NOTICE,
        subject=f"{database}: {fault.indexes}",
    )


def _quote_identifier_if_needed(name: str) -> str:
    return name if re.fullmatch(r"[a-z_][a-z0-9_]*", name) else sql_identifier(name)


def check_output_plugins_allowed(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the logical slots whose output plugin PostgreSQL does not allow, or will not allow after an update."""
    leader = snapshot.primary
    slots = snapshot.on_primary(snapshot.ask.views.plugins)
    plugins = {str(slot): str(plugin) for slot, plugin in slots or ()}
    setting = snapshot.postgres_settings(leader or "").get(PLUGINS_SETTING)
    allowed = re.findall(r"[^\s,'\"]+", setting[0]) if setting else list(DEFAULT_OUTPUT_PLUGINS)
    missing = {slot: plugin for slot, plugin in plugins.items() if plugin not in allowed}
    value = ", ".join(dict.fromkeys([*allowed, *missing.values()]))
    since = _same_release(PLUGINS_SETTING_SINCE, snapshot)
    for slot, plugin in missing.items():
        now = f"output plugin {plugin} of replication slot {slot} is not listed in {PLUGINS_SETTING}"
        yield Observation(
            CLUSTER,
            now if setting else f"{now}, as PostgreSQL {since} and newer require",
            why="" if setting else "after an update, consumers can no longer read from this slot",
            remedy=f"set postgresql.parameters.{PLUGINS_SETTING}: '{value}' in the inventory, then {{kbpg}} "
            "apply-all",
            severity=None if setting else Severity.NOTICE,
            subject=slot,
        )


UPGRADE_CHECKS = (
    Check(
        "index-rebuild",
        "indexes need to be rebuilt",
        Severity.WARNING,
        "an older PostgreSQL or pgvector may have corrupted them, and updating does not repair them",
        "{kbpg} psql -c 'reindex index concurrently INDEX'",
        check_indexes_needing_rebuild,
        explained_by=NO_SINGLE_PRIMARY,
    ),
    Check(
        "plugin-refused",
        "output plugin not allowed",
        Severity.CRITICAL,
        "consumers cannot read from this slot, and the primary retains WAL for them",
        f"set postgresql.parameters.{PLUGINS_SETTING} in the inventory, then {{kbpg}} apply-all",
        check_output_plugins_allowed,
        explained_by=NO_SINGLE_PRIMARY,
    ),
)


# --- pgvector ---


PARALLEL_WORKERS_SETTING = "max_parallel_maintenance_workers"
FIXED_PGVECTOR_VERSION = "0.8.7"
PGVECTOR_BUGS = (
    ("0.6.0", "0.8.2", "buffer overflow in parallel HNSW index builds (CVE-2026-3172)"),
    ("0.5.0", "0.8.3", "vacuum may corrupt HNSW indexes, so that searches miss rows"),
    ("0.8.3", "0.8.4", "vacuum fails on HNSW indexes: `hnsw graph not repaired`"),
    ("0.1.0", "0.8.7", "buffer overflow in IVFFlat index builds"),
)
"""First affected version, fixed version and description, from pgvector's CHANGELOG.md. HNSW was added in 0.5.0, and
parallel HNSW builds in 0.6.0."""


def check_pgvector_installed(snapshot: Snapshot) -> Iterable[Observation]:
    """Report that pgvector is not installed in the database on the primary, or else on a replica."""
    found = _installed_pgvector_versions(snapshot)
    leader = snapshot.primary
    name = snapshot.inventory.cluster.database
    if leader and leader in found and found[leader] is None:
        repair = step_repair("05", CLUSTER, f"create the extension vector in {name}")
        yield Observation(CLUSTER, f"extension vector is not installed in database {name}", repair=repair)
        return
    for host, version in found.items():
        if version is None:
            yield Observation(
                host,
                f"extension vector is not installed in database {name} on this node",
                remedy="{kbpg} status",
            )


def _installed_pgvector_versions(snapshot: Snapshot) -> dict[str, str | None]:
    known = snapshot.on_nodes(snapshot.ask.extensions)
    return {host: dict(rows).get("vector") for host, rows in known.items()}


def _pgvector_versions_on_disk(snapshot: Snapshot) -> dict[str, set[str]]:
    known = snapshot.on_nodes(snapshot.ask.views.available)
    return {host: {str(row[1]) for row in rows} for host, rows in known.items()}


def check_pgvector_version(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the nodes whose pgvector version, in the database or on disk, differs from the inventory."""
    expected = snapshot.inventory.versions.pgvector
    disk = _pgvector_versions_on_disk(snapshot)
    for host, version in _installed_pgvector_versions(snapshot).items():
        there = disk.get(host, {expected})
        if expected not in there:
            shown = ", ".join(sorted(there)) or "none"
            yield Observation(
                host,
                f"pgvector on disk is {shown}, but the inventory specifies {expected}",
                (f"in the database: {version}",),
                format_recreate_container_command(snapshot, host),
                severity=Severity.CRITICAL,
            )
        elif version is not None and version != expected:
            yield Observation(
                host,
                f"pgvector in the database is {version}, but the inventory specifies {expected}",
                repair=step_repair(
                    "05",
                    CLUSTER,
                    f"run ALTER EXTENSION vector UPDATE TO '{expected}'",
                    "pgvector cannot be downgraded",
                ),
            )


def format_recreate_container_command(snapshot: Snapshot, host: str) -> str:
    """Return the commands that recreate a container whose options are correct but whose files were modified.

    Changing an option makes the step replace the container. The step keeps its log and switches a primary over first.
    """
    differs = snapshot.format_ssh_command(host, f"docker update --restart=no {PATRONI}")
    return f"{differs} && {{kbpg}} step 02 --host {host}"


def check_pgvector_version_mismatch(snapshot: Snapshot) -> Iterable[Observation]:
    disk = {
        host: max(found, key=version_tuple)
        for host, found in _pgvector_versions_on_disk(snapshot).items()
        if found
    }
    if len(set(disk.values())) > 1:
        versions = list(disk.values())
        usual = max(versions, key=versions.count)
        odd = [host for host, version in disk.items() if version != usual]
        yield Observation(
            CLUSTER,
            "pgvector on disk: " + ", ".join(f"{version} on {host}" for host, version in disk.items()),
            remedy=format_recreate_container_command(snapshot, odd[0]),
            about=tuple(odd),
        )


def check_pgvector_known_bugs(snapshot: Snapshot) -> Iterable[Observation]:
    """Report known bugs in the pgvector version: a warning if this cluster is exposed to them, otherwise a notice."""
    version = snapshot.inventory.versions.pgvector
    present = version_tuple(version)
    faults = [
        what for since, until, what in PGVECTOR_BUGS if version_tuple(since) <= present < version_tuple(until)
    ]
    if not faults:
        return
    exposed = [
        host
        for host in snapshot.connected_db_hosts
        if snapshot.postgres_settings(host).get(PARALLEL_WORKERS_SETTING, ("0", "", False))[0] != "0"
    ]
    if exposed and (0, 6, 0) <= present < FIXED_HNSW:
        by_hand = [
            host for host in exposed if PARALLEL_WORKERS_SETTING in alter_system_settings(snapshot, host)
        ]
        usual = {
            "remedy": "{kbpg} step 02",
            "repair": step_repair(
                "02",
                CLUSTER,
                f"set {PARALLEL_WORKERS_SETTING} = 0 and reload the configuration",
                "index builds take longer",
            ),
        }
        yield Observation(
            CLUSTER,
            f"pgvector {version} is installed and parallel index builds are enabled ({', '.join(exposed)})",
            severity=Severity.WARNING,
            **(reset_parameter_remedy(snapshot, by_hand[0], PARALLEL_WORKERS_SETTING) if by_hand else usual),
        )
        return
    found = (
        list_indexes_by_database(snapshot, "hnsw")
        if present < version_tuple(HNSW_VACUUM_FIXED_VERSION)
        else {}
    )
    if found:
        count = sum(map(len, found.values()))
        noun = "indexes" if count > 1 else "index"
        yield Observation(
            CLUSTER,
            f"vacuum in pgvector {version} may corrupt {count} HNSW {noun} in {', '.join(found)}",
            tuple(faults),
            severity=Severity.WARNING,
        )
    else:
        yield Observation(
            CLUSTER, f"pgvector {version} has bugs that are fixed in {FIXED_PGVECTOR_VERSION}", tuple(faults)
        )


PGVECTOR_CHECKS = (
    Check(
        "extension-missing",
        "the pgvector extension is missing",
        Severity.CRITICAL,
        "vectors cannot be stored or searched",
        "{kbpg} step 05",
        check_pgvector_installed,
        explained_by=(*NODE_FAULT, "database-missing"),
    ),
    Check(
        "extension-version",
        "pgvector is not at the expected version",
        Severity.WARNING,
        "the database does not have the version that the inventory specifies",
        "{kbpg} step 05",
        check_pgvector_version,
        explained_by=(*NODE_FAULT, "container-old", "container-unmanaged"),
    ),
    Check(
        "extension-differs",
        "pgvector versions differ between nodes",
        Severity.CRITICAL,
        "after a failover, the database would load a library version that does not match its function definitions",
        "{kbpg} step 02",
        check_pgvector_version_mismatch,
        explained_by=("extension-version", "container-old", "container-unmanaged"),
    ),
)
