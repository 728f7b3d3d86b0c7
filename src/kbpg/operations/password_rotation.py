"""Put new passwords into effect, and verify that each is accepted and the old one rejected.

The order keeps the time short during which a client with the right password is rejected. The context has the new
passwords as its credentials, and the old ones as `former`. All work is done by stages that compare before they
change, so the same calls finish an interrupted rotation:

1. The roles that db hosts log in with (superuser, replicator, rewind_user), then Patroni's files and a reload, node
   by node, which also covers the REST API password. Existing connections continue, including streaming replication.
   A replica that reconnects in between is rejected, and retries every wal_retrieve_retry_interval (500 ms,
   `services/postgres.py`) until its Patroni has read the file, which a request triggers at once. Patroni itself
   connects over the socket, which needs no password.
2. PgBouncer's own role, together with its files on all proxies. PgBouncer uses that role to look up every client's
   password, over connections that it opens and closes at will. One opened between the ALTER ROLE and the reload is
   rejected, and clients that are logging in get an error. So the files are written first, and PAUSE closes those
   connections and holds logins like queries. Then the role is altered, the PgBouncers reload, each node replays the
   change, and clients resume. The pause guard resumes them if kbpg is killed. If that happens in the fraction of a
   second between the ALTER ROLE and the reload, logins are rejected until the rotation is resumed.
3. Application roles come last, because from their ALTER ROLE on the old password is rejected and no client has the
   new one yet. PgBouncer opens server connections with the keys of the role's last login, so it cannot open any
   until its file has the new verifier and kbpg has logged in with the new password. If the role has clients, they are
   paused meanwhile, and their sessions continue. This must follow step 2, whose password is in the same file. The
   exporters, which log in as one of these roles, start with its new password.
4. The Raft password, which is rotated separately (`rotate_raft_password`).
5. Verification that each new password is accepted and each old one rejected (`verify_passwords`).

With two sites, each step is applied at the source and then at the standby, and the PgBouncers of both are paused.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from kbpg.cluster.client_pause import pause_logins
from kbpg.cluster.combined_sites import await_source_position, combine_sites
from kbpg.cluster.patroni_change import wake_patroni
from kbpg.cluster.pooler_pause import proxies_with_running_pgbouncer
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.workflow import UnfinishedWork
from kbpg.common.errors import CredentialsError, HostError, KbpgError, LockHeld, NotConverged
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.common.secret import Secret
from kbpg.credentials import rotation, storage
from kbpg.credentials.scram import verifier_matches
from kbpg.engine.compare import ProgressListener, Report
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime, Status, Step
from kbpg.engine.options import Options
from kbpg.engine.run import Run
from kbpg.inventory.types import POOLER_ROLE
from kbpg.operations.consensus import store_operations
from kbpg.operations.password_verification import (
    log_in_to_pools,
    pools_in_use,
    role_for_password_key,
    verify_passwords,
)
from kbpg.services.sql_facts import RolesFact
from kbpg.steps import rotation as steps

DB_HOST_PASSWORD_KEYS = frozenset(
    {"POSTGRES_SUPERPASS", "POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS", "PATRONI_REST_PASS"}
)
"""Keys of the passwords that are stored on the db hosts."""
POOLER_PASSWORD_KEY = "PGBOUNCER_AUTH_PASS"  # noqa: S105
READ_POOL_TIMEOUT = 2.0
"""Seconds for which paused clients wait until the replicas have their new password."""


class PasswordRotationPhase(Phase):
    """The first begins when the new credentials file exists, the last when it has replaced the old one."""

    RECORD_START = Begins()
    DB_HOSTS = Begins()
    PGBOUNCER_FILES = Begins()
    PGBOUNCER_ROLE = Begins()
    APPLICATIONS = Begins()
    USERLIST = Begins()
    OTHER_SERVICES = Begins()
    VERIFY = Begins("verifying the new passwords")
    REPLACE_FILE = Begins()
    RECORD_END = Begins()


class RotationStepFailed(KbpgError):
    """A step of the rotation failed; the report says where."""

    def __init__(self, report: Report) -> None:
        super().__init__("not all new passwords are in effect yet")
        self.report = report


@dataclass(frozen=True)
class RotatingSite:
    runtime: Runtime
    listener: ProgressListener

    def run(self, step: Step, *, watched: bool = True) -> None:
        runtime = self.runtime
        run = Run(runtime.context, runtime.hosts, runtime.controller, self.listener, watched=watched)
        report = run.apply([step])
        if report.has_failures:
            raise RotationStepFailed(report)


def rotate(sites: Sequence[RotatingSite], names: Collection[str]) -> list[str]:
    """Put the new passwords of `names` into effect and verify them. Return lines on the verification and the impact.

    `sites` has the source first. `names` is one of `rotation.split_into_batches`. Work done by an interrupted
    rotation is kept. Raises `RotationStepFailed`, `NotConverged` if clients cannot be paused or the verification
    fails, and `HostError`.
    """
    source, *standbys = sites
    progress = Progress(source.runtime.report)

    def run(phase: PasswordRotationPhase, step: Step) -> None:
        progress.begin(phase)
        for each in sites:
            each.run(step)

    def write_db_host_passwords() -> None:
        progress.begin(PasswordRotationPhase.DB_HOSTS)
        source.run(steps.DB_HOST_PASSWORDS_STEP)
        for each in standbys:
            each.run(steps.STANDBY_PASSWORDS_STEP)

    cost: list[str] = []
    if rotation.ROTATED_SEPARATELY in names:
        for each in reversed(sites):
            write = partial(_write_patroni_files, each)
            paused = _all_proxies(sites)
            cost += store_operations(each.runtime).change_password(write, paused)
        # This is all that etcd needs. With Raft it records the files that an interrupted run did not record
        write_db_host_passwords()
    if DB_HOST_PASSWORD_KEYS & set(names):
        write_db_host_passwords()
        for each in sites:
            _wake_all_patronis(each.runtime)
    await_source_position(source.runtime, [each.runtime for each in standbys])
    if POOLER_PASSWORD_KEY in names:
        run(PasswordRotationPhase.PGBOUNCER_FILES, steps.POOLER_FILE_STEP)
        _switch_pgbouncer_password(sites)
        for each in sites:
            each.run(steps.POOLER_PROBE_STEP)
    _switch_application_passwords(sites, names)
    run(PasswordRotationPhase.OTHER_SERVICES, steps.OTHER_SERVICES_STEP)
    progress.begin(PasswordRotationPhase.VERIFY)
    return [*verify_passwords([each.runtime for each in sites], names), *cost]


def application_password_keys(names: Collection[str]) -> set[str]:
    """Return those that no service of kbpg's needs in order to replicate or to be managed."""
    return set(names) - DB_HOST_PASSWORD_KEYS - {POOLER_PASSWORD_KEY, rotation.ROTATED_SEPARATELY}


