"""The migration agent's requests and replies. The agent is sent with each call, so they can be changed freely."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kbpg.on_host.protocol import Reply, Request

Parameters = Mapping[str, str]
"""libpq's connection parameters. They name a password file, and never hold a password."""


class MigrationRequest(Request[Reply]):
    timeout = 30 * 86400.0  # how long most take depends on the size of the data


@dataclass(frozen=True)
class Obstacle:
    """One that is not `blocking` only needs the user's attention. `inventory` is YAML that removes it."""

    id: str
    problem: str
    fix: str
    objects: Sequence[str] = ()
    database: str = ""
    blocking: bool = True
    inventory: str = ""


@dataclass(frozen=True)
class Verified:
    """`tables` is the number of tables with equal rows; None if checksums were skipped."""

    seal: str
    tables: int | None
    warnings: list[str]


class AwaitComparison(MigrationRequest[None]):
    """Wait for the row comparison that an interrupted command left running. Most other requests would stop it."""

    command = "await_comparison"


class ForgetComparison(MigrationRequest[None]):
    """Confirm that kbpg has the result of a verification, so that the next one does not resume it."""

    command = "forget_comparison"


# --- Upgrade: one cluster, whose primary is `server` ---


@dataclass(frozen=True)
class Image:
    """The target's major version, and the names of its extension files and libraries."""

    major: int
    files: Sequence[str]


@dataclass(frozen=True)
class CheckUpgrade(MigrationRequest[list[Obstacle]]):
    command = "check_upgrade"

    server: Parameters
    mode: str
    hosts: int
    image: Image


@dataclass(frozen=True)
class ReadSystemIdentifier(MigrationRequest[str]):
    command = "system_identifier"

    server: Parameters


@dataclass(frozen=True)
class Publish(MigrationRequest[list[str]]):
    """Block DDL and publish all tables. Return the databases."""

    command = "publish"

    server: Parameters


@dataclass(frozen=True)
class Subscribe(MigrationRequest[None]):
    """`slots` has each database's slot on the `source`. A new subscription begins at the LSN `start`."""

    command = "subscribe"

    server: Parameters
    source: Parameters
    slots: Mapping[str, str]
    start: str = ""


@dataclass(frozen=True)
class Analyze(MigrationRequest[None]):
    """After pg_upgrade: update the extension that kbpg itself queries, record the schema, and collect statistics."""

    command = "analyze"

    server: Parameters


@dataclass(frozen=True)
class IsOpen(MigrationRequest[bool]):
    """Return whether the cluster accepts writes. No earlier command can change that afterwards."""

    command = "is_open"

    server: Parameters


@dataclass(frozen=True)
class OpenCluster(MigrationRequest[None]):
    command = "open_cluster"

    server: Parameters
    skip_sequence_values: bool = False


@dataclass(frozen=True)
class CloseCluster(MigrationRequest[None]):
    command = "close_cluster"

    server: Parameters


@dataclass(frozen=True)
class CleanUp(MigrationRequest[None]):
    """Remove all that an upgrade has added."""

    command = "clean_up"

    server: Parameters


# --- Upgrade: this host's data directory ---


@dataclass(frozen=True)
class ConversionSettings:
    """`config` is Patroni's dynamic configuration for the new cluster. With `link`, the old data becomes unusable."""

    old: int
    new: int
    superuser: str
    config: Mapping[str, Any]
    link: bool = True


@dataclass(frozen=True)
class Initialize(MigrationRequest[None]):
    command = "initialize"

    settings: ConversionSettings


@dataclass(frozen=True)
class Convert(MigrationRequest[str]):
    """Return the LSN up to which a replica has the primary's changes."""

    command = "convert"
    arguments = ("settings", "replica")

    settings: ConversionSettings
    replica: bool


# --- Upgrade: both clusters ---


@dataclass(frozen=True)
class UpgradeLink:
    """`source` serves clients, and `target` follows it."""

    source: Parameters
    target: Parameters
    databases: Sequence[str]


@dataclass(frozen=True)
class VerifyUpgrade(MigrationRequest[Verified]):
    command = "verify_upgrade"
    arguments = ("link", "skip_checksums")

    link: UpgradeLink
    skip_checksums: bool = False


@dataclass(frozen=True)
class StopFollowing(MigrationRequest[None]):
    """Prepare a `Resync`, unless the schemas differ. A recreated slot must not be followed before that."""

    command = "stop_following"
    arguments = ("link",)

    link: UpgradeLink


@dataclass(frozen=True)
class Resync(MigrationRequest[int]):
    command = "resync_upgrade"
    arguments = ("link",)

    link: UpgradeLink


@dataclass(frozen=True)
class CutOver(MigrationRequest[bool]):
    """Prepare the cutover, and begin it at kbpg's signal. `seal` is that of the verification."""

    command = "cut_over"
    arguments = ("link", "seal")

    link: UpgradeLink
    seal: str


# --- Import ---


@dataclass(frozen=True)
class ImportCheck:
    """`size` is the source database's, and `read_only` its own default_transaction_read_only, if it has one."""

    obstacles: list[Obstacle]
    size: int
    read_only: str | None


@dataclass(frozen=True)
class CheckImport(MigrationRequest[ImportCheck]):
    """`files` has the contents for the parameters of `source` that name a file, which is not on the host yet."""

    command = "check_import"

    source: Parameters
    files: Mapping[str, str] = field(repr=False)
    target: Parameters
    into: str
    mode: str
    keep_roles: bool
    image_files: Sequence[str]


@dataclass(frozen=True)
class ImportLink:
    """An import of `source`'s database into `into` on `target`. Without a `slot` it is offline."""

    source: Parameters
    target: Parameters
    into: str
    slot: str
    keep_roles: bool


@dataclass(frozen=True)
class CopyDatabase(MigrationRequest[None]):
    command = "copy"

    link: ImportLink
    jobs: int
    skip_checksums: bool = False


@dataclass(frozen=True)
class VerifyImport(MigrationRequest[Verified]):
    command = "verify_import"
    arguments = ("link", "skip_checksums")

    link: ImportLink
    skip_checksums: bool = False


@dataclass(frozen=True)
class CloseSource(MigrationRequest[float]):
    """Return for how many seconds it has been closed."""

    command = "close_source"

    link: ImportLink
    seal: str
    read_only: str | None


@dataclass(frozen=True)
class ReopenSource(MigrationRequest[None]):
    command = "reopen_source"

    link: ImportLink
    read_only: str | None


@dataclass(frozen=True)
class ReplaceTarget(MigrationRequest[None]):
    command = "replace_target"

    link: ImportLink


@dataclass(frozen=True)
class DiscardCopy(MigrationRequest[None]):
    command = "discard_copy"

    link: ImportLink


@dataclass(frozen=True)
class CleanSource(MigrationRequest[None]):
    command = "clean_source"

    link: ImportLink
