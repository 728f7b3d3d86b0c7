"""Step 05: the application's role and database, pgvector on every node, and the inventory's databases and roles."""

from collections.abc import Iterator

from kbpg.credentials.scram import is_verifier
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Placed, Resource, Stage, State, on_each
from kbpg.inventory.access_rules import has_group_lines
from kbpg.inventory.model import Inventory, OwnDatabase
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.hooks import capability_stages
from kbpg.steps.resources.databases import (
    VECTOR_DISTANCE_QUERY,
    Database,
    Extension,
    PublicPrivileges,
    Role,
    Schema,
    UnmanagedObjects,
    extensions_fact,
)
from kbpg.steps.resources.extensions import UpdatedExtension
from kbpg.steps.resources.grants import DatabaseGrant, OwnerAccess, SchemaGrant, table_creator_roles
from kbpg.steps.resources.locked_roles import RuleMarkers
from kbpg.steps.resources.pooled_connections import NoRejectedServerConnections
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.roles import (
    ManagedRole,
    Membership,
    NoMetricsRole,
    NoPasswordsInStatStatements,
    PasswordKnown,
    RoleBeforeMemberships,
    SessionDefaults,
    role_settings,
)
from kbpg.steps.s04_pgbouncer import userlist_stage
from kbpg.steps.selection import StageId
from kbpg.steps.stage_list import on_cluster, probes, stage_list

# --- The inventory's databases and roles ---


def role_password_requirements(context: Context) -> Iterator[Stage]:
    """Yield the check, run in step 00, that no password is generated for a role that already has one."""
    known = [PasswordKnown(context, name) for name in context.inventory.login_roles]
    if known:
        yield Stage("role passwords", on_cluster(*known), requirement=True)


def role_stages(context: Context) -> Iterator[Stage]:
    own = context.inventory.roles
    application = context.inventory.cluster.app_user
    others = [role for role in own if role.name != application]
    roles = Stage("roles", on_cluster(*[ManagedRole(context, role) for role in others]), id=StageId.ROLES)
    login_follows_groups = bool(others) and has_group_lines(context.inventory)
    if login_follows_groups:
        yield Stage("new roles", on_cluster(*[RoleBeforeMemberships(context, role) for role in others]))
    elif others:
        yield roles
    if not context.inventory.has_metrics_role:
        yield Stage("remove unused roles", on_cluster(NoMetricsRole(context)))
    # Memberships granted manually to the application's role are kept, unless its entry has `member_of`
    members = [role for role in own if role.name != application or "member_of" in role.model_fields_set]
    if members:
        yield Stage("memberships", on_cluster(*[Membership(context, role) for role in members]))
    if login_follows_groups:
        yield roles
    found = {name: role_settings(context, name) for name in (application, *(role.name for role in others))}
    limited = [
        SessionDefaults(context, "ROLE", name, settings) for name, settings in found.items() if settings
    ]
    if limited:
        yield Stage("role settings", on_cluster(*limited))


def application_role(context: Context) -> Resource:
    """Return the application's role, managed like any other role if the inventory has an entry for it."""
    credentials = context.credentials
    listed = [role for role in context.inventory.roles if role.name == credentials.app_user]
    if listed:
        return ManagedRole(context, listed[0])
    return Role(context, credentials.app_user, credentials.app_password)


def database_stages(context: Context) -> Iterator[Stage]:
    inventory = context.inventory
    yield Stage("databases", on_cluster(*[Database(context, each) for each in inventory.all_databases]))
    # For `kbpg queries` and other readers; it covers the statements of all databases
    counted = Extension(context, OwnDatabase(name="postgres"), "pg_stat_statements", None)
    inside: list[Resource] = [PublicPrivileges(context, "postgres"), counted]
    for each in inventory.all_databases:
        inside.append(PublicPrivileges(context, each.name))
        inside += [
            Schema(context, each.name, name, inventory.owner_of(each))
            for name in _schemas_to_create(inventory, each)
        ]
        inside += [
            Extension(context, each, name, inventory.versions.pgvector if name == "vector" else None)
            for name in _extensions_to_create(inventory, each)
        ]
    yield Stage("schemas and extensions", on_cluster(*inside))
    yield Stage("grants", on_cluster(*_grant_resources(context)))
    settled = [
        SessionDefaults(context, "DATABASE", e.name, e.settings) for e in inventory.databases if e.settings
    ]
    if settled:
        yield Stage("database settings", on_cluster(*settled))
    yield Stage("not in the inventory", on_cluster(UnmanagedObjects(context)))


