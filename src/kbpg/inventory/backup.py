"""Backups: the repositories that keep them, when they are made and how long they are kept."""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema

from kbpg.inventory.document import shown
from kbpg.inventory.types import (
    Duration,
    EmptyList,
    Endpoint,
    Fingerprints,
    HostName,
    LocalPath,
    Section,
    Text,
    as_plain,
)

DAY = 86400
LONGEST = 3650 * DAY
"""Seconds: ten years."""
HOUR = 3600


def _directory(value: str) -> str:
    """Check a path that stands in pgBackRest's configuration, on whatever machine it is."""
    if not re.fullmatch(r"(/[A-Za-z0-9._-]+)+", value) or {".", ".."} & set(value.split("/")):
        raise ValueError(
            "wanted an absolute path of letters, digits and . _ - (no spaces, no .., no / at the end), "
            f"got {shown(value)}"
        )
    return value


def _name(value: str) -> str:
    """Check a name that a store gives: of a bucket, a region, an account."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", value):
        raise ValueError(f"wanted a name of letters, digits and . _ -, got {shown(value)}")
    return value


def _times(value: Any) -> Any:
    """Return times of the day as a tuple of HH:MM, in order; one may stand without a list."""
    if value in ([], (), None):
        raise ValueError("wanted a time of the day in UTC such as 02:00, or a list of them, got none")
    return tuple(sorted({_time(each) for each in (value if isinstance(value, (list, tuple)) else [value])}))


def _time(value: Any) -> str:
    """Check a time of the day. Only text is one: other programs make 750 of 12:30, which could be 7:50 too."""
    found = (
        re.fullmatch(r"([01]?[0-9]|2[0-3]):([0-5][0-9])", value.strip()) if isinstance(value, str) else None
    )
    if found is None:
        raise ValueError(f"wanted a time of the day in UTC, from 00:00 to 23:59, got {shown(value)}")
    return f"{int(found[1]):02}:{found[2]}"


Kind = Literal["host", "directory", "sftp", "s3", "azure", "gcs"]
Directory = Annotated[
    Text,
    AfterValidator(_directory),
    WithJsonSchema({"type": "string", "pattern": "^(/[A-Za-z0-9._-]+)+$"}),
]
StoreName = Annotated[Text, AfterValidator(_name), WithJsonSchema({"type": "string"})]
StorePort = Annotated[int, Field(ge=1, le=65535)]
_TIME = {"type": "string", "pattern": "^([01]?[0-9]|2[0-3]):[0-5][0-9]$"}
Times = Annotated[
    tuple[str, ...],
    BeforeValidator(_times),
    WithJsonSchema({"anyOf": [_TIME, {"type": "array", "minItems": 1, "items": _TIME}]}),
]

KEYS: Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]] = MappingProxyType(
    {
        "host": ((), ("host", "path")),
        "directory": (("path",), ()),
        "sftp": (("address", "path", "user", "key", "fingerprint"), ("port",)),
        "s3": (("address", "bucket", "region"), ("path", "port", "path_style", "ca")),
        "azure": (("account", "bucket"), ("address", "path", "port", "path_style", "ca")),
        "gcs": (("bucket", "key"), ("path",)),
    }
)
"""The keys of each type of repository besides `type`: those it needs, and those it may have."""


class Repository(Section):
    """One place that keeps the backups and the archived WAL."""

    type: Annotated[Kind, BeforeValidator(as_plain)] = Field(
        description="what keeps it: host, the disk of a proxy, over TLS; directory, one that all db hosts share; "
        "sftp, a server; s3, azure, gcs, a bucket of Amazon S3 or what speaks like it, of Azure or Google"
    )
    host: HostName | None = Field(
        None, description="host: the proxy whose disk holds the repository (null: the last one)"
    )
    path: Directory | None = Field(
        None,
        description="directory of the repository. host: on that proxy (null: backup/repository under "
        "cluster.base_dir); directory, sftp: required; s3, azure, gcs: in the bucket (null: /CLUSTER)",
    )
    address: Endpoint | None = Field(
        None,
        description="address or name of the server. sftp: required; s3: required, such as "
        "s3.eu-west-1.amazonaws.com; azure: of the service (null: Azure's own)",
    )
    port: StorePort | None = Field(
        None, description="sftp, s3, azure: the server's TCP port (null: 22 of sftp, else 443)"
    )
    user: Text | None = Field(None, description="sftp: the login, required")
    key: LocalPath | None = Field(
        None,
        description="file on the machine with kbpg, required. sftp: the login's private key; gcs: the service "
        "account's key, as JSON",
    )
    fingerprint: Fingerprints = Field(
        (),
        description="sftp: fingerprint of the server's ECDSA key, or of its Ed25519 key if it has no ECDSA key, "
        "SHA256:… as ssh-keygen -l prints it; required, no other key is taken",
    )
    bucket: StoreName | None = Field(
        None,
        description="s3, azure, gcs: the bucket, which Azure calls container; required, and there already",
    )
    region: StoreName | None = Field(None, description="s3: the bucket's region, required")
    account: StoreName | None = Field(None, description="azure: the storage account, required")
    path_style: bool = Field(
        False,
        description="s3, azure: whether the bucket stands in the path of URLs and not in the host's name, as many "
        "stores of one's own want it",
    )
    ca: LocalPath | None = Field(
        None,
        description="s3, azure: PEM file with the authority that signed the server's certificate (null: the public "
        "ones)",
    )


class Backup(Section):
    """Where backups go, when they are made and how long they are kept."""

    repositories: Annotated[
        tuple[Repository, ...], Field(strict=False, json_schema_extra={"minItems": 1}), EmptyList
    ] = Field(
        description="where backups and archived WAL go, each to all of these: up to four, each type once"
    )
    at: Times = Field(("02:00",), description="when a backup is made: a time of the day in UTC, or a list")
    full_every: Duration = Field(
        7 * DAY,
        ge=DAY,
        le=LONGEST,
        description="seconds between two full backups, such as 7d; those between them hold what has changed",
    )
    keep: Duration = Field(
        14 * DAY,
        ge=DAY,
        le=LONGEST,
        description="seconds back to which every moment can be restored, such as 14d; at least full_every",
    )
    prove_every: Duration = Field(
        7 * DAY,
        ge=0,
        le=LONGEST,
        description="seconds between two proofs, in which the newest backup is restored, checked and thrown away; an "
        "hour at least; 0: never",
    )
    archive_timeout: Duration = Field(
        60,
        ge=10,
        le=HOUR,
        description="seconds after which WAL is archived though its file is not full: no more is lost with all db "
        "hosts",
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
        description="whether the proxy with the repository of type host receives WAL as it is written, so that no "
        "more than 5 s are lost with all db hosts; it has that WAL unencrypted until it is archived",
    )
    encrypt: bool = Field(
        True,
        description="whether the repositories are encrypted, with BACKUP_KEY of the credentials file; fixed once "
        "there are backups",
    )
