"""The inventory's `backup` section: repositories, schedule and retention."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema

from kbpg.common.units import DAY, HOUR
from kbpg.inventory.document import format_value
from kbpg.inventory.types import (
    STRING_SCHEMA,
    Duration,
    EmptyList,
    Endpoint,
    Fingerprints,
    HostName,
    LocalPath,
    Section,
    Text,
    matching,
)

MAX_INTERVAL = 3650 * DAY
"""Ten years, in seconds."""


def _validate_directory(value: str) -> str:
    """Validate a path that is written into pgBackRest's configuration, for any type of repository."""
    if not re.fullmatch(r"(/[A-Za-z0-9._-]+)+", value) or {".", ".."} & set(value.split("/")):
        raise ValueError(
            "expected an absolute path of letters, digits and . _ - (no spaces, no .., no trailing /), "
            f"got {format_value(value)}"
        )
    return value


def _parse_times_of_day(value: Any) -> Any:
    """Return one time of day, or a list of them, as a sorted tuple of HH:MM."""
    if value in ([], (), None):
        raise ValueError("expected a time of day in UTC such as 02:00, or a list of them, got none")
    return tuple(
        sorted(
            {_parse_time_of_day(each) for each in (value if isinstance(value, (list, tuple)) else [value])}
        )
    )


def _parse_time_of_day(value: Any) -> str:
    """Validate a time of day. Numbers are rejected: YAML 1.1 turns 12:30 into 750, which could also mean 7:50."""
    found = (
        re.fullmatch(r"([01]?[0-9]|2[0-3]):([0-5][0-9])", value.strip()) if isinstance(value, str) else None
    )
    if found is None:
        raise ValueError(f"expected a time of day in UTC, from 00:00 to 23:59, got {format_value(value)}")
    return f"{int(found[1]):02}:{found[2]}"


Kind = Literal["host", "directory", "sftp", "s3", "azure", "gcs"]
Directory = Annotated[
    Text,
    AfterValidator(_validate_directory),
    WithJsonSchema({"type": "string", "pattern": "^(/[A-Za-z0-9._-]+)+$"}),
]
StoreName = Annotated[
    Text, matching(r"[A-Za-z0-9][A-Za-z0-9._-]*", "a name of letters, digits and . _ -"), STRING_SCHEMA
]
StorePort = Annotated[int, Field(ge=1, le=65535)]
_TIME_SCHEMA = {"type": "string", "pattern": "^([01]?[0-9]|2[0-3]):[0-5][0-9]$"}
Times = Annotated[
    tuple[str, ...],
    BeforeValidator(_parse_times_of_day),
    WithJsonSchema({"anyOf": [_TIME_SCHEMA, {"type": "array", "minItems": 1, "items": _TIME_SCHEMA}]}),
]

REPOSITORY_KEYS: Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]] = frozendict(
    {
        "host": ((), ("host", "path")),
        "directory": (("path",), ()),
        "sftp": (("address", "path", "user", "key", "fingerprint"), ("port",)),
        "s3": (("address", "bucket", "region"), ("path", "port", "path_style", "ca")),
        "azure": (("account", "bucket"), ("address", "path", "port", "path_style", "ca")),
        "gcs": (("bucket", "key"), ("path",)),
    }
)
"""The required and the optional keys of each repository type, besides `type`."""


