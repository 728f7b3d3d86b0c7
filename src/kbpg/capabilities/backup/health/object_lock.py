"""Report whether S3 Object Lock protects the backups, from what the primary's backup agent has checked."""

import json
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from kbpg.capabilities.backup.health.queries import backup_state
from kbpg.common.units import DAY
from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.on_host.backup.catalog import format_time
from kbpg.on_host.backup.object_lock import STATE_FILE, Protection
from kbpg.on_host.codec import from_json
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths

NOT_CHECKED = Observation(
    CLUSTER,
    "unknown: the primary's backup agent has not checked the bucket",
    remedy="wait for the first backup; if the agent is from an older kbpg, {kbpg} apply-all",
)


def protection_queries(context: Context) -> list[FileFact]:
    backup = context.inventory.backup
    if backup is None or not backup.has_s3:
        return []
    return [FileFact(f"{host_paths(context).backup_config_dir}/state/{STATE_FILE}.json")]


def check_object_lock(snapshot: Snapshot) -> Iterable[Observation]:
    state = backup_state(snapshot, snapshot.primary)
    if state is None or not state.leads:
        return
    for fact in protection_queries(snapshot.context):
        file = snapshot.on_primary(fact)
        observation = NOT_CHECKED
        with suppress(ValueError, OverflowError, OSError):  # the agent replaces a damaged file
            found = from_json(Protection, json.loads(file.text or "") if file else None)
            if (found.stanza, found.configuration) == (state.stanza, state.configuration):
                observation = _describe(found, state.now)
        yield observation


def _describe(found: Protection, now: float) -> Observation:
    if found.error:
        return Observation(CLUSTER, f"unknown: {found.error}")
    if found.backup is None:
        return Observation(CLUSTER, "not protected: the bucket does not lock new files")
    if found.lock is None or found.lock.until <= now:
        return Observation(
            CLUSTER,
            f"not protected: backup {found.backup} needs files that are not locked",
            remedy="{kbpg} backup --full; the bucket's retention must be longer than backup.full_every",
        )
    until = format_time(datetime.fromtimestamp(found.lock.until, UTC))
    days = (found.lock.until - now) / DAY
    seen = f"protected for {days:.1f} more days: backup {found.backup} is locked until {until}"
    if found.lock.governance:
        return Observation(
            CLUSTER,
            f"{seen}, but only in governance mode",
            remedy="use compliance mode, or verify that BACKUP_S3_KEY lacks s3:BypassGovernanceRetention",
        )
    return Observation(CLUSTER, f"{seen} in compliance mode", remedy="none is needed")


OBJECT_LOCK = Check(
    "backup-lock",
    "protection of the S3 repository by Object Lock",
    Severity.NOTICE,
    "every db host has the repository's key, with which an intruder can try to delete the backups",
    "use the bucket settings and the policy in docs/object-lock.md",
    check_object_lock,
)
