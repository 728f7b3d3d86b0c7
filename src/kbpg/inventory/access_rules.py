"""The cluster's access rules, as the records of pg_hba.conf and of PgBouncer's HBA file (docs/access.md).

PostgreSQL sees a proxy's address in place of its client's, so only PgBouncer can check a client's network. A role
whose rule PgBouncer enforces is admitted from the proxies only with a proxy's own certificate, which PgBouncer
presents and HAProxy's clients do not have.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from kbpg.inventory.access import RoleAccess
from kbpg.inventory.hba import (
    ALL,
    CERT,
    EVERYWHERE,
    LDAP,
    REJECT,
    REPLICATION,
    SCRAM,
    HbaRecord,
    parse_record,
)
from kbpg.inventory.model import Inventory, OwnRole
from kbpg.inventory.types import DRILL_DATABASE, LOOPBACK, METRICS_ROLE, STREAM_ROLE, read_only_database_name

NODE_ROLES = {"replicator": REPLICATION, "rewind_user": "postgres"}
"""The roles that only the nodes log in as, with their databases."""
POOLER_MAP = "kbpg_pgbouncer"
POOLER_BY_CA, POOLER_BY_NAME = "clientcert=verify-ca", f"map={POOLER_MAP}"
"""The options of the records that admit only PgBouncer."""
LOCKED_WITH_SQL = "@/run/pgbouncer/locked_roles"
"""Includes the certificate roles that may no longer log in, which templates/pgbouncer/logins.sh writes."""


def admitted_db_addresses(inventory: Inventory) -> list[str]:
    """Return the addresses from which PostgreSQL accepts replication and administration."""
    return [host.address for site in inventory.sites for host in site.db]


def admitted_proxies(inventory: Inventory) -> dict[str, str]:
    """Return the address, by host name, of each proxy from which PostgreSQL accepts applications."""
    return {host.name: host.address for site in inventory.sites for host in site.proxies}


# --- Roles ---


def restricted_roles(inventory: Inventory) -> list[OwnRole]:
    return [role for role in inventory.roles if role.access.is_restricted]


def access_of(inventory: Inventory, name: str) -> RoleAccess:
    return next((role.access for role in inventory.roles if role.name == name), RoleAccess())


def default_database(inventory: Inventory, name: str) -> str:
    """Return the application database if the role may use it, or else the first that it may."""
    own = inventory.cluster.database
    allowed = access_of(inventory, name).databases
    return allowed[0] if allowed and own not in allowed else own


def database_of_role(inventory: Inventory, name: str) -> str:
    """Return a database that the role or one of its groups owns, or else has a grant on, and that it may use."""
    groups = groups_of(inventory, name)
    candidates: list[str] = []
    for holders in ({name}, groups):
        candidates += [each.name for each in inventory.all_databases if inventory.owner_of(each) in holders]
        grants = (grant for role in inventory.roles if role.name in holders for grant in role.grants)
        candidates += [grant.on.partition(".")[0] for grant in grants if grant.access != "none"]
    allowed = access_of(inventory, name).databases or candidates
    return next((each for each in candidates if each in allowed), default_database(inventory, name))


def application_needs_pooler(inventory: Inventory) -> bool:
    return not access_of(inventory, inventory.cluster.app_user).allows_unpooled


def allows_pooled(role: OwnRole) -> bool:
    """PgBouncer has no LDAP before 1.25, and its auth_query leaves out replication roles."""
    return role.access.method != LDAP and not role.replication


def pooler_only_roles(inventory: Inventory) -> list[OwnRole]:
    """Return the roles for which PgBouncer must present its certificate."""
    return [role for role in inventory.roles if allows_pooled(role) and not role.access.allows_unpooled]


def roles_mapped_to_pooler(inventory: Inventory) -> list[str]:
    """Return the roles for which PostgreSQL checks the name in PgBouncer's certificate instead of a password.

    PgBouncer has no password after a certificate login, and the user's own CA may also sign for other machines.
    """
    roles = pooler_only_roles(inventory)
    return [role.name for role in roles if role.access.method == CERT or inventory.tls.certificates]


def certificate_roles(inventory: Inventory) -> list[str]:
    return [role.name for role in inventory.roles if role.access.method == CERT]


def groups_of(inventory: Inventory, name: str) -> frozenset[str]:
    """Return the roles of which the inventory makes this one a member, directly or not."""
    return all_groups({role.name: role.member_of for role in inventory.roles}, name)


def all_groups(direct_groups: Mapping[str, Iterable[str]], name: str) -> frozenset[str]:
    found = {name}
    while new := {group for member in found for group in direct_groups.get(member, ())} - found:
        found |= new
    return frozenset(found - {name})


def pooled_databases(inventory: Inventory) -> dict[str, str]:
    """Return the database behind each of PgBouncer's read-only names."""
    return {read_only_database_name(name): name for name in (*inventory.database_names, "postgres")}


