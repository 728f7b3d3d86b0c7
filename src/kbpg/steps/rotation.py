"""The parts of the steps that a password or certificate rotation applies."""

from __future__ import annotations

from collections.abc import Sequence

from kbpg.credentials.rotation import KINDS
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, Placed, Resource, Stage, State, Step
from kbpg.resources.container import Loaded
from kbpg.resources.files import File
from kbpg.resources.probe import Probe
from kbpg.services.layout import POOLER_USER
from kbpg.services.sql_facts import RolesFact
from kbpg.steps import ALL, s02_patroni, s04_pgbouncer, s05_pgvector
from kbpg.steps.node import CertificateFile, files_of
from kbpg.steps.settings import titled

REPLAY_DEADLINE = 10.0
"""Seconds for the replicas to replay a new verifier while clients are paused: half the limit of the pause. A
streaming replica takes milliseconds."""
GATES = (
    s02_patroni.NOT_PAUSED,
    s02_patroni.NO_REBUILD_LEFT,
    s02_patroni.REPLICAS,
    s02_patroni.RAFT_PASSWORD,
)
"""Titles of the stages of step 02 that are requirements."""
ROLES = (s02_patroni.SUPERUSER, s02_patroni.ROLES)
LOADED = (s02_patroni.NODES, s02_patroni.FORMED)
"""Titles of the stages of step 02 that follow the writing of Patroni's files. Logins with an old password fail from
the ALTER ROLE on, so the files are written immediately after it. `nodes` reloads one Patroni at a time."""


def servers(context: Context) -> Sequence[Stage]:
    """Return the stages for the roles that the db hosts themselves log in with, and Patroni's files."""
    every = s02_patroni.stages(context)
    files = tuple(
        Placed(host.name, file) for host in context.inventory.db for file in files_of(context, host)
    )
    return [*titled(every, (*GATES, *ROLES)), Stage("files", files), *titled(every, LOADED)]


def node_file(host: str) -> Step:
    """Return the step that writes Patroni's files on one db host, without a reload."""

    def stages(context: Context) -> Sequence[Stage]:
        files = files_of(context, context.inventory.host(host))
        return (Stage("files", tuple(Placed(host, file) for file in files)),)

    return Step(2, "patroni", f"Patroni's files on {host}", stages)


def pooler_file(context: Context) -> Sequence[Stage]:
    """Return the stages that write PgBouncer's files, without a reload."""
    return (Stage("userlist", _pooler_nodes(context, File)),)


def pooler_switch(context: Context) -> Sequence[Stage]:
    """Return the stages to run within one client pause: change the auth role, reload, wait for the replicas.

    The reload does not wait for the replicas: a lagging one must not keep PgBouncer from connecting to the primary.
    """
    (role,) = titled(s04_pgbouncer.stages(context), (s04_pgbouncer.ROLE,))
    seen = Stage("role on every node", (Placed(CLUSTER, _replayed(context)),))
    return (role, Stage("reload", _pooler_nodes(context, Loaded)), seen)


def answers(context: Context) -> Sequence[Stage]:
    """Return the stage that waits until every PgBouncer serves queries."""
    return titled(s04_pgbouncer.stages(context), (s04_pgbouncer.ANSWERS,))


def applications(context: Context) -> Sequence[Stage]:
    """Return the stages for the roles that applications log in with."""
    return titled(s05_pgvector.stages(context), (s05_pgvector.ROLE,), (s05_pgvector.ROLES,))


def logins(context: Context) -> Sequence[Stage]:
    """Return the stage that gives PgBouncer the roles' verifiers."""
    return (s04_pgbouncer.logins(context),)


def consumers(context: Context) -> Sequence[Stage]:
    """Return the stages of the steps after 05 that write a rotatable password to a file, such as the exporters'."""
    credentials = context.credentials
    secrets = credentials.values()
    passwords = [*(secrets[name] for name in KINDS.values()), *credentials.roles.values()]

    def has_password(resource: Resource) -> bool:
        return isinstance(resource, File) and any(resource.contains(each) for each in passwords)

    stages = (stage for step in ALL if step.number > 5 for stage in step.stages(context))
    return [stage for stage in stages if any(has_password(item.resource) for item in stage.items)]


def certificate_steps(context: Context) -> list[Step]:
    """Return step 00, which issues the certificates, and every step that puts one on a host."""

    def has_certificate(step: Step) -> bool:
        items = (item for stage in step.stages(context) for item in stage.items)
        return any(isinstance(item.resource, CertificateFile) for item in items)

    return [step for step in ALL if step.number == 0 or has_certificate(step)]


def _pooler_nodes(context: Context, kind: type[Resource]) -> tuple[Placed, ...]:
    """Return the resources of this kind from PgBouncer's `nodes` stage, the rest of which must not run in a pause."""
    (nodes,) = titled(s04_pgbouncer.stages(context), (s04_pgbouncer.NODES,))
    return tuple(item for item in nodes.items if isinstance(item.resource, kind))


def _replayed(context: Context) -> Probe:
    """Return the probe that every node has the primary's verifier for the auth role.

    PgBouncer looks up the passwords of read-only clients on replicas, and one that lags would reject its login.
    """
    fact, names = RolesFact(context.superuser()), context.db_names

    def see(facts: Facts) -> State:
        verifiers = {(facts.get(fact, name).get(POOLER_USER) or {}).get("verifier") for name in names}
        return {"verifiers": len(verifiers)}

    sources = [(name, fact) for name in names]
    return Probe(f"{POOLER_USER} on every node", {"verifiers": 1}, see, sources, deadline=REPLAY_DEADLINE)


SERVERS_STEP = Step(2, "patroni", "passwords that the db hosts log in with", servers)
POOLER_FILE_STEP = Step(4, "pgbouncer", "PgBouncer's files", pooler_file)
POOLER_SWITCH_STEP = Step(4, "pgbouncer", "PgBouncer's password", pooler_switch)
ANSWERS_STEP = Step(4, "pgbouncer", "wait until every PgBouncer serves queries", answers)
APPLICATIONS_STEP = Step(5, "pgvector", "passwords that applications log in with", applications)
LOGINS_STEP = Step(4, "pgbouncer", "PgBouncer's password verifiers", logins)
CONSUMERS_STEP = Step(8, "monitoring", "passwords that other services log in with", consumers)
EVERYTHING = (
    SERVERS_STEP,
    POOLER_FILE_STEP,
    POOLER_SWITCH_STEP,
    ANSWERS_STEP,
    APPLICATIONS_STEP,
    LOGINS_STEP,
    CONSUMERS_STEP,
)
"""These must match the old credentials file before a rotation begins, so that it changes nothing but passwords."""
