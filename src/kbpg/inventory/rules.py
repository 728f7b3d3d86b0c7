"""Validation rules that involve several fields of an inventory.

Each rule lists the paths that it reads, and is skipped if one of them is invalid, so that one mistake produces one
error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from itertools import combinations, product

from kbpg.inventory import maintenance_rules, replica_rules
from kbpg.inventory.access_checks import check_access
from kbpg.inventory.backup import DAY, HOUR, REPOSITORY_KEYS, Repository
from kbpg.inventory.cdc import member_slot_name
from kbpg.inventory.document import (
    Loc,
    format_exact_size,
    format_value,
    paths_overlap,
    split_jump_host,
    validate_base_dir,
    version_tuple,
)
from kbpg.inventory.extensions import extension_catalog
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import PLACEHOLDER_NAME_PREFIX, Inventory, Setting
from kbpg.inventory.pooler_processes import (
    clients_per_process,
    pooler_processes,
)
from kbpg.inventory.pools import MIN_READ_POOL_SIZE, MIN_WRITE_POOL_SIZE, pooled_connections
from kbpg.inventory.services import MANAGED_PARAMETERS, UNPATCHED_MIN_TTL
from kbpg.inventory.types import (
    READ_SUFFIX,
    RESERVED_DATABASES,
    RESERVED_HOST_NAMES,
    RESERVED_ROLES,
    normalize_parameter_units,
    read_only_database_name,
)

Violation = tuple[Loc, str]
"""The path at which a rule is violated, and the error message."""
Rule = Callable[[Inventory], Iterator[Violation]]
ALL_RULES: list[tuple[list[Loc], Rule]] = []


def rule(*paths: str) -> Callable[[Rule], Rule]:
    """Register a rule, with the paths that must be valid for it to run."""

    def register(check: Rule) -> Rule:
        ALL_RULES.append(([tuple(path.split(".")) for path in paths], check))
        return check

    return register


# --- Hosts and ports ---


DB_PORTS = ("postgresql", "patroni", "raft")
ETCD_PORTS = ("etcd", "etcd_peer")
PROXY_PORTS = ("primary", "replicas", "stats", "pgbouncer")
DB_METRICS = ("host_metrics", "postgresql_metrics")
PROXY_METRICS = ("host_metrics", "pgbouncer_metrics")
MONITORING_SERVER_PORTS = ("prometheus", "alertmanager")
"""The ports on the proxy that `monitoring.server` names."""
METRICS_PORTS = (*dict.fromkeys((*DB_METRICS, *PROXY_METRICS)), *MONITORING_SERVER_PORTS)

SSH_PORT = 22
"""The default if the inventory sets no port; ~/.ssh/config is consulted only when connecting."""


@rule("db")
def check_db_count(inventory: Inventory) -> Iterator[Violation]:
    count = len(inventory.topology.voters)
    if count < len(inventory.db) and count % 2 == 0:
        yield ("db",), f"expected an odd number of hosts without replica_only or delay, got {count}"
    elif not count:
        yield ("db",), "expected three hosts, or one for a cluster without failover"
    elif count == 2:
        yield (
            ("db",),
            "expected one host or three, got 2: a quorum would need both, so the loss of either would stop writes. "
            "The third can be a proxy at the same time",
        )
    elif count % 2 == 0:
        yield (
            ("db",),
            f"expected an odd number of hosts, got {count}: {count} tolerate no more failures than {count - 1}. "
            "A host with replica_only: true does not count",
        )


rule("db")(replica_rules.check_replica_settings)
rule("db", "haproxy.read_fallback")(replica_rules.check_read_port_has_a_replica)
rule("db", "proxies")(replica_rules.check_zones)
rule("db", "proxies", "maintenance")(maintenance_rules.check_maintenance)


@rule("db", "cluster.synchronous", "haproxy.read_fallback")
def check_single_db_host(inventory: Inventory) -> Iterator[Violation]:
    """Refuse the settings that would wait for a replica forever."""
    if len(inventory.topology.voters) == 1 < len(inventory.db) and inventory.cluster.synchronous == "strict":
        yield ("cluster", "synchronous"), "strict needs a replica without replica_only or delay"
    if len(inventory.db) != 1:
        return
    if inventory.cluster.synchronous == "strict":
        yield (
            ("cluster", "synchronous"),
            "strict needs a replica: with one db host, no commit would ever finish",
        )
    if inventory.haproxy.read_fallback == "none":
        yield ("haproxy", "read_fallback"), "none needs a replica: with one db host, no read would be served"


@rule("proxies")
def check_proxy_count(inventory: Inventory) -> Iterator[Violation]:
    if not inventory.proxies:
        yield ("proxies",), "expected at least one host"


def _hosts_with_paths(inventory: Inventory) -> list[tuple[Loc, str, str]]:
    lists = (("db", inventory.db), ("proxies", inventory.proxies))
    return [((name, i), host.name, host.address) for name, hosts in lists for i, host in enumerate(hosts)]


@rule()
def check_unique_hosts(inventory: Inventory) -> Iterator[Violation]:
    """Names and addresses are unique, except that one proxy may repeat both of a db host."""
    names: dict[str, Loc] = {}
    addresses: dict[str, Loc] = {}
    for loc, name, address in _hosts_with_paths(inventory):
        earlier = names.get(name)
        if earlier and earlier[0] != loc[0] and addresses.get(address) == earlier:
            names[name] = addresses[address] = loc
            continue
        for seen, key, value in ((names, "name", name), (addresses, "address", address)):
            first = seen.setdefault(value, loc)
            if first != loc:
                both = ": a db host that is also a proxy has the same name and address in both lists"
                yield (
                    (*loc, key),
                    f'"{value}" is also the {key} of {first[0]}[{first[1]}]{both * (first[0] != loc[0])}',
                )


@rule("ports")
def check_combined_hosts(inventory: Inventory) -> Iterator[Violation]:
    db = {(host.name, host.address): host for host in inventory.db}
    combined = [(i, host) for i, host in enumerate(inventory.proxies) if (host.name, host.address) in db]
    for index, host in combined:
        if host.ssh.model_fields_set and host.ssh != db[host.name, host.address].ssh:
            yield ("proxies", index, "ssh"), f"set this under db, where {host.name} is listed too"
    if not combined:
        return
    ports, monitored = inventory.ports, inventory.monitoring is not None
    on_db = (*DB_PORTS, *["postgresql_metrics"] * monitored)
    on_proxy = (
        *PROXY_PORTS,
        *["backup"] * any(inventory.is_repository_host(host.name) for _, host in combined),
        *["pgbouncer_metrics"] * monitored,
        *(MONITORING_SERVER_PORTS if inventory.monitoring_host in [host for _, host in combined] else ()),
    )
    for first, second in product(on_db, on_proxy):
        if (port := getattr(ports, first)) == getattr(ports, second):
            yield (
                ("ports", second),
                f"{port} is already used by ports.{first} on {combined[0][1].name}, which is both a db host and a "
                f"proxy: for a new cluster set ports.{first}: {_unused_port(inventory, port)}, for an installed "
                f"one change ports.{second}",
            )


def _unused_port(inventory: Inventory, above: int) -> int:
    used = set(inventory.ports.model_dump().values())
    candidates: list[int] = [*range(above, 65536), *range(1024, above)]
    return next(port for port in candidates if port not in used)


@rule("cluster.virtual_ip", "cluster.proxy_listen")
def check_virtual_ip(inventory: Inventory) -> Iterator[Violation]:
    cluster = inventory.cluster
    if cluster.virtual_ip is None:
        return
    if owner := next((host for host in inventory.hosts if host.address == cluster.virtual_ip), None):
        yield (
            ("cluster", "virtual_ip"),
            f'"{cluster.virtual_ip}" is the address of {owner.name}: use an unused one',
        )
    elif cluster.proxy_listen != "any":
        yield (
            ("cluster", "virtual_ip"),
            "requires cluster.proxy_listen: any. The proxies then listen on all their addresses, so restrict "
            "public ones with prepare.allowed_clients",
        )


@rule()
def check_reserved_host_names(inventory: Inventory) -> Iterator[Violation]:
    for loc, name, _ in _hosts_with_paths(inventory):
        if name in RESERVED_HOST_NAMES:
            yield (*loc, "name"), f'"{name}" is reserved: kbpg already uses {name}.crt and {name}.key'


def _ssh_targets(inventory: Inventory) -> Iterator[tuple[Loc, str, str, Host]]:
    entries = (*inventory.db, *inventory.proxies)
    for (loc, name, address), host in zip(_hosts_with_paths(inventory), entries, strict=True):
        if host in inventory.hosts:
            yield loc, name, address, host


@rule("ssh")
def check_unique_ssh_targets(inventory: Inventory) -> Iterator[Violation]:
    seen: dict[tuple[str, int, str | None], Host] = {}
    for loc, name, address, host in _ssh_targets(inventory):
        ssh = inventory.ssh_settings_for(host)
        server, port = ssh.host or address, ssh.port or SSH_PORT
        first = seen.setdefault((server, port, ssh.jump), host)
        if first is not host and first.address != address and first.name != name:
            place = (*loc, "ssh", "host") if ssh.host else (*loc, "address")
            yield place, f"{server} port {port} is already the SSH address of {first.name}"


@rule("cluster.load_balancer")
def check_load_balancer_is_external(inventory: Inventory) -> Iterator[Violation]:
    for _, name, address in _hosts_with_paths(inventory):
        if inventory.cluster.load_balancer == address:
            yield (
                ("cluster", "load_balancer"),
                f'"{address}" is the address of {name}: use an address outside the cluster, or null',
            )


def _port_keys_by_host_group(inventory: Inventory) -> tuple[tuple[tuple[Host, ...], tuple[str, ...]], ...]:
    repository_host, server = inventory.repository_host, inventory.monitoring_host
    monitored = inventory.monitoring is not None
    return (
        (inventory.db, DB_PORTS),
        (inventory.db if inventory.consensus == "etcd" else (), ETCD_PORTS),
        (inventory.proxies, PROXY_PORTS),
        ((repository_host,) if repository_host else (), ("backup",)),
        (inventory.db if inventory.backs_up_from_replica else (), ("backup_replica",)),
        (inventory.hosts if monitored else (), ("host_metrics",)),
        (inventory.db if monitored else (), ("postgresql_metrics",)),
        (inventory.proxies if monitored else (), ("pgbouncer_metrics",)),
        ((server,) if server else (), MONITORING_SERVER_PORTS),
    )


def _check_ports_differ(first: str, second: str, where: str, inventory: Inventory) -> Iterator[Violation]:
    if (port := getattr(inventory.ports, second)) == getattr(inventory.ports, first):
        yield ("ports", second), f"{port} is already used by ports.{first} on {where}"


ALL_RULES += [
    ([("ports", first), ("ports", second)], partial(_check_ports_differ, first, second, where))
    for keys, where in ((DB_PORTS, "the db hosts"), (PROXY_PORTS, "the proxies"))
    for first, second in combinations(keys, 2)
]


@rule("ports.backup", "ports.primary", "ports.replicas", "ports.stats", "ports.pgbouncer")
def check_backup_port_conflict(inventory: Inventory) -> Iterator[Violation]:
    """The backup port must be unique only if a proxy holds a repository; otherwise it is not used."""
    port = inventory.ports.backup
    same = [key for key in PROXY_PORTS if getattr(inventory.ports, key) == port]
    if inventory.repository_host and same:
        yield ("ports", "backup"), f"{port} is already used by ports.{same[0]} on a proxy"


@rule("ports", "backup")
def check_backup_replica_port_conflict(inventory: Inventory) -> Iterator[Violation]:
    port = inventory.ports.backup_replica
    same = [key for key, other in inventory.ports if other == port and key != "backup_replica"]
    if inventory.backs_up_from_replica and same:
        yield ("ports", "backup_replica"), f"{port} is already used by ports.{same[0]}"


@rule("ports", "monitoring.server")
def check_metrics_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    """With monitoring, each of its ports must differ from all other ports on the same hosts."""
    if inventory.monitoring is None:
        return
    repository_host, server = inventory.repository_host, inventory.monitoring_host
    on_proxies = (
        *PROXY_PORTS,
        *(("backup",) if repository_host else ()),
        *PROXY_METRICS,
        *(MONITORING_SERVER_PORTS if server else ()),
    )
    reported = set[str]()
    for keys, where in (((*DB_PORTS, *DB_METRICS), "the db hosts"), (on_proxies, "a proxy")):
        for first, second in combinations(keys, 2):
            port = getattr(inventory.ports, second)
            if second in METRICS_PORTS and second not in reported and port == getattr(inventory.ports, first):
                reported.add(second)
                yield ("ports", second), f"{port} is already used by ports.{first} on {where}"


@rule("ports", "consensus")
def check_etcd_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    if inventory.consensus != "etcd":
        return
    ports = dict(inventory.ports)
    del ports["backup_replica"]  # it has a rule of its own, and is usually unused
    combined = any(inventory.is_proxy(host.name) for host in inventory.db)
    others = [*ports] if combined else [*DB_PORTS, *DB_METRICS, *ETCD_PORTS]
    for key in ETCD_PORTS:
        others.remove(key)
        if same := [other for other in others if ports[other] == ports[key]]:
            yield ("ports", key), f"{ports[key]} is already used by ports.{same[0]} on the db hosts"


def lacks_external_etcd(inventory: Inventory) -> bool:
    return inventory.consensus == EXTERNAL_ETCD and inventory.external_etcd is None


@rule("consensus", "external_etcd")
def check_external_etcd(inventory: Inventory) -> Iterator[Violation]:
    settings = inventory.external_etcd
    if settings is None:
        if lacks_external_etcd(inventory):
            yield ("consensus",), f"{EXTERNAL_ETCD} requires the section external_etcd, with its endpoints"
    elif not settings.uses_tls:
        for key in ("ca", "certificate", "key"):
            if getattr(settings, key):
                yield (
                    ("external_etcd", key),
                    "is not used with http: change the endpoints to https, or remove it",
                )
    elif not settings.ca:
        yield ("external_etcd", "endpoints"), "https requires external_etcd.ca"
    elif bool(settings.certificate) != bool(settings.key):
        given, missing = ("key", "certificate") if settings.key else ("certificate", "key")
        yield ("external_etcd", given), f"requires external_etcd.{missing}"


@rule("log_shipping")
def check_log_shipping_certificate(inventory: Inventory) -> Iterator[Violation]:
    section = inventory.log_shipping
    if section and section.certificate and not section.key:
        yield ("log_shipping", "certificate"), "requires log_shipping.key"
    if section and section.key and not section.certificate:
        yield ("log_shipping", "key"), "requires log_shipping.certificate"


@rule("ssh.port")
def check_ssh_port_conflicts(inventory: Inventory) -> Iterator[Violation]:
    """The firewall must never filter an SSH port, even if SSH uses an address other than the host's own."""
    for hosts, keys in _port_keys_by_host_group(inventory):
        for key in keys:
            port = getattr(inventory.ports, key)
            taken = [host for host in hosts if (inventory.ssh_settings_for(host).port or SSH_PORT) == port]
            if direct := [host.name for host in taken if host.ssh.host in (None, host.address)]:
                yield ("ports", key), f"{port} is also the SSH port of {', '.join(direct)}"
            elif taken and inventory.prepare.firewall == "managed":
                yield (
                    ("ports", key),
                    f"{port} is also the SSH port of {', '.join(map(str, taken))}, which prepare.firewall: managed "
                    "would block: use another port",
                )


