"""Refuse access rules that cannot be enforced, or that would lock out replication or kbpg."""

from collections.abc import Iterator
from ipaddress import IPv4Network
from itertools import product

from kbpg.inventory import access_rules
from kbpg.inventory.hba import ALL, CERT, LDAP, REJECT, REPLICATION, SCRAM, Connection, first_match
from kbpg.inventory.model import Inventory, OwnRole
from kbpg.inventory.rules.registry import Violation, rule
from kbpg.inventory.types import DRILL_DATABASE, LOOPBACK, METRICS_ROLE, POOLER_ROLE, STREAM_ROLE

_NEEDS_DIRECTORY = "ldap requires the section access.ldap"


@rule("access.ldap.servers", "access.ldap.user_dn", "access.ldap.ca_file", "roles", "databases", "tls.mode")
def check_access(inventory: Inventory) -> Iterator[Violation]:
    for index, role in enumerate(inventory.roles):
        if role.access.is_restricted and (problem := next(_role_problems(inventory, role), None)):
            yield ("roles", index, "access"), problem
    problems = dict[int, str]()
    for index, problem in (*_lockouts(inventory), *_line_problems(inventory)):
        problems.setdefault(index, problem)
    yield from ((("access", "pg_hba", index), problem) for index, problem in problems.items())


def _role_problems(inventory: Inventory, role: OwnRole) -> Iterator[str]:
    access = role.access
    cluster = inventory.cluster
    if not role.login:
        yield "has no effect on a group role: members do not inherit it"
    if () in (access.databases, access.networks):
        yield "an empty list would allow nothing: remove the key to allow all, or set login: false"
    for name in access.databases or ():
        if name not in (*inventory.database_names, "postgres"):
            yield f"database {name} is not in the inventory"
    if role.name == cluster.app_user and (
        access.method != "scram"
        or role.replication
        or cluster.database not in (access.databases or [cluster.database])
    ):
        yield (
            f"would lock out kbpg, which logs in to {cluster.database} as {role.name} with its password: use another "
            f"role with member_of: [{role.name}]"
        )
    if inventory.tls.mode == "off" and (access.networks or access.method != "scram"):
        yield "networks, cert and ldap require tls: require"
    if access.method == LDAP and not inventory.access.ldap:
        yield _NEEDS_DIRECTORY
    if access.method == CERT and (role.direct_from or role.replication):
        yield "only PgBouncer checks client certificates, so cert cannot be used with direct_from or replication"
    if not (access.allows_unpooled or access_rules.allows_pooled(role) or role.direct_from):
        yield (
            "no port would admit this role: only PgBouncer sees a client's address, and it serves neither LDAP nor "
            "replication roles. Remove networks, or add direct_from"
        )
    for direct in role.direct_from:
        if access.networks and not any(
            IPv4Network(direct).subnet_of(IPv4Network(n)) for n in access.networks
        ):
            yield f"{direct} in direct_from is not within one of networks"


def _line_problems(inventory: Inventory) -> Iterator[tuple[int, str]]:
    for index, record in enumerate(access_rules.custom_records(inventory)):
        if record.method == LDAP and not inventory.access.ldap:
            yield index, _NEEDS_DIRECTORY
        if inventory.tls.mode == "require" and record.type != "hostssl" and record.method != REJECT:
            yield index, "would accept connections without TLS, against tls: require; use the type hostssl"
        # services/membership.py takes their lines for the cluster's hosts
        for name in access_rules.NODE_ROLES:
            if name in record.roles:
                yield index, f"{name} is reserved for the nodes: add a role with replication: true"
        for role in access_rules.restricted_roles(inventory):
            if role.name in record.roles:
                yield index, f"has no effect on {role.name}, whose own access rule comes first"


def _lockouts(inventory: Inventory) -> Iterator[tuple[int, str]]:
    """A line counts even where a built-in record precedes it, since it would not do what it says."""
    records = access_rules.custom_records(inventory)
    for purpose, login in _required_logins(inventory) if records else ():
        record = first_match(records, login)
        if record and (record.method != SCRAM or record.options):
            yield (
                records.index(record),
                f"would lock out {purpose}: it matches {login.role} from {login.address}, database {login.database}",
            )


def _required_logins(inventory: Inventory) -> Iterator[tuple[str, Connection]]:
    cluster, keeper = inventory.cluster, inventory.repository_host
    nodes = [*access_rules.admitted_db_addresses(inventory), LOOPBACK]
    proxies = list(access_rules.admitted_proxies(inventory).values())
    named = [name for record in access_rules.custom_records(inventory) for name in record.databases]
    databases = ["postgres", *(name for name in named if name not in (ALL, REPLICATION, "sameuser"))]
    needs = [
        *(("replication", role, [database], nodes) for role, database in access_rules.NODE_ROLES.items()),
        ("kbpg", cluster.superuser, databases, nodes),
        ("kbpg", cluster.superuser, ["postgres", cluster.database], proxies),
        ("PgBouncer", POOLER_ROLE, ["postgres"], proxies),
        ("kbpg", cluster.app_user, [cluster.database, DRILL_DATABASE], proxies),
    ]
    if inventory.has_metrics_role:
        needs.append(("monitoring", METRICS_ROLE, ["postgres", cluster.database], nodes))
    if inventory.backup and inventory.backup.stream_wal and keeper:
        needs.append(("replication", STREAM_ROLE, [REPLICATION], [keeper.address]))
    modes = [True] if inventory.tls.mode == "require" else [True, False]
    for purpose, role, names, addresses in needs:
        groups = access_rules.groups_of(inventory.with_metrics_role(), role)
        for database, address, tls in product(names, addresses, modes):
            yield purpose, Connection(role, database, address, tls, groups)
