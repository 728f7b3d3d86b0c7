"""The parts of the steps that a password or certificate rotation applies."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from kbpg.credentials.rotation import ROTATABLE_PASSWORDS
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Placed, Resource, Stage, State, Step
from kbpg.inventory.types import POOLER_ROLE
from kbpg.services.sql_facts import RolesFact
from kbpg.steps import CORE_STEPS, all_steps, s02_patroni, s04_pgbouncer, s05_pgvector
from kbpg.steps.node import CertificateFile, patroni_file_resources
from kbpg.steps.resources.container import LoadedConfiguration
from kbpg.steps.resources.files import File
from kbpg.steps.resources.patroni import not_paused_stage
from kbpg.steps.resources.probe import Probe
from kbpg.steps.selection import StageId, select_stages
from kbpg.steps.stage_list import on_cluster, on_host, per_host

REPLAY_DEADLINE = 10.0
"""Seconds for the replicas to replay a new verifier while clients are paused: half the limit of the pause. A
streaming replica takes milliseconds."""
REQUIREMENT_STAGES = (
    StageId.NO_REBUILD_LEFT,
    StageId.REPLICAS,
    StageId.RAFT_PASSWORD,
)
"""The stages of step 02 that are requirements."""
ROLE_STAGES = (StageId.SUPERUSER, StageId.ROLES)
RELOAD_STAGES = (StageId.NODES, StageId.CLUSTER_HEALTHY)
"""The stages of step 02 that follow the writing of Patroni's files. Logins with an old password fail from
the ALTER ROLE on, so the files are written immediately after it. `nodes` reloads one Patroni at a time."""


def db_host_password_stages(
    context: Context, role_stages: Sequence[StageId] = ROLE_STAGES
) -> Sequence[Stage]:
    """Return the stages for the roles that the db hosts themselves log in with, and Patroni's files."""
    every = s02_patroni.stages(context)
    return [
        not_paused_stage(context),
        *select_stages(every, (*REQUIREMENT_STAGES, *role_stages)),
        *select_stages(every, (), (StageId.ETCD_USER,)),
        Stage("files", per_host(context, context.inventory.db, patroni_file_resources)),
        *select_stages(every, RELOAD_STAGES, (StageId.FORMER_ETCD_USERS,)),
    ]


def patroni_files_step(host: str, *, previous: bool = False) -> Step:
    """Return the step that writes Patroni's files on one db host, without a reload; with `previous`, the old ones."""

    def stages(context: Context) -> Sequence[Stage]:
        if previous and context.credentials.previous:
            context = replace(context, credentials=context.credentials.previous)
        files = patroni_file_resources(context, context.inventory.host(host))
        return (Stage("files", on_host(host, *files)),)

    return Step(2, "patroni", f"Patroni's files on {host}", stages)


def pgbouncer_file_stages(context: Context) -> Sequence[Stage]:
    """Return the stages that write PgBouncer's files, without a reload."""
    return (Stage("userlist", _pgbouncer_resources(context, File)),)


def pgbouncer_password_stages(context: Context) -> Sequence[Stage]:
    """Return the stages to run within one client pause: change the auth role, reload, wait for the replicas.

    The reload does not wait for the replicas: a lagging one must not keep PgBouncer from connecting to the primary.
    """
    (role,) = select_stages(s04_pgbouncer.stages(context), (StageId.ROLE,))
    seen = Stage("role on every node", on_cluster(_verifier_replicated_probe(context)))
    return (role, Stage("reload", _pgbouncer_resources(context, LoadedConfiguration)), seen)


def pgbouncer_probe_stages(context: Context) -> Sequence[Stage]:
    """Return the stage that waits until every PgBouncer serves queries."""
    return select_stages(s04_pgbouncer.stages(context), (StageId.TEST_QUERY,))


def application_password_stages(context: Context) -> Sequence[Stage]:
    """Return the stages for the roles that applications log in with."""
    return select_stages(s05_pgvector.stages(context), (StageId.ROLE,), (StageId.ROLES,))


def userlist_stages(context: Context) -> Sequence[Stage]:
    """Return the stage that gives PgBouncer the roles' verifiers."""
    return (s04_pgbouncer.userlist_stage(context),)