@rule("ssh")
def check_jump_host_is_not_target(inventory: Inventory) -> Iterator[Violation]:
    for loc, name, address, host in _ssh_targets(inventory):
        ssh = inventory.ssh_settings_for(host)
        if ssh.jump:
            _, server, port = split_jump_host(ssh.jump)
            if (server, port or SSH_PORT) == (ssh.host or address, ssh.port or SSH_PORT):
                place: Loc = (*loc, "ssh", "jump") if host.ssh.jump else ("ssh", "jump")
                yield place, f"{name} cannot be its own jump host"


# --- Databases, roles and grants ---


MAX_DATABASE_NAME_LENGTH = 63 - len(READ_SUFFIX)
"""NAMEDATALEN - 1, minus the suffix of PgBouncer's read-only name; names are ASCII."""

ALLOWED_PREDEFINED_ROLES = frozenset(
    {
        "pg_checkpoint",
        "pg_monitor",
        "pg_read_all_data",
        "pg_read_all_settings",
        "pg_read_all_stats",
        "pg_signal_backend",
        "pg_stat_scan_tables",
        "pg_use_reserved_connections",
        "pg_write_all_data",
    }
)
"""PostgreSQL 16's predefined roles (manual, 22.5) that a role may be a member of."""
NEWER_PREDEFINED_ROLES = {"pg_maintain": 17, "pg_signal_autovacuum_worker": 18}
"""Those that later major versions added."""
SUPERUSER_EQUIVALENT_ROLES = frozenset(
    {"pg_execute_server_program", "pg_read_server_files", "pg_write_server_files"}
)
"""The predefined roles whose members can gain superuser privileges (same section of the manual)."""

