"""Health checks for the permissions of files with secrets."""

import shlex
from collections.abc import Iterable

from kbpg.credentials.certificate_store import describe_insecure_mode
from kbpg.engine.model import CONTROLLER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.services.files import FileFact
from kbpg.steps.resources.files import File
from kbpg.steps.resources.userlist import UserlistVerifiers
from kbpg.steps.s00_credentials import CredentialsFact


def check_secret_file_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the files that should have mode 0600 but are accessible to other users."""
    for step, item in snapshot.placed:
        resource = item.resource
        if not isinstance(resource, File) or isinstance(resource, UserlistVerifiers) or resource.mode & 0o077:
            continue
        found = snapshot.facts.get_or_none(FileFact(resource.path, resource.secret), item.place)
        if found is None or not found.mode & 0o077:
            continue
        yield Observation(
            item.place,
            f"{resource.path} has mode {found.mode:04o}, not {resource.mode:04o}",
            remedy=f"{{kbpg}} step {step.number:02d} --host {item.place}",
            repair=step_repair(f"{step.number:02d}", item.place, f"set owner and mode of {resource.path}"),
            subject=resource.path,
        )
    path = snapshot.inventory.credentials_path
    own = snapshot.facts.get_or_none(CredentialsFact.from_context(snapshot.context), CONTROLLER)
    if own is not None and own.mode is not None and own.mode & 0o077:
        will = f"set the mode of {path}"
        yield Observation(
            CONTROLLER,
            f"{path} has mode {own.mode:04o}, not 0600",
            remedy=shlex.join(["chmod", "600", str(path)]),
            repair=step_repair("00", CONTROLLER, will),
            subject=str(path),
        )
    yield from _check_private_key_permissions(snapshot)


def _check_private_key_permissions(snapshot: Snapshot) -> Iterable[Observation]:
    """Report certificate keys on the controller, or their directory, that other users can access.

    There is no automatic repair, because every command that makes changes refuses to use such a key.
    """
    exposed = snapshot.context.pki.exposed
    if not exposed:
        return
    seen = [describe_insecure_mode(path, mode) for path, mode in exposed.items()]
    more = f", and {len(seen) - 1} more" if len(seen) > 1 else ""
    yield Observation(
        CONTROLLER,
        f"{seen[0]}{more}",
        (
            *seen[1:],
            "commands that make changes, including kbpg diagnose repair, refuse to run until this is fixed",
        ),
        shlex.join(["chmod", "go=", *map(str, exposed)]),
        why="anyone who reads a key can impersonate its owner (a host, or kbpg); with ca.key, any of them",
        subject="keys",
    )


SECURITY_CHECKS = (
    Check(
        "secrets-readable",
        "a file with secrets is readable by other users",
        Severity.WARNING,
        "other users of the machine can read the cluster's passwords",
        "chmod 600 FILE",
        check_secret_file_permissions,
    ),
)
