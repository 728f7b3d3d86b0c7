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
   new one yet. Existing sessions continue. PgBouncer keeps the keys of each user's last login to each database and
   opens server connections with them; the verification logs in to each pool, so that older sessions get new server
   connections too. PgBouncer's file also has the verifiers of these roles and the superuser, and is updated right
   away: until then PgBouncer accepts the old password, afterwards the new one. This must follow step 2, whose
   password is in the same file. The exporters, which log in as one of these roles, start with its new password.
4. The Raft password, which is rotated separately (`rotate_raft_password`).
5. Verification that each new password is accepted and each old one rejected (`verify_passwords`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from kbpg.cluster.patroni_change import wake_patroni
from kbpg.cluster.pooler_pause import PauseOptions, pause_clients
from kbpg.cluster.replicas import find_primary
from kbpg.credentials import rotation, storage
from kbpg.credentials.scram import verifier_matches
from kbpg.engine.compare import Report
from kbpg.engine.context import Context
from kbpg.engine.model import Site, Status, Step
from kbpg.engine.options import Options
from kbpg.errors import CredentialsError, HostError, KbpgError, LockHeld, NotConverged
from kbpg.operations.consensus import store_operations
from kbpg.operations.password_verification import verify_passwords
from kbpg.phases import Begins, Phase
from kbpg.services.layout import POOLER_USER
from kbpg.services.sql_facts import RolesFact
from kbpg.steps import rotation as steps
from kbpg.workflow import UnfinishedWork

DB_HOST_PASSWORD_KEYS = frozenset(
    {"POSTGRES_SUPERPASS", "POSTGRES_REPLICATION_PASS", "POSTGRES_REWIND_PASS", "PATRONI_REST_PASS"}
)
"""Keys of the passwords that are stored on the db hosts."""
POOLER_PASSWORD_KEY = "PGBOUNCER_AUTH_PASS"  # noqa: S105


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


class ApplySteps(Protocol):
    """Applies steps with the new credentials and returns the report; `watched` as in `Run`."""

    def __call__(self, steps: Sequence[Step], *, watched: bool = True) -> Report: ...


class RotationStepFailed(KbpgError):
    """A step of the rotation failed; the report says where."""

    def __init__(self, report: Report) -> None:
        super().__init__("not all new passwords are in effect yet")
        self.report = report


def rotate(site: Site, names: Collection[str], apply: ApplySteps, pause_options: PauseOptions) -> list[str]:
    """Put the new passwords of `names` into effect and verify them. Return lines on the verification and the impact.

    `names` is one of `rotation.split_into_batches`. Work done by an interrupted rotation is kept. Raises
    `RotationStepFailed`, `NotConverged` if clients cannot be paused or the verification fails, and `HostError`.
    """

    def run(phase: PasswordRotationPhase, step: Step) -> None:
        phase.begin()
        _raise_if_failed(apply([step]))

    cost: list[str] = []
    if rotation.ROTATED_SEPARATELY in names:
        write = partial(_write_patroni_files, apply)
        cost = store_operations(site).change_password(write, pause_options)
        # This is all that etcd needs. With Raft it records the files that an interrupted run did not record
        run(PasswordRotationPhase.DB_HOSTS, steps.DB_HOST_PASSWORDS_STEP)
    if DB_HOST_PASSWORD_KEYS & set(names):
        run(PasswordRotationPhase.DB_HOSTS, steps.DB_HOST_PASSWORDS_STEP)
        _wake_all_patronis(site)
    if POOLER_PASSWORD_KEY in names:
        run(PasswordRotationPhase.PGBOUNCER_FILES, steps.POOLER_FILE_STEP)
        _switch_pgbouncer_password(site, apply, pause_options)
        _raise_if_failed(apply([steps.POOLER_PROBE_STEP]))
    if set(names) - DB_HOST_PASSWORD_KEYS - {POOLER_PASSWORD_KEY, rotation.ROTATED_SEPARATELY}:
        run(PasswordRotationPhase.APPLICATIONS, steps.APPLICATIONS_STEP)
    run(PasswordRotationPhase.USERLIST, steps.LOGINS_STEP)
    run(PasswordRotationPhase.OTHER_SERVICES, steps.OTHER_SERVICES_STEP)
    PasswordRotationPhase.VERIFY.begin(site.say)
    return [*verify_passwords(site, names), *cost]


def _write_patroni_files(apply: ApplySteps, host: str) -> None:
    """Write Patroni's files on a host without reloading them. Clients may be paused meanwhile."""
    _raise_if_failed(apply([steps.patroni_files_step(host)], watched=False))


def _raise_if_failed(report: Report) -> None:
    if report.has_failures:
        raise RotationStepFailed(report)


def _wake_all_patronis(site: Site) -> None:
    """Make each Patroni load the new settings and write its password file now, instead of in its next HA cycle."""
    for name in site.context.db_names:
        with suppress(HostError):  # it then happens up to loop_wait later
            wake_patroni(site.context, site.hosts[name])


def _switch_pgbouncer_password(site: Site, apply: ApplySteps, pause_options: PauseOptions) -> None:
    """Alter PgBouncer's role and reload all PgBouncers while clients are paused.

    If an interrupted rotation has already altered the role, pausing would only prolong the login failures.
    """
    if _pgbouncer_role_has_new_password(site):
        _raise_if_failed(apply([steps.POOLER_PASSWORD_STEP]))
        return
    with pause_clients(
        site, find_primary(site), "PgBouncer password rotation", pause_options, stays=True
    ) as clients:
        PasswordRotationPhase.PGBOUNCER_ROLE.begin()
        report = apply([steps.POOLER_PASSWORD_STEP], watched=False)
        clients.resume_clients()
    _raise_if_failed(report)
    problems = [f"{name}: {text}" for name, text in clients.problems.items()]
    if problems:
        raise NotConverged("some PgBouncer clients may still be paused", detail=problems, hint="kbpg status")


def _pgbouncer_role_has_new_password(site: Site) -> bool:
    context = site.context
    found = site.read(RolesFact(context.superuser_login()), find_primary(site)) or {}
    verifier = (found.get(POOLER_USER) or {}).get("verifier")
    return verifier_matches(verifier or "", context.credentials.pgbouncer_password)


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