DATABASE_ACCESS_LEVELS = ("connect", "create", "none")
SCHEMA_ACCESS_LEVELS = ("read", "write", "create", "none")


def database_name_length_error(name: str) -> str | None:
    """Return an error message if the name is too long for PgBouncer to serve, otherwise None."""
    if len(name) <= MAX_DATABASE_NAME_LENGTH:
        return None
    return (
        f"expected at most {MAX_DATABASE_NAME_LENGTH} characters (PgBouncer also serves it as "
        f"{read_only_database_name('NAME')}), "
        f"got {len(name)}: {format_value(name)}"
    )


@rule("databases", "cluster.database")
def check_database_names(inventory: Inventory) -> Iterator[Violation]:
    """Database names must not be reserved or too long, and must be unique, including their read-only names.

    One entry may have the name of the application database.
    """
    c = inventory.cluster
    taken = {
        c.database: "cluster.database",
        read_only_database_name(c.database): f"PgBouncer's read-only name for {c.database}",
    }
    for index, database in enumerate(inventory.databases):
        place: Loc = ("databases", index, "name")
        name, read_only = database.name, read_only_database_name(database.name)
        if name == c.database and taken[name] == "cluster.database":
            taken[name] = f"the name of databases[{index}]"
            continue
        if name in RESERVED_DATABASES:
            yield place, f'"{name}" is reserved: {RESERVED_DATABASES[name]}'
        elif long := database_name_length_error(name):
            yield place, long
        elif name in taken:
            yield place, f'"{name}" is also {taken[name]}'
        elif read_only in taken:
            yield place, f"its read-only name in PgBouncer, {read_only}, is also {taken[read_only]}"
        taken.setdefault(name, f"the name of databases[{index}]")
        taken.setdefault(read_only, f"PgBouncer's read-only name for {name}")


@rule("databases", "cluster.database", "cluster.app_user")
def check_application_database_entry(inventory: Inventory) -> Iterator[Violation]:
    """The entry for the application database must not change its owner or pool size, which are set elsewhere."""
    user = inventory.cluster.app_user
    for index, database in enumerate(inventory.databases):
        if database.name != inventory.cluster.database:
            continue
        if database.owner not in (None, user):
            yield (
                ("databases", index, "owner"),
                f"must be {user} or omitted: the application role owns the application database",
            )
        if database.pool_size is not None:
            yield (
                ("databases", index, "pool_size"),
                "cannot be set for the application database: set pgbouncer.pool_size (per role) and "
                "pgbouncer.read_pool_size instead",
            )


APPLICATION_TIMEOUTS = {
    "idle_in_transaction_timeout": "app_idle_in_transaction_timeout",
    "statement_timeout": "app_statement_timeout",
}
"""Maps keys of a role's entry to the equivalent `postgresql` keys for the application role."""


@rule("roles", "cluster.app_user", "postgresql")
def check_application_role_entry(inventory: Inventory) -> Iterator[Violation]:
    """The entry for the application role must not disable login or repeat a timeout set under `postgresql`."""
    for index, role in enumerate(inventory.roles):
        if role.name != inventory.cluster.app_user:
            continue
        if not role.login:
            yield ("roles", index, "login"), "must be true or omitted: the application logs in as this role"
        for key, other in APPLICATION_TIMEOUTS.items():
            if getattr(role, key) is not None and other in inventory.postgresql.model_fields_set:
                yield ("roles", index, key), f"also set by postgresql.{other}: remove one of them"


@rule("databases", "roles")
def check_database_owners_and_duplicates(inventory: Inventory) -> Iterator[Violation]:
    known = {
        inventory.cluster.superuser,
        inventory.cluster.app_user,
        *(role.name for role in inventory.roles),
    }
    for index, database in enumerate(inventory.databases):
        if database.owner is not None and database.owner not in known:
            yield ("databases", index, "owner"), _describe_unknown_role(database.owner, known)
        for key, names in (("schemas", database.schemas), ("extensions", database.extensions)):
            yield from _find_duplicates(("databases", index, key), names)
        for position, schema in enumerate(database.schemas):
            if schema in ("public", "information_schema"):
                yield (
                    ("databases", index, "schemas", position),
                    f'"{schema}" already exists in every database',
                )


@rule("build.apt_sources")
def check_apt_sources(inventory: Inventory) -> Iterator[Violation]:
    yield from _find_duplicates(("build", "apt_sources"), (each.name for each in inventory.build.apt_sources))


@rule("databases", "postgresql.extension_packages")
def check_extensions(inventory: Inventory) -> Iterator[Violation]:
    packaged = (each.name for each in inventory.postgresql.extension_packages)
    yield from _find_duplicates(("postgresql", "extension_packages"), packaged)
    first: dict[str, str] = {}
    for index, database in enumerate(inventory.databases):
        for position, name in enumerate(database.extensions):
            if first.setdefault(name, database.name) == database.name:
                continue
            if (setup := extension_catalog(inventory).get(name)) and setup.is_limited_to_one_database:
                yield (
                    ("databases", index, "extensions", position),
                    f"{name} can be in only one database, and is already in {first[name]}",
                )