def _all_proxies(sites: Sequence[RotatingSite]) -> Runtime:
    return combine_sites(*(each.runtime for each in sites))


def _in_replication_order(sites: Sequence[RotatingSite]) -> Iterator[RotatingSite]:
    """Yield the source, and then the standby once it has replayed what was done there."""
    source, *standbys = sites
    yield source
    for each in standbys:
        await_source_position(source.runtime, [each.runtime], steps.REPLAY_DEADLINE)
        yield each


def _write_patroni_files(site: RotatingSite, host: str, *, previous: bool = False) -> None:
    """Write Patroni's files on a host without reloading them. Clients may be paused meanwhile."""
    site.run(steps.patroni_files_step(host, previous=previous), watched=False)


def _wake_all_patronis(runtime: Runtime) -> None:
    """Make each Patroni load the new settings and write its password file now, instead of in its next HA cycle."""
    for name in runtime.context.db_names_within_limit:
        with suppress(HostError):  # it then happens up to loop_wait later
            wake_patroni(runtime.context, runtime.hosts[name])


def _switch_pgbouncer_password(sites: Sequence[RotatingSite]) -> None:
    """Alter PgBouncer's role and reload all PgBouncers while clients are paused.

    If an interrupted rotation has already altered the role, pausing would only prolong the login failures.
    """
    source = sites[0].runtime
    if _has_password(source, POOLER_ROLE, source.context.credentials.pgbouncer_password):
        for each in _in_replication_order(sites):
            each.run(steps.POOLER_PASSWORD_STEP)
        return
    with _pause_all_clients(sites, "PgBouncer password rotation", lenient=False):
        Progress(source.report).begin(PasswordRotationPhase.PGBOUNCER_ROLE)
        for each in _in_replication_order(sites):
            each.run(steps.POOLER_PASSWORD_STEP, watched=False)