def _databases(inventory: Inventory, role: OwnRole) -> tuple[str, ...]:
    if role.access.databases is None:
        return (ALL,)
    return (*role.access.databases, *([DRILL_DATABASE] if role.name == inventory.cluster.app_user else []))


def _role_record(role: OwnRole, kind: str, databases: tuple[str, ...], *rest: str) -> HbaRecord:
    return replace(HbaRecord(kind, databases, (role.name,), *rest), origin=f"roles[{role.name}].access")


def _locking_records(inventory: Inventory, databases: tuple[str, ...]) -> list[HbaRecord]:
    return [
        HbaRecord("host", databases, (name,), EVERYWHERE, REJECT) for name in inventory.access.locked_roles
    ]


# --- PostgreSQL ---


def is_for_pooler(record: HbaRecord) -> bool:
    return record.options in (POOLER_BY_CA, POOLER_BY_NAME)


def admits_pooler(record: HbaRecord | None) -> bool:
    """Return whether PgBouncer can log in under this record."""
    return record is not None and (is_for_pooler(record) or (record.method, record.options) == (SCRAM, ""))


def pg_hba_sections(inventory: Inventory, kind: str) -> Iterator[tuple[str, list[HbaRecord]]]:
    """Yield the records for TCP in order, in groups with a comment. `kind` is `hostssl` if TLS is required."""
    proxies = [f"{address}/32" for address in admitted_proxies(inventory).values()]
    yield (
        "Patroni and kbpg on this node; replication, pg_rewind and administration from the other nodes.",
        [
            HbaRecord(kind, (database,), (role,), f"{address}/32", SCRAM)
            for address in (LOOPBACK, *admitted_db_addresses(inventory))
            for role, database in {**NODE_ROLES, inventory.cluster.superuser: ALL}.items()
        ],
    )
    if inventory.backup and inventory.backup.stream_wal and (host := inventory.repository_host):
        yield (
            "The repository host streams WAL, and authenticates with its certificate.",
            [
                HbaRecord(
                    "hostssl",
                    (REPLICATION,),
                    (STREAM_ROLE,),
                    f"{host.address}/32",
                    CERT,
                    f"map={STREAM_ROLE}",
                )
            ],
        )
    for role in restricted_roles(inventory):
        yield f"The access rule of {role.name}.", list(_server_records(inventory, role, kind, proxies))
    if locking := _locking_records(inventory, (ALL, REPLICATION)):  # read by services/locked_roles.py
        yield (
            "These roles had an access rule, and are rejected until the inventory lists them again.",
            locking,
        )
    if custom := custom_records(inventory):
        closed = [HbaRecord("host", (ALL, REPLICATION), tuple(NODE_ROLES), each, REJECT) for each in proxies]
        yield "access.pg_hba, which cannot open the proxies to the nodes' own roles.", [*closed, *custom]
    yield (
        "Applications connect only through the proxies.",
        [
            HbaRecord(kind, (ALL,), roles, each, method)
            for each in proxies
            for roles, method in ((tuple(NODE_ROLES), REJECT), ((ALL,), SCRAM))
        ],
    )
    for role in inventory.roles:
        if role.direct_from and not role.access.is_restricted:
            own = role.name == METRICS_ROLE
            origin = f"roles[{role.name}].direct_from"
            what = "the metrics exporter on each node" if own else "a role with direct_from in the inventory"
            yield (
                f"Exception: {what}.",
                [
                    HbaRecord(kind, (ALL,), (role.name,), each, SCRAM, origin=origin)
                    for each in role.direct_from
                ],
            )