def _describe_unknown_role(name: str, known: Iterable[str]) -> str:
    return f"no role {format_value(name)} in this inventory, expected one of {_format_names(known)}"


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(name for name in names if not name.startswith(PLACEHOLDER_NAME_PREFIX)))


def _find_duplicates(place: Loc, names: Iterable[str]) -> Iterator[Violation]:
    seen: set[str] = set()
    for position, name in enumerate(names):
        if name in seen:
            yield (*place, position), f'"{name}" is listed twice'
        seen.add(name)


@rule("roles", "proxies")
def check_role_entries(inventory: Inventory) -> Iterator[Violation]:
    """Role names must be unique, not reserved and not the superuser's.

    A connection limit must allow one connection per proxy. Session options require a role that can log in.
    """
    taken = {inventory.cluster.superuser: "cluster.superuser"}
    for index, role in enumerate(inventory.roles):
        place: Loc = ("roles", index, "name")
        if role.name in RESERVED_ROLES:
            yield place, f'"{role.name}" is reserved: {RESERVED_ROLES[role.name]}'
        elif role.name == "postgres":
            yield place, '"postgres" is reserved: by convention it is a superuser, not an application role'
        elif role.name in taken:
            yield place, f'"{role.name}" is also {taken[role.name]}'
        taken.setdefault(role.name, f"the name of roles[{index}]")
        if role.replication and not role.login:
            yield ("roles", index, "replication"), "requires login: true, because members do not inherit it"
        # A role's settings apply to its own sessions, not to those of its members
        given = {key: "this timeout" for key in APPLICATION_TIMEOUTS if getattr(role, key) is not None}
        given |= {"direct_from": "this list"} if role.direct_from else {}
        for key, what in () if role.login else given.items():
            yield ("roles", index, key), f'"{role.name}" cannot log in: set login: true, or remove {what}'
        limit, proxies = role.connection_limit, len(inventory.proxies)
        if limit is not None and limit < proxies:
            yield (
                ("roles", index, "connection_limit"),
                f"expected {proxies} or more, one for each proxy's PgBouncer, got {limit}",
            )


FORBIDDEN_SESSION_SETTINGS = dict.fromkeys(
    ("role", "session_authorization"), "sessions must run as the role that logged in"
)
FORBIDDEN_SESSION_SETTINGS |= {
    name: why for name, why in MANAGED_PARAMETERS.items() if name != "default_transaction_read_only"
}
"""Settings that cannot be set on any role or database, and why."""
FORBIDDEN_SHARED_SETTINGS = {
    "default_transaction_read_only": "kbpg and the application need to write",
    "idle_session_timeout": "it would terminate PgBouncer's idle server connections",
}
"""Settings that cannot be set on a database or on the application role, and why."""
TIMEOUTS = {
    "idle_in_transaction_session_timeout": "idle_in_transaction_timeout",
    "statement_timeout": "statement_timeout",
}
"""Maps the settings that have a dedicated key in a role's entry to that key."""


@rule("databases", "roles", "cluster.database", "cluster.app_user", "cluster.synchronous")
def check_role_and_database_settings(inventory: Inventory) -> Iterator[Violation]:
    """Role and database settings must not break kbpg or PgBouncer, or duplicate a dedicated key."""
    for index, database in enumerate(inventory.databases):
        application = database.name == inventory.cluster.database
        yield from _check_settings(
            inventory, ("databases", index), database.settings, FORBIDDEN_SHARED_SETTINGS, application
        )
    for index, role in enumerate(inventory.roles):
        place: Loc = ("roles", index)
        application = role.name == inventory.cluster.app_user
        yield from _check_settings(
            inventory, place, role.settings, FORBIDDEN_SHARED_SETTINGS if application else {}, application
        )
        if role.settings and not role.login:
            yield (
                (*place, "settings"),
                f'"{role.name}" cannot log in: set login: true, or remove the settings',
            )
        for name, key in TIMEOUTS.items():
            if name not in role.settings:
                continue
            if getattr(role, key) is not None:
                yield (*place, "settings", name), f"also set by this role's {key}: remove one of them"
            elif application and APPLICATION_TIMEOUTS[key] in inventory.postgresql.model_fields_set:
                other = f"postgresql.{APPLICATION_TIMEOUTS[key]}"
                yield (*place, "settings", name), f"also set by {other}: remove one of them"


def _check_settings(
    inventory: Inventory,
    place: Loc,
    settings: Mapping[str, Setting],
    more: Mapping[str, str],
    application: bool,
) -> Iterator[Violation]:
    refused = {**FORBIDDEN_SESSION_SETTINGS, **more}
    for name, value in settings.items():
        where = (*place, "settings", name)
        if value is None:
            continue
        if name in refused:
            yield where, f"cannot be set here: {refused[name]}"
        elif name == "synchronous_commit" and application and _can_lose_commits(inventory, value):
            yield where, _describe_commit_loss(value)
        elif isinstance(value, str) and "." not in name:
            try:
                normalize_parameter_units(value)
            except ValueError as error:
                yield where, str(error)


@rule("roles", "versions.postgresql")
def check_memberships(inventory: Inventory) -> Iterator[Violation]:
    """Memberships must name known roles, must not lead to superuser privileges, and must not form a cycle."""
    c = inventory.cluster
    known = {c.app_user, *(role.name for role in inventory.roles)}
    above = {role.name: set(role.member_of) for role in inventory.roles}
    for index, role in enumerate(inventory.roles):
        yield from _find_duplicates(("roles", index, "member_of"), role.member_of)
        for position, group in enumerate(role.member_of):
            place: Loc = ("roles", index, "member_of", position)
            if group in SUPERUSER_EQUIVALENT_ROLES or group == c.superuser:
                yield place, f"members of {group} can become superuser"
            elif since := NEWER_PREDEFINED_ROLES.get(group):
                if inventory.versions.postgresql < since:
                    yield place, f"{group} requires PostgreSQL {since} or newer"
            elif group not in known | ALLOWED_PREDEFINED_ROLES:
                yield (
                    place,
                    f"{_describe_unknown_role(group, known)}, or a predefined role: "
                    f"{_format_names(ALLOWED_PREDEFINED_ROLES)}",
                )
            elif role.name in _transitive_memberships(group, above):
                yield place, f"{role.name} would be a member of itself"


def _transitive_memberships(start: str, above: dict[str, set[str]]) -> set[str]:
    found, todo = {start}, [start]
    while todo:
        more = above.get(todo.pop(), set()) - found
        found |= more
        todo += more
    return found