class Repository(Section):
    """A repository for backups and archived WAL."""

    type: Kind = Field(
        description="kind of storage: host, a proxy's disk, over TLS; directory, a directory shared by all db hosts; "
        "sftp, an SFTP server; s3, Amazon S3 or a compatible store; azure, Azure Blob Storage; gcs, Google Cloud "
        "Storage"
    )
    host: HostName | None = Field(
        None, description="host: the proxy whose disk holds the repository (null: the last proxy)"
    )
    path: Directory | None = Field(
        None,
        description="directory of the repository. host: on that proxy (null: backup/repository under "
        "cluster.base_dir); directory, sftp: required; s3, azure, gcs: in the bucket (null: /CLUSTER)",
    )
    address: Endpoint | None = Field(
        None,
        description="address or host name of the server. sftp: required; s3: required, such as "
        "s3.eu-west-1.amazonaws.com; azure: the service endpoint (null: Azure's default)",
    )
    port: StorePort | None = Field(
        None, description="sftp, s3, azure: the server's TCP port (null: 22 for sftp, otherwise 443)"
    )
    user: Text | None = Field(None, description="sftp: the user name, required")
    key: LocalPath | None = Field(
        None,
        description="file on the controller, required. sftp: the user's private key; gcs: the service account's key, "
        "as JSON",
    )
    fingerprint: Fingerprints = Field(
        (),
        description="sftp: fingerprint of the server's ECDSA key, or of its Ed25519 key if it has no ECDSA key, "
        "SHA256:… as ssh-keygen -l prints it; required, and no other key is accepted",
    )
    bucket: StoreName | None = Field(
        None,
        description="s3, azure, gcs: the bucket (in Azure, the container); required, and must already exist",
    )
    region: StoreName | None = Field(None, description="s3: the bucket's region, required")
    account: StoreName | None = Field(None, description="azure: the storage account, required")
    path_style: bool = Field(
        False,
        description="s3, azure: whether to use path-style URLs, with the bucket in the path instead of the host "
        "name, as many self-hosted stores require",
    )
    ca: LocalPath | None = Field(
        None,
        description="s3, azure: PEM file with the CA that signed the server's certificate (null: the public CAs)",
    )

    @property
    def allows_replica_backups(self) -> bool:
        """pgBackRest cannot use one of its servers for the repository and another for PostgreSQL."""
        return self.type != "host"


class Backup(Section):
    """Backup repositories, schedule and retention."""

    repositories: Annotated[
        tuple[Repository, ...], Field(strict=False, json_schema_extra={"minItems": 1}), EmptyList
    ] = Field(
        description="repositories, each of which receives all backups and archived WAL: up to four, one per type"
    )
    at: Times = Field(
        ("02:00",), description="daily backup schedule: a time of day in UTC, or a list of times"
    )
    full_every: Duration = Field(
        7 * DAY,
        ge=DAY,
        le=MAX_INTERVAL,
        description="seconds between full backups, such as 7d; the backups in between contain only changes",
    )
    keep: Duration = Field(
        14 * DAY,
        ge=DAY,
        le=MAX_INTERVAL,
        description="seconds of retention, such as 14d: how far back point-in-time recovery reaches; at least "
        "full_every",
    )
    restore_test_every: Duration = Field(
        7 * DAY,
        ge=0,
        le=MAX_INTERVAL,
        description="seconds between restore tests, which restore the latest backup, verify it and discard the copy; "
        "at least an hour; 0: never; also accepted as prove_every",
    )
    archive_timeout: Duration = Field(
        60,
        ge=10,
        le=HOUR,
        description="seconds after which a partly filled WAL segment is archived, which limits the data loss if all "
        "db hosts are lost",
    )
    disk_reserve: int = Field(
        5,
        ge=0,
        le=50,
        description="percent of the data disk (256 MB at least) that unarchived WAL may not fill: beyond that it is "
        "discarded, which leaves a gap in the recovery window; 0: never discard, PostgreSQL stops on a full disk",
    )
    stream_wal: bool = Field(
        False,
        description="whether to stream WAL to the proxy with the repository of type host, so that fewer "
        "commits are lost if all db hosts are lost; that WAL is stored there unencrypted until it is archived",
    )
    from_replica: bool = Field(
        False,
        description="whether backups read the data from a replica, or from the primary only if no replica is "
        "current; backups to a repository of type host always read from the primary",
    )
    encrypt: bool = Field(
        True,
        description="whether to encrypt the repositories with BACKUP_KEY from the credentials file; cannot be "
        "changed once there are backups",
    )

    @property
    def has_s3(self) -> bool:
        return any(each.type == "s3" for each in self.repositories)