def pg_hba_records(inventory: Inventory, kind: str) -> list[HbaRecord]:
    return [record for _, records in pg_hba_sections(inventory, kind) for record in records]


def _server_records(
    inventory: Inventory, role: OwnRole, kind: str, proxies: list[str]
) -> Iterator[HbaRecord]:
    ldap = inventory.access.ldap if role.access.method == LDAP else None
    method = (LDAP, ldap.hba_options) if ldap else (SCRAM, "")
    encrypted = ldap or not role.access.allows_unpooled
    admit = partial(_role_record, role, "hostssl" if encrypted else kind, _databases(inventory, role))
    pooler = (
        (CERT, POOLER_BY_NAME) if role.name in roles_mapped_to_pooler(inventory) else (SCRAM, POOLER_BY_CA)
    )
    for proxy in proxies:
        if role.access.allows_unpooled:
            yield admit(proxy, *method)
        elif allows_pooled(role):
            yield admit(proxy, *pooler)
        else:  # direct_from may include the proxies
            yield _role_record(role, "host", (ALL,), proxy, REJECT)
    yield from (admit(network, *method) for network in role.direct_from)
    yield _role_record(role, "host", (ALL, REPLICATION), EVERYWHERE, REJECT)


def custom_records(inventory: Inventory) -> list[HbaRecord]:
    ldap = inventory.access.ldap
    found = []
    for index, record in enumerate(map(parse_record, inventory.access.pg_hba)):
        more = ldap.hba_options if ldap and record.method == LDAP else ""
        found.append(
            replace(record, options=f"{more} {record.options}".strip(), origin=f"access.pg_hba[{index}]")
        )
    return found


def has_group_lines(inventory: Inventory) -> bool:
    """Return whether memberships decide who is admitted."""
    return any(name.startswith("+") for record in custom_records(inventory) for name in record.roles)


def direct_networks(inventory: Inventory) -> list[str]:
    """Return the networks of the clients that connect to the db hosts themselves."""
    custom = [each.network for each in custom_records(inventory) if each.method != REJECT]
    own = [network for role in inventory.roles for network in role.direct_from]
    return [*own, *(network for network in custom if network != EVERYWHERE)]


# --- PgBouncer ---


def pgbouncer_auth_type(inventory: Inventory) -> str:
    return "hba" if restricted_roles(inventory) or inventory.access.locked_roles else SCRAM


def pgbouncer_records(inventory: Inventory) -> list[HbaRecord]:
    """Return the records for TCP. `client_tls_sslmode` decides whether TLS is required."""
    found = []
    if certificate_roles(inventory):
        found.append(HbaRecord("host", (ALL,), (LOCKED_WITH_SQL,), EVERYWHERE, REJECT))
    for role in restricted_roles(inventory):
        if allows_pooled(role):
            names = _databases(inventory, role)
            names += tuple(alias for alias, name in pooled_databases(inventory).items() if name in names)
            method = CERT if role.access.method == CERT else SCRAM
            found += [
                _role_record(role, "host", names, n, method) for n in role.access.networks or [EVERYWHERE]
            ]
            if role.access.networks and method == SCRAM:
                found += [
                    HbaRecord("host", names, (role.name,), f"{address}/32", SCRAM)
                    for address in _own_client_addresses(inventory, role)
                ]
        found.append(_role_record(role, "host", (ALL,), EVERYWHERE, REJECT))
    return [
        *found,
        *_locking_records(inventory, (ALL,)),
        HbaRecord("host", (ALL,), (ALL,), EVERYWHERE, SCRAM),
    ]


def _own_client_addresses(inventory: Inventory, role: OwnRole) -> list[str]:
    """Return where kbpg logs in as this role: to rotate a password, and as the application for checks and psql."""
    if role.name == inventory.cluster.app_user:
        found = [*(host.address for host in inventory.hosts), *filter(None, [inventory.cluster.virtual_ip])]
    else:
        found = [host.address for host in inventory.proxies]
    if inventory.pgbouncer.processes > 1:  # a rotation logs in to each process at its own loopback address
        found.append(LOOPBACK)
    return found