@rule("roles", "databases")
def check_grants(inventory: Inventory) -> Iterator[Violation]:
    """Grants must name a known database or schema, only once, with an access level that applies to it."""
    schemas = {database.name: {"public", *database.schemas} for database in inventory.all_databases}
    schemas[inventory.cluster.database].add(inventory.cluster.app_user)
    owners = {database.name: inventory.owner_of(database) for database in inventory.all_databases}
    for index, role in enumerate(inventory.roles):
        yield from _find_duplicates(("roles", index, "grants"), (grant.on for grant in role.grants))
        for position, grant in enumerate(role.grants):
            place: Loc = ("roles", index, "grants", position)
            database, _, schema = grant.on.partition(".")
            if database not in schemas:
                names = _format_names(schemas)
                yield (*place, "on"), f'no database "{database}" in this inventory, expected one of {names}'
            elif schema and schema not in schemas[database]:
                names = ", ".join(sorted(schemas[database]))
                yield (
                    (*place, "on"),
                    f'no schema "{schema}" of {database} in this inventory, expected one of {names}',
                )
            elif owners.get(database) == role.name:
                yield (*place, "on"), f"{role.name} owns {database} and already has all privileges on it"
            allowed = SCHEMA_ACCESS_LEVELS if schema else DATABASE_ACCESS_LEVELS
            if grant.access not in allowed:
                where = "on a schema" if schema else "on a database"
                yield (*place, "access"), f"expected one of {', '.join(allowed)} {where}, got {grant.access}"


# --- Change data capture ---


@rule("databases")
def check_publications(inventory: Inventory) -> Iterator[Violation]:
    """A publication has a unique name in its database, and either lists its contents or has all tables."""
    for index, database in enumerate(inventory.databases):
        place: Loc = ("databases", index, "publications")
        yield from _find_duplicates(place, (each.name for each in database.publications))
        for position, each in enumerate(database.publications):
            if each.all_tables == bool(each.tables or each.schemas):
                yield (*place, position), "expected either all_tables: true, or a list of tables or schemas"
            yield from _find_duplicates((*place, position, "tables"), each.tables)
            yield from _find_duplicates((*place, position, "schemas"), each.schemas)


@rule("databases", "db")
def check_slots(inventory: Inventory) -> Iterator[Violation]:
    taken = {member_slot_name(host.name): f"the slot of db host {host.name}" for host in inventory.db}
    for index, database in enumerate(inventory.databases):
        for position, slot in enumerate(database.slots):
            if slot.name in taken:
                yield ("databases", index, "slots", position, "name"), f'"{slot.name}" is {taken[slot.name]}'
            taken.setdefault(slot.name, f"already a slot of database {database.name}")


# --- Firewall ---


@rule("prepare.allowed_clients")
def check_allowed_clients_not_all_addresses(inventory: Inventory) -> Iterator[Violation]:
    """The allowed clients must not add up to all addresses, which restricts nothing and which nft rejects."""
    for version in _fully_covered_ip_versions(inventory.prepare.allowed_clients or ()):
        yield (
            ("prepare", "allowed_clients"),
            f"these networks together cover every IPv{version} address: to allow everyone, omit the key (null)",
        )


@rule("roles")
def check_direct_from_not_all_addresses(inventory: Inventory) -> Iterator[Violation]:
    listed: list[str] = []
    for index, role in enumerate(inventory.roles):
        listed += role.direct_from
        if role.direct_from and any(_fully_covered_ip_versions(listed)):
            yield (
                ("roles", index, "direct_from"),
                "together with those of earlier roles, these networks cover every IPv4 address: list narrower ones",
            )
            return


def _fully_covered_ip_versions(networks: Iterable[str]) -> list[int]:
    listed = [ip_network(text) for text in networks]
    four = collapse_addresses(each for each in listed if isinstance(each, IPv4Network))
    six = collapse_addresses(each for each in listed if isinstance(each, IPv6Network))
    return [4 for each in four if each.prefixlen == 0] + [6 for each in six if each.prefixlen == 0]


@rule("prepare.allowed_clients", "prepare.firewall")
def check_allowed_clients_has_firewall(inventory: Inventory) -> Iterator[Violation]:
    """An allow list that is not enforced would give a false sense of security."""
    if inventory.prepare.allowed_clients is not None and inventory.prepare.firewall != "managed":
        yield (
            ("prepare", "allowed_clients"),
            "is not enforced while prepare.firewall is off: set firewall: managed, or remove the list",
        )


# --- Monitoring ---


@rule("monitoring", "prepare.firewall", "db", "proxies")
def check_monitoring(inventory: Inventory) -> Iterator[Violation]:
    """`scrape_from` requires the firewall, `server` must be a proxy, and `receivers` requires `server`."""
    section = inventory.monitoring
    if section is None:
        return
    if section.scrape_from and inventory.prepare.firewall != "managed":
        yield (
            ("monitoring", "scrape_from"),
            "is not enforced while prepare.firewall is off: set firewall: managed, or leave the list empty",
        )
    for version in _fully_covered_ip_versions(section.scrape_from):
        yield (
            ("monitoring", "scrape_from"),
            f"these networks together cover every IPv{version} address: list narrower ones",
        )
    if section.server and inventory.is_db(section.server) and not inventory.is_proxy(section.server):
        yield (
            ("monitoring", "server"),
            f'"{section.server}" is a db host, whose memory PostgreSQL needs: use a proxy',
        )
    elif section.server is not None and inventory.monitoring_host is None:
        names = ", ".join(host.name for host in inventory.proxies)
        yield (
            ("monitoring", "server"),
            f'no proxy "{section.server}" in this inventory, expected one of {names}',
        )
    elif section.server is None and section.receivers is not None:
        yield (
            ("monitoring", "receivers"),
            "alerts cannot be sent without monitoring.server: set it to a proxy",
        )
    if section.heartbeat and "://" in section.heartbeat:
        yield ("monitoring", "heartbeat"), "the URL is a secret: put it in a file, and name that file here"
    elif section.heartbeat and not section.receivers:
        yield ("monitoring", "heartbeat"), "requires monitoring.receivers, without which no alert is sent"


# --- PgBouncer processes ---


@rule("pgbouncer", "databases", "roles", "cluster.database")
def check_pools_suffice_for_processes(inventory: Inventory) -> Iterator[Violation]:
    """Each process needs its share of every pool, and together they must not exceed it."""
    own = inventory.pgbouncer
    if own.processes == 1:
        return

    def check(place: Loc, size: int | None, per_process: int) -> Iterator[Violation]:
        least = per_process * own.processes
        if size is not None and size < least:
            yield (
                place,
                f"expected {least} or more, because pgbouncer.processes is {own.processes}, got {size}",
            )

    yield from check(("pgbouncer", "pool_size"), own.pool_size, MIN_WRITE_POOL_SIZE)
    yield from check(("pgbouncer", "read_pool_size"), own.read_pool_size, MIN_READ_POOL_SIZE)
    sharing = sum(database.pool_size is None for database in inventory.other_databases)
    shared = sharing * (MIN_WRITE_POOL_SIZE + MIN_READ_POOL_SIZE)
    yield from check(("pgbouncer", "shared_connections"), own.shared_connections, shared)
    for index, database in enumerate(inventory.databases):
        yield from check(("databases", index, "pool_size"), database.pool_size, MIN_WRITE_POOL_SIZE)
    for index, role in enumerate(inventory.roles):
        yield from check(("roles", index, "connection_limit"), role.connection_limit, len(inventory.proxies))


@rule("pgbouncer.processes", "ports", "ssh.port")
def check_process_metrics_ports(inventory: Inventory) -> Iterator[Violation]:
    """The exporters of the further processes use the ports after `ports.pgbouncer_metrics`."""
    if inventory.monitoring is None:
        return
    users = {port: f"ports.{key}" for key, port in inventory.ports}
    users |= {inventory.ssh_settings_for(host).port or SSH_PORT: "SSH" for host in inventory.proxies}
    for process in pooler_processes(inventory.pgbouncer.processes)[1:]:
        port = process.metrics_port(inventory.ports.pgbouncer_metrics)
        needs = f"PgBouncer process {process.number} needs port {port} for its metrics"
        if port in users:
            yield ("ports", "pgbouncer_metrics"), f"{needs}, which is already used by {users[port]}"
        elif port > 65535:
            yield ("ports", "pgbouncer_metrics"), f"{needs}, which is out of range"


