"""Verify the promises that an upgrade relies on."""

from collections.abc import Iterator

from kbpg.capabilities.backup.health.promises import verifications
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.cluster.assessment.host_promises import list_services
from kbpg.cluster.assessment.promises import Outcome, Verification
from kbpg.cluster.assessment.verifications import describe_failure
from kbpg.cluster.disruption import find_failures
from kbpg.cluster.replicas import find_primary
from kbpg.engine.model import Runtime
from kbpg.on_host.migration.messages import Obstacle


def _verify_backups(runtime: Runtime) -> list[Verification]:
    inventory = runtime.context.inventory
    if inventory.backup is None:
        return []
    primary = find_primary(runtime)
    state = runtime.read(BackupStateFact(inventory.cluster.base_dir), primary)
    return list(verifications(primary, len(inventory.backup.repositories), state))


def promise_obstacles(runtime: Runtime) -> Iterator[Obstacle]:
    """An upgrade restarts and clones nodes, and leaves the data on fewer hosts for a time."""
    backups = _verify_backups(runtime)
    for unknown in (each for each in backups if each.outcome is Outcome.UNKNOWN):
        runtime.report(f"not verified: {unknown.subject} on {unknown.host}: {unknown.detail}")
    failures = find_failures(runtime, list_services(runtime.context))
    failures += [each for each in backups if each.outcome is Outcome.FAILED]
    if failures:
        details = [str(describe_failure(each)) for each in failures]
        yield Obstacle(
            "promises", "the cluster would not recover from a failure", "run kbpg diagnose", details
        )