def other_service_password_stages(context: Context) -> Sequence[Stage]:
    """Return the stages of the steps after 05 that write a rotatable password to a file, such as the exporters'."""
    credentials = context.credentials
    secrets = credentials.values()
    passwords = [*(secrets[name] for name in ROTATABLE_PASSWORDS.values()), *credentials.roles.values()]

    def has_password(resource: Resource) -> bool:
        return isinstance(resource, File) and any(resource.contains_secret(each) for each in passwords)

    stages = (
        stage for step in all_steps(context.capabilities) if step.number > 5 for stage in step.stages(context)
    )
    return [stage for stage in stages if any(has_password(item.resource) for item in stage.items)]


def certificate_steps(context: Context) -> list[Step]:
    """Return step 00, which issues the certificates, and every step that puts one on a host."""

    def has_certificate(step: Step) -> bool:
        items = (item for stage in step.stages(context) for item in stage.items)
        return any(isinstance(item.resource, CertificateFile) for item in items)

    steps = [step for step in all_steps(context.capabilities) if step.number == 0 or has_certificate(step)]
    repository_host = context.inventory.repository_host
    if repository_host and repository_host.name in context.scope.lost:
        return [step if step in CORE_STEPS else _without_probes(step) for step in steps]
    return steps


def _without_probes(step: Step) -> Step:
    """Return a step that installs the same, but does not wait until its services work."""

    def stages(context: Context) -> Sequence[Stage]:
        return [
            replace(stage, items=tuple(item for item in stage.items if not isinstance(item.resource, Probe)))
            for stage in step.stages(context)
        ]

    return replace(step, stages=stages)


def _pgbouncer_resources(context: Context, kind: type[Resource]) -> tuple[Placed, ...]:
    """Return the resources of this kind from PgBouncer's `nodes` stage, the rest of which must not run in a pause."""
    (nodes,) = select_stages(s04_pgbouncer.stages(context), (StageId.NODES,))
    return tuple(item for item in nodes.items if isinstance(item.resource, kind))


def _verifier_replicated_probe(context: Context) -> Probe:
    """Return the probe that every node has the primary's verifier for the auth role.

    PgBouncer looks up the passwords of read-only clients on replicas, and one that lags would reject its login.
    """
    fact = RolesFact(context.superuser_login())
    names = [name for name in context.topology.serving_clients if name in context.scope]

    def read_state(facts: Facts) -> State:
        verifiers = {(facts.get(fact, name).get(POOLER_ROLE) or {}).get("verifier") for name in names}
        return {"verifiers": len(verifiers)}

    sources = [(name, fact) for name in names]
    return Probe(
        f"{POOLER_ROLE} on every node", {"verifiers": 1}, read_state, sources, deadline=REPLAY_DEADLINE
    )


DB_HOST_PASSWORDS_STEP = Step(
    2, "patroni", "passwords that the db hosts log in with", db_host_password_stages
)
STANDBY_PASSWORDS_STEP = replace(
    DB_HOST_PASSWORDS_STEP, stages=partial(db_host_password_stages, role_stages=())
)
"""A standby site replays the roles, and may need the new replication password to do so."""
POOLER_FILE_STEP = Step(4, "pgbouncer", "PgBouncer's files", pgbouncer_file_stages)
POOLER_PASSWORD_STEP = Step(4, "pgbouncer", "PgBouncer's password", pgbouncer_password_stages)
POOLER_PROBE_STEP = Step(4, "pgbouncer", "wait until every PgBouncer serves queries", pgbouncer_probe_stages)
APPLICATIONS_STEP = Step(
    5, "pgvector", "passwords that applications log in with", application_password_stages
)
LOGINS_STEP = Step(4, "pgbouncer", "PgBouncer's password verifiers", userlist_stages)
OTHER_SERVICES_STEP = Step(
    8, "monitoring", "passwords that other services log in with", other_service_password_stages
)
ALL_ROTATION_STEPS = (
    DB_HOST_PASSWORDS_STEP,
    POOLER_FILE_STEP,
    POOLER_PASSWORD_STEP,
    POOLER_PROBE_STEP,
    APPLICATIONS_STEP,
    LOGINS_STEP,
    OTHER_SERVICES_STEP,
)
"""These must match the old credentials file before a rotation begins, so that it changes nothing but passwords."""