# --- Memory limits of HAProxy and PgBouncer ---
# The kernel kills a process that reaches its limit, which drops all its connections, so the limit must cover as many
# connections as the process accepts. Kernel socket buffers count towards the limit.


MB = 1 << 20
DEFAULT_MEMORY_LIMIT = 1024 * MB
"""The memory limit of each service if the inventory sets none and its connections need no more."""
BASE_MEMORY = 64 * MB
"""Bytes that a service needs without connections. Measured: HAProxy 3.0.11 uses 6 MB with 2 threads and 24 MB with
64, its default maximum; PgBouncer 1.24.1 uses 3 MB; executable and libraries add 20 MB to each. The rest is for
health checks, tmpfs (at most 4 MB) and prepared statements."""
HAPROXY_BYTES_PER_CONNECTION = (1 << 30) // 20_000
"""Bytes per HAProxy connection with full buffers, including the kernel's: 20,000 per GB (HAProxy's starter guide,
3.6 Sizing). HAProxy's own share is two buffers of `tune.bufsize`, 16 kB each. Measured when idle: 3.4 kB."""
PGBOUNCER_BYTES_PER_CONNECTION = 64 * 1024
"""Bytes per PgBouncer connection. Measured idle with TLS: 23 kB for a client connection (1.2 kB without TLS), 56 kB
for a server connection (PgBouncer 1.24.1, OpenSSL 3.5.9). Traffic adds `pkt_buf` (4 kB) and two TLS records (17 kB
each), but never on all connections at once: they are freed again (SSL_MODE_RELEASE_BUFFERS in libusual's tls.c)."""


@rule("haproxy.max_connections", "haproxy.memory_limit")
def check_haproxy_memory_limit(inventory: Inventory) -> Iterator[Violation]:
    own = inventory.haproxy
    of = f"max_connections ({own.max_connections})"
    yield from _check_memory_limit("haproxy", own.memory_limit, _haproxy_required_memory(inventory), of)


@rule(
    "pgbouncer.memory_limit",
    "pgbouncer.processes",
    "pgbouncer.max_client_connections",
    "pgbouncer.pool_size",
    "pgbouncer.reserve_pool_size",
    "pgbouncer.read_pool_size",
    "pgbouncer.shared_connections",
    "databases",
)
def check_pgbouncer_memory_limit(inventory: Inventory) -> Iterator[Violation]:
    own = inventory.pgbouncer
    of = f"max_client_connections ({own.required_clients}) and pools"
    yield from _check_memory_limit("pgbouncer", own.memory_limit, _pgbouncer_required_memory(inventory), of)


def haproxy_memory_limit(inventory: Inventory) -> int:
    """Return each HAProxy's memory limit in bytes; 0 means no limit."""
    return _effective_memory_limit(inventory.haproxy.memory_limit, _haproxy_required_memory(inventory))


def pgbouncer_memory_limit(inventory: Inventory) -> int:
    """Return each PgBouncer's memory limit in bytes; 0 means no limit."""
    own = inventory.pgbouncer
    computed = max(own.processes * DEFAULT_MEMORY_LIMIT, _pgbouncer_required_memory(inventory))
    return _effective_memory_limit(own.memory_limit, computed)


def _effective_memory_limit(given: int | None, needed: int) -> int:
    return max(DEFAULT_MEMORY_LIMIT, needed) if given is None else given


def _haproxy_required_memory(inventory: Inventory) -> int:
    """Return enough for two workers: after a reload, the old one keeps its connections until `drain_timeout`."""
    return _round_up_to_mb(
        2 * (BASE_MEMORY + inventory.haproxy.max_connections * HAPROXY_BYTES_PER_CONNECTION)
    )


def _pgbouncer_required_memory(inventory: Inventory) -> int:
    """Return enough for the clients and pools; a reload does not start a second process."""
    own = inventory.pgbouncer
    clients = own.processes * clients_per_process(own.required_clients, own.processes)
    servers = pgbouncer_server_connections(inventory)
    return _round_up_to_mb(own.processes * BASE_MEMORY + (clients + servers) * PGBOUNCER_BYTES_PER_CONNECTION)