def _switch_application_passwords(sites: Sequence[RotatingSite], names: Collection[str]) -> None:
    """Alter the applications' roles, and update PgBouncer for them and for the superuser."""
    source = sites[0]
    keys = application_password_keys(names)
    progress = Progress(source.runtime.report)
    with ExitStack() as stack:
        paused = _needs_pause(sites, keys)
        if paused:
            stack.enter_context(_pause_all_clients(sites, "password rotation", lenient=True))
        if keys:
            progress.begin(PasswordRotationPhase.APPLICATIONS)
            source.run(steps.APPLICATIONS_STEP, watched=not paused)
        progress.begin(PasswordRotationPhase.USERLIST)
        for each in _in_replication_order(sites):
            each.run(steps.LOGINS_STEP, watched=not paused)
            log_in_to_pools(each.runtime, names)
        with suppress(NotConverged):  # a replica that lags must not hold up the writes
            await_source_position(source.runtime, [source.runtime] if paused else [], READ_POOL_TIMEOUT)


def _needs_pause(sites: Sequence[RotatingSite], keys: Collection[str]) -> bool:
    source = sites[0].runtime
    credentials = sites[0].runtime.context.credentials
    in_use = {pool.name for each in sites for pool in pools_in_use(each.runtime, keys)} if keys else set()
    return not all(
        _has_password(source, role_for_password_key(credentials, key), credentials.values()[key])
        for key in in_use
    )


@contextmanager
def _pause_all_clients(sites: Sequence[RotatingSite], doing: str, *, lenient: bool) -> Iterator[None]:
    runtime = _all_proxies(sites)
    with pause_logins(runtime, proxies_with_running_pgbouncer(runtime), doing, lenient=lenient) as clients:
        yield
    if problems := [f"{name}: {text}" for name, text in clients.problems.items()]:
        raise NotConverged("some PgBouncer clients may still be paused", detail=problems, hint="kbpg status")


def _has_password(runtime: Runtime, role: str, password: Secret) -> bool:
    found = runtime.read(RolesFact(runtime.context.superuser_login()), find_primary(runtime)) or {}
    return verifier_matches((found.get(role) or {}).get("verifier") or "", password)


def rotation_blockers(report: Report) -> list[str]:
    """Return the differences in a plan made with the old credentials. A rotation may start only if there are none."""
    odd = [outcome for outcome in report.outcomes if outcome.status is not Status.OK]
    return [f"{each.place}: {each.resource}: {'; '.join(each.lines) or each.status}" for each in odd]


def unfinished(context: Context, options: Options) -> UnfinishedWork:
    """Return the warning and the error for a rotation that is in progress or was interrupted."""
    path = storage.locate(context.inventory.credentials_path)
    new = rotation.pending_file_path(path)
    in_force = f"each password in effect is in either {path.name} or {new.name}"
    if rotation.is_in_progress(path):
        refusal = LockHeld("passwords are being rotated", hint="wait for the rotation to finish")
        return UnfinishedWork(f"a password rotation is in progress: {in_force}", refusal)
    text = "a password rotation was interrupted"
    return UnfinishedWork(
        f"{text}: {in_force}; finish it with {rotation.RESUME_COMMAND}",
        CredentialsError(f"{new}: {text}", hint=rotation.RESUME_COMMAND),
    )