def _schemas_to_create(inventory: Inventory, database: OwnDatabase) -> list[str]:
    """Return the schemas to create, besides public.

    In older clusters the application's database has a schema that is named after the application's role and comes
    first in its search path. That one is kept; a new cluster gets it only if a grant refers to it.
    """
    own = inventory.cluster.app_user
    named = {grant.on for role in inventory.roles for grant in role.grants}
    granted = database.name == inventory.cluster.database and f"{database.name}.{own}" in named
    return list(dict.fromkeys((*database.schemas, *([own] if granted else ()))))


def _extensions_to_create(inventory: Inventory, database: OwnDatabase) -> list[str]:
    """Return the extensions to create; the application's database always has pgvector."""
    always = ("vector",) if database.name == inventory.cluster.database else ()
    return list(dict.fromkeys((*always, *database.extensions)))


def _grant_resources(context: Context) -> Iterator[Resource]:
    inventory = context.inventory
    by_name = {each.name: each for each in inventory.all_databases}
    for each in inventory.all_databases:
        if inventory.owner_of(each) != inventory.cluster.superuser:
            yield OwnerAccess(context, each)
    for role in inventory.roles:
        access: dict[str, str] = {grant.on: grant.access for grant in role.grants}
        for on, kind in access.items():
            database, _, schema = on.partition(".")
            if schema and kind != "none":
                access = {database: "connect"} | access  # a schema privilege is useless without CONNECT
        for on, kind in access.items():
            database, _, schema = on.partition(".")
            if schema:
                makers = table_creator_roles(inventory, by_name[database], schema)
                yield SchemaGrant(context, role.name, database, schema, kind, makers)
            else:
                yield DatabaseGrant(context, role.name, database, kind)


# --- Stages and pgvector probes ---


REPLAY_DEADLINE = 30.0
"""Seconds for a replica to replay the primary's latest change; measured: milliseconds."""
QUERY_DEADLINE = 30.0
"""Seconds for a query as the application to return; a new pool has to log in first."""


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    nodes = context.topology.current
    yield Stage("role", on_cluster(application_role(context)), id=StageId.ROLE)
    yield from role_stages(context)
    yield Stage("access rules", on_cluster(RuleMarkers(context)))
    yield userlist_stage(context)
    if context.inventory.access.pg_hba:  # after the memberships, to which its lines may refer
        yield Stage("server connections", on_each(context.proxy_names, NoRejectedServerConnections(context)))
    yield from database_stages(context)
    yield from capability_stages(context, lambda hooks: hooks.database_stages)
    yield Stage("recorded passwords", on_each(nodes, NoPasswordsInStatStatements(context)))
    yield Stage("extension updates", on_cluster(UpdatedExtension(context, "pg_stat_statements")))
    yield Stage("every node", probes(context, nodes, pgvector_version_probe))
    yield Stage("vector query", vector_query_probes(context))


def pgvector_version_probe(context: Context, host: str) -> Probe:
    fact = extensions_fact(context, context.inventory.cluster.database)
    version = context.inventory.versions.pgvector

    def read_state(facts: Facts) -> State:
        found = dict(facts.get(fact, host))
        if "vector" not in found:
            raise NotKnown('extension "vector" is not installed')
        return {"vector": found["vector"]}

    desired: State = {"vector": version}
    return Probe(f"vector {version} here", desired, read_state, [(host, fact)], deadline=REPLAY_DEADLINE)


def vector_query_probes(context: Context) -> tuple[Placed, ...]:
    """Return a probe for each proxy, or none if the application's password is unknown."""
    if is_verifier(context.credentials.app_password):
        return ()
    return probes(context, context.proxy_names, _vector_query_probe)


def _vector_query_probe(context: Context, proxy: str) -> Probe:
    """Return the probe that the application can compute a vector distance through this proxy's PgBouncer."""
    login = context.application_login(context.inventory.ports.pgbouncer)
    fact = RowsFact(login, "vector", VECTOR_DISTANCE_QUERY, pooled=True, live=True)

    def read_state(facts: Facts) -> State:
        rows = facts.get(fact, proxy)
        if not rows:
            raise NotKnown('extension "vector" is not installed')
        return {"distance": rows[0][0]}

    name = f"a vector query as {login.user} through port {login.port}"
    return Probe(name, {"distance": "1"}, read_state, [(proxy, fact)], deadline=QUERY_DEADLINE)