def _round_up_to_mb(size: int) -> int:
    return -(-size // MB) * MB


def _check_memory_limit(section: str, limit: int | None, needed: int, of: str) -> Iterator[Violation]:
    if limit is not None and 0 < limit < needed:
        yield (
            (section, "memory_limit"),
            f"expected {format_exact_size(needed)} or more for {of}, got {format_exact_size(limit)}: raise "
            "the limit, allow fewer "
            "connections, or omit the key to have it computed; 0 means no limit",
        )


def max_pgbouncer_connections(inventory: Inventory) -> int:
    """Return the client and server connections that one PgBouncer must be able to hold."""
    return inventory.pgbouncer.required_clients + pgbouncer_server_connections(inventory)


def pgbouncer_server_connections(inventory: Inventory) -> int:
    """Return the maximum number of server connections of one PgBouncer.

    Includes an allowance for the pools of a few databases that are not in the inventory.
    """
    own = inventory.pgbouncer
    listed = own.read_pool_size + pooled_connections(inventory)
    return 10 * (own.pool_size + own.reserve_pool_size) + listed


# --- Names, versions, timers, PostgreSQL parameters and mounts ---


SUPPORTED_POSTGRESQL = (16, 17, 18, 19)
OLDEST_COMPONENTS = {
    17: {"pgvector": "0.7.4"},
    18: {"pgvector": "0.8.1", "patroni": "4.0.7"},
    19: {"pgvector": "0.8.6", "patroni": "4.1.6", "pgbackrest": "2.60.0"},
}
"""By major version of PostgreSQL: the oldest versions that support it, by their key under `versions`."""
OLDEST_PATRONI = "3.3.6"
"""The oldest version that kbpg installs. tests/patroni runs every release since."""

PATRONI_MINIMUMS = {
    "max_wal_senders": 3,
    "max_replication_slots": 4,
    "max_worker_processes": 2,
    "max_locks_per_transaction": 32,
    "max_prepared_transactions": 0,
}
"""From `CMDLINE_OPTIONS` in patroni/postgresql/config.py; Patroni replaces a lower value with its default."""

WAL_LEVELS = ("replica", "logical")
"""The `wal_level` values that `CMDLINE_OPTIONS` allows; Patroni replaces any other with its default."""

CONTAINER_DIRECTORIES = ("/var/lib/postgresql", "/var/lib/raft", "/var/run")
"""Directories that the Patroni container uses, which a mount must not hide (steps/node.py)."""

SHUTDOWN_SECONDS = 1
"""Seconds that a primary needs to stop PostgreSQL after giving up the lock, as in on_host/node/watchdog.py."""

FIXED_HNSW = (0, 8, 2)
"""pgvector 0.6.0 to 0.8.1 overflow a buffer in parallel HNSW builds (CVE-2026-3172), fixed in 0.8.2."""


@rule("timers.ttl", "timers.loop_wait", "timers.retry_timeout")
def check_timers(inventory: Inventory) -> Iterator[Violation]:
    t = inventory.timers
    needed = t.loop_wait + 2 * t.retry_timeout
    if needed > t.ttl:
        yield (
            ("timers", "ttl"),
            f"Patroni requires loop_wait + 2 * retry_timeout <= ttl, got {t.loop_wait} + 2 * {t.retry_timeout} "
            f"= {needed} > {t.ttl}",
        )


@rule("timers.stall_timeout")
def check_stall_timeout(inventory: Inventory) -> Iterator[Violation]:
    if 0 < (seconds := inventory.timers.stall_timeout) < 10:
        yield (
            ("timers", "stall_timeout"),
            f"expected 0 or at least 10, got {seconds}: a busy disk can take that long",
        )


@rule("haproxy.replica_max_delay")
def check_replica_max_delay(inventory: Inventory) -> Iterator[Violation]:
    if 0 < (seconds := inventory.haproxy.replica_max_delay) < 5:
        yield (
            ("haproxy", "replica_max_delay"),
            f"expected 0 or at least 5, got {seconds}: it is not measured that exactly",
        )


@rule("timers.ttl", "timers.loop_wait", "timers.retry_timeout", "prepare.max_clock_skew")
def check_max_clock_skew(inventory: Inventory) -> Iterator[Violation]:
    """The primary and the Raft leader each compute the leader lock's expiry from their own clock."""
    t, skew = inventory.timers, inventory.prepare.max_clock_skew
    margin = t.ttl - t.loop_wait - t.retry_timeout - SHUTDOWN_SECONDS
    if t.ttl < UNPATCHED_MIN_TTL and skew > margin:
        yield (
            ("prepare", "max_clock_skew"),
            f"expected {margin} or less with a ttl of {t.ttl} s, got {skew:g}: a replica could be promoted before "
            "the old primary has stopped",
        )


@rule("timers.ttl", "build.patch_patroni")
def check_unpatched_patroni_ttl(inventory: Inventory) -> Iterator[Violation]:
    if not inventory.build.patch_patroni and inventory.timers.ttl < UNPATCHED_MIN_TTL:
        yield (
            ("build", "patch_patroni"),
            f"unpatched Patroni needs a ttl of {UNPATCHED_MIN_TTL} s or more, got {inventory.timers.ttl}: "
            "set failover: fast, or build.patch_patroni: auto",
        )


@rule()
def check_reserved_role_names(inventory: Inventory) -> Iterator[Violation]:
    c = inventory.cluster
    for key, value in (("superuser", c.superuser), ("app_user", c.app_user)):
        if value in RESERVED_ROLES:
            yield ("cluster", key), f'"{value}" is reserved: {RESERVED_ROLES[value]}'
    if c.app_user == "postgres":
        yield (
            ("cluster", "app_user"),
            '"postgres" is reserved: by convention it is a superuser, not an application role',
        )


@rule("cluster.superuser", "cluster.app_user")
def check_app_user_is_not_superuser(inventory: Inventory) -> Iterator[Violation]:
    if inventory.cluster.superuser == inventory.cluster.app_user:
        yield (
            ("cluster", "app_user"),
            "must differ from cluster.superuser: the application must not be a superuser",
        )


@rule()
def check_application_database_name(inventory: Inventory) -> Iterator[Violation]:
    name = inventory.cluster.database
    if name in RESERVED_DATABASES:
        yield ("cluster", "database"), f'"{name}" is reserved: {RESERVED_DATABASES[name]}'
    elif long := database_name_length_error(name):
        yield ("cluster", "database"), long


@rule()
def check_postgresql_version(inventory: Inventory) -> Iterator[Violation]:
    version = inventory.versions.postgresql
    if version not in SUPPORTED_POSTGRESQL:
        yield ("versions", "postgresql"), f"expected 16, 17, 18 or 19, got {version}"


@rule("versions.postgresql")
def check_components_support_postgresql(inventory: Inventory) -> Iterator[Violation]:
    major = inventory.versions.postgresql
    for key, oldest in OLDEST_COMPONENTS.get(major, {}).items():
        if key == "pgbackrest" and not inventory.backup:
            continue
        version = getattr(inventory.versions, key)
        if version_tuple(version) < version_tuple(oldest):
            yield ("versions", key), f"expected {oldest} or newer for PostgreSQL {major}, got {version}"


@rule()
def check_patroni_version(inventory: Inventory) -> Iterator[Violation]:
    text = inventory.versions.patroni
    if version_tuple(text) < version_tuple(OLDEST_PATRONI):
        yield ("versions", "patroni"), f"expected {OLDEST_PATRONI} or newer, got {text}"
    elif version_tuple(text)[0] > 4:
        yield (
            ("versions", "patroni"),
            f"expected 3.3 or 4.x, got {text}: newer versions are not supported and may lack Raft",
        )


@rule("haproxy.check_interval", "haproxy.check_fast_interval")
def check_haproxy_intervals(inventory: Inventory) -> Iterator[Violation]:
    h = inventory.haproxy
    if h.check_fast_interval > h.check_interval:
        yield (
            ("haproxy", "check_fast_interval"),
            f"expected no more than check_interval ({h.check_interval}), got {h.check_fast_interval}",
        )


@rule("versions.pgvector", "postgresql.parameters.max_parallel_maintenance_workers")
def check_parallel_hnsw_builds(inventory: Inventory) -> Iterator[Violation]:
    workers = inventory.postgresql.parameters.get("max_parallel_maintenance_workers")
    version = inventory.versions.pgvector
    if workers is not None and str(workers) != "0" and (0, 6) <= version_tuple(version) < FIXED_HNSW:
        yield (
            ("postgresql", "parameters", "max_parallel_maintenance_workers"),
            f"must stay 0 with pgvector {version}: before 0.8.2 parallel HNSW builds overflow a buffer "
            "(CVE-2026-3172)",
        )


@rule("cluster.synchronous", "postgresql.parameters.synchronous_commit")
def check_synchronous_commit(inventory: Inventory) -> Iterator[Violation]:
    value = inventory.postgresql.parameters.get("synchronous_commit", "on")
    if _can_lose_commits(inventory, value):
        yield ("postgresql", "parameters", "synchronous_commit"), _describe_commit_loss(value)


def _can_lose_commits(inventory: Inventory, value: Setting) -> bool:
    weak = str(value).lower() in {"off", "local", "false", "0", "no"}
    return weak and inventory.cluster.synchronous != "off"


def _describe_commit_loss(value: Setting) -> str:
    return (
        f'"{str(value).lower()}" can lose acknowledged commits in a failover: if that is intended, '
        "set cluster.synchronous to off"
    )


@rule("postgresql.parameters.wal_level")
def check_wal_level(inventory: Inventory) -> Iterator[Violation]:
    value = inventory.postgresql.parameters.get("wal_level")
    where = ("postgresql", "parameters", "wal_level")
    if value == "replica" and any(each.slots or each.publications for each in inventory.databases):
        yield where, "slots and publications need logical: remove this setting"
    elif value is not None and value not in WAL_LEVELS:
        why = ": replication would not work" if value == "minimal" else ""
        yield where, f"expected replica or logical, got {format_value(value)}{why}"


@rule("postgresql.parameters")
def check_parameter_minimums(inventory: Inventory) -> Iterator[Violation]:
    for name, minimum in PATRONI_MINIMUMS.items():
        value = inventory.postgresql.parameters.get(name)
        if value is None:
            continue
        where: Loc = ("postgresql", "parameters", name)
        if isinstance(value, bool) or not str(value).isdecimal():
            yield where, f"expected a whole number, got {format_value(value)}"
        elif int(value) < minimum:
            yield where, f"expected {minimum} or more, got {value}: Patroni ignores lower values"


@rule("postgresql.parameters.track_commit_timestamp")
def check_track_commit_timestamp(inventory: Inventory) -> Iterator[Violation]:
    """Reject values that Patroni's parse_bool cannot parse: it would silently leave the setting off."""
    value = inventory.postgresql.parameters.get("track_commit_timestamp")
    if value is not None and str(value).lower() not in ("on", "true", "yes", "1", "off", "false", "no", "0"):
        yield (
            ("postgresql", "parameters", "track_commit_timestamp"),
            f"expected on or off, got {format_value(value)}",
        )


@rule("cluster.base_dir", "postgresql.mounts")
def check_mounts(inventory: Inventory) -> Iterator[Violation]:
    seen = set[str]()
    for number, path in enumerate(inventory.postgresql.mounts):
        where: Loc = ("postgresql", "mounts", number)
        if path in seen:
            yield where, f"{path} is listed twice"
        elif why := _mount_path_error(inventory, path):
            yield where, why
        seen.add(path)


def _mount_path_error(inventory: Inventory, path: str) -> str | None:
    """Return why `path` cannot be mounted into PostgreSQL's container at the same path, or None if it can."""
    if why := _base_dir_overlap_error(inventory, path):
        return why
    hidden = next((each for each in CONTAINER_DIRECTORIES if paths_overlap(path, each)), None)
    return f"{path} would hide {hidden} in the container: use a path such as /srv/backup" if hidden else None


def _base_dir_overlap_error(inventory: Inventory, path: str) -> str | None:
    own = inventory.cluster.base_dir
    if paths_overlap(path, own):
        return f"expected a directory that does not overlap cluster.base_dir ({own}), got {path}"
    return None


# --- Backups ---


MAX_REPOSITORIES = 4
ARCHIVE_PARAMETERS = ("archive_mode", "archive_command", "archive_library", "archive_timeout")
"""PostgreSQL settings that `backup:` manages."""
_ARCHIVE_PARAMETER_HINTS = {
    "archive_command": "; WAL that it has already archived stays where it is, see docs/backup.md",
    "archive_timeout": " (backup.archive_timeout)",
}


@rule("backup")
def check_repositories(inventory: Inventory) -> Iterator[Violation]:
    """There must be one to four repositories, one per type, each with the keys of its type."""
    if inventory.backup is None:
        return
    place: Loc = ("backup", "repositories")
    listed = inventory.backup.repositories
    if not listed:
        yield place, 'expected at least one, such as "- type: host", which uses the disk of the last proxy'
    elif len(listed) > MAX_REPOSITORIES:
        yield place, f"expected at most {MAX_REPOSITORIES}, got {len(listed)}"
    seen = set[str]()
    for index, repository in enumerate(listed):
        if repository.type in seen:
            yield (
                (*place, index, "type"),
                f"there is already a repository of type {repository.type}: only one per type is allowed",
            )
        seen.add(repository.type)
        for key, text in _repository_key_errors(repository):
            yield (*place, index, key), text
    if inventory.backup.stream_wal and "host" not in seen:
        yield ("backup", "stream_wal"), "requires a repository of type host, whose proxy receives the WAL"
    if inventory.backup.from_replica and not any(
        each.allows_replica_backups for each in inventory.backup.repositories
    ):
        yield (
            ("backup", "from_replica"),
            "requires a repository of another type than host, such as s3 or sftp",
        )


def _repository_key_errors(repository: Repository) -> Iterator[tuple[str, str]]:
    """Yield an error for each key that is missing, or not allowed for this repository type."""
    needed, possible = REPOSITORY_KEYS[repository.type]
    for key, field in Repository.model_fields.items():
        given = key != "type" and getattr(repository, key) != field.default
        if key in needed and not given:
            yield key, f"missing: required for a repository of type {repository.type}"
        elif given and key not in (*needed, *possible):
            owners = " or ".join(
                kind for kind, (must, may) in REPOSITORY_KEYS.items() if key in (*must, *may)
            )
            yield key, f"applies to repositories of type {owners}, not {repository.type}"
    if len(repository.fingerprint) > 1:
        yield (
            "fingerprint",
            "expected only one: that of the server's ECDSA key, or of its Ed25519 key if it has no ECDSA key",
        )


@rule("backup", "db", "proxies", "cluster.base_dir")
def check_repository_locations(inventory: Inventory) -> Iterator[Violation]:
    """A `host` repository must be on a proxy and outside base_dir; a `directory` repository must be mountable."""
    for index, repository in enumerate(inventory.backup.repositories if inventory.backup else ()):
        place: Loc = ("backup", "repositories", index)
        if repository.type == "host" and repository.host:
            name = repository.host
            if inventory.is_db(name) and not inventory.is_proxy(name):
                yield (
                    (*place, "host"),
                    f'"{name}" is a db host, and backups must survive its loss: use a proxy',
                )
            elif not inventory.is_proxy(name):
                yield (*place, "host"), f'no proxy "{name}" in this inventory'
        if repository.type in ("host", "directory") and repository.path:
            unfit = _base_dir_overlap_error if repository.type == "host" else _mount_path_error
            try:
                why = unfit(inventory, validate_base_dir(repository.path))
            except ValueError as error:
                why = str(error)
            if why:
                yield (*place, "path"), why


@rule("backup.keep", "backup.full_every", "backup.restore_test_every")
def check_backup_intervals(inventory: Inventory) -> Iterator[Violation]:
    """Retention must cover the interval between full backups, and restore tests need time to finish."""
    backup = inventory.backup
    if backup is None:
        return
    if backup.keep < backup.full_every:
        yield (
            ("backup", "keep"),
            f"expected full_every ({_format_days(backup.full_every)}) or more, got {_format_days(backup.keep)}",
        )
    if 0 < backup.restore_test_every < HOUR:
        yield (
            ("backup", "restore_test_every"),
            f"expected an hour or more, or 0 for never, got {backup.restore_test_every} s: write days as 7d",
        )


def _format_days(seconds: int) -> str:
    return f"{round(seconds / DAY, 2):g}d"


@rule("backup")
def check_archive_parameters_unset(inventory: Inventory) -> Iterator[Violation]:
    """Archiving settings that `backup:` manages must not also be set under `postgresql.parameters`."""
    for name in ARCHIVE_PARAMETERS if inventory.backup else ():
        if name in inventory.postgresql.parameters:
            more = _ARCHIVE_PARAMETER_HINTS.get(name, "")
            yield ("postgresql", "parameters", name), f"remove it, because the backup section sets it{more}"


rule("access.ldap.servers", "access.ldap.user_dn", "access.ldap.ca_file", "roles", "databases", "tls.mode")(
    check_access
)


def find_violations(inventory: Inventory, wrong: Iterable[Loc] = ()) -> Iterator[Violation]:
    """Yield the path and message of every rule violation.

    `wrong` are paths already known to be invalid. Rules that read them are skipped, and they get no further errors.
    """
    bad = set(wrong)
    for needs, check in ALL_RULES:
        if not any(need[:length] in bad for need in needs for length in range(1, len(need) + 1)):
            yield from (found for found in check(inventory) if found[0] not in bad)
