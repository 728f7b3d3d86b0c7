"""The hosts of the inventory, and their SSH settings."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from pydantic import (
    Field,
)

from kbpg.inventory.services import (
    Parameters,
)
from kbpg.inventory.types import (
    Address,
    Duration,
    Endpoint,
    Fingerprints,
    HostName,
    JumpHost,
    LocalPath,
    Seconds,
    Section,
    Size,
    SshPort,
    Text,
    UserName,
)

Role = Literal["db", "proxy"]


LAB_KEY_COMMENT = "kbpg-lab"


class SshSettings(Section):
    """SSH settings for all hosts; a host may override them."""

    user: UserName | None = Field(
        None,
        description="SSH user: root, or a user with unrestricted sudo (null: ~/.ssh/config, else root)",
    )
    port: SshPort | None = Field(None, description="SSH port of the hosts (null: ~/.ssh/config, else 22)")
    key: LocalPath | None = Field(
        None,
        description="private key file; its certificate KEY-cert.pub is used too (null: ~/.ssh/config and the agent)",
    )
    jump: JumpHost | None = Field(
        None,
        description="jump host, as user@host:port; the user defaults to root (null: ~/.ssh/config, else no jump "
        "host)",
    )
    jump_fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of the jump host's key, SHA256:…, or a list; no other key is accepted (empty: "
        "known_hosts)",
    )
    known_hosts: LocalPath | None = Field(
        None, description="file with the host keys (null: ~/.ssh/config, else ~/.ssh/known_hosts)"
    )
    connect_timeout: Seconds = Field(
        10,
        ge=1,
        le=600,
        description="seconds each stage of a login may take; if not set, status and diagnose use a shorter timeout",
    )
    sudo: bool = Field(
        True,
        description="whether to use sudo if the SSH user is not root; kbpg prompts once if sudo needs a password",
    )


class HostSsh(Section):
    """SSH overrides for one host; the other settings come from `ssh:`."""

    host: Endpoint | None = Field(
        None, description="address or name to connect to (null: ~/.ssh/config, else the host's address)"
    )
    user: UserName | None = Field(None, description="SSH user on this host")
    port: SshPort | None = Field(None, description="SSH port of this host")
    key: LocalPath | None = Field(None, description="private key file for this host")
    jump: JumpHost | None = Field(None, description="jump host, as user@host:port")
    jump_fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of the jump host's key; inherited from `ssh:` only if jump is inherited too",
    )
    fingerprint: Fingerprints = Field(
        (),
        description="fingerprint of this host's key, SHA256:… as ssh-keygen -l prints it, or a list for several key "
        "types; no other key is accepted, and kbpg does not prompt (empty: known_hosts)",
    )
    known_hosts: LocalPath | None = Field(None, description="file with this host's key")
    connect_timeout: Seconds | None = Field(
        None, ge=1, le=600, description="seconds each stage of a login may take"
    )
    sudo: bool | None = Field(None, description="whether to use sudo if the SSH user is not root")


class Host(Section):
    """One server. Compared and hashed by value, so it can be a dictionary key."""

    role: ClassVar[Role]

    name: HostName = Field(description="host name; for a db host, also its Patroni member name")
    address: Address = Field(
        description="IPv4 address in the cluster's network, at which the other hosts reach this one"
    )
    ssh: HostSsh = Field(HostSsh(), description="SSH overrides for this host")
    zone: Text | None = Field(
        None,
        description="the rack, room or availability zone that can fail as a whole; plan warns if the cluster would "
        "not survive that (null: no check)",
    )

    def __str__(self) -> str:
        return self.name


class DbHost(Host):
    """A host that runs Patroni and PostgreSQL."""

    role: ClassVar[Role] = "db"

    replica_only: bool | None = Field(
        None,
        description="whether this host never becomes the primary or a synchronous standby, and has no vote in the "
        "consensus store; see docs/replicas.md (null: only with delay)",
    )
    reads: bool | None = Field(
        None,
        description="whether the read-only port uses this host while it is a replica (null: unless it has delay)",
    )
    delay: Annotated[Duration, Field(ge=1, le=7 * 86400)] | None = Field(
        None,
        description="seconds by which this replica's replay stays behind the primary, such as 1h (null: none)",
    )
    memory: Annotated[Size, Field(ge=256 << 20)] | None = Field(
        None,
        description="bytes of memory from which this replica's own settings are computed, such as 4GB; requires "
        "replica_only (null: the cluster's settings)",
    )
    parameters: Parameters = Field(
        {}, description="PostgreSQL settings for this replica, such as work_mem: 256MB; requires replica_only"
    )

    def __hash__(self) -> int:
        return hash((self.name, self.address))

    @property
    def is_voter(self) -> bool:
        """Whether it can become the primary or a synchronous standby, and counts towards the quorum."""
        return not (self.replica_only or self.delay)

    @property
    def serves_reads(self) -> bool:
        return self.reads is not False and not self.delay


class ProxyHost(Host):
    """A host that runs HAProxy and PgBouncer."""

    role: ClassVar[Role] = "proxy"


@dataclass(frozen=True)
class Ssh:
    """The effective SSH settings of one host: its overrides merged with `ssh:`, with absolute paths.

    None means not set in the inventory: ~/.ssh/config applies, then SSH's defaults and the host's address.
    """

    host: str | None
    port: int | None
    user: str | None
    key: Path | None
    jump: str | None
    known_hosts: Path | None
    connect_timeout: float
    sudo: bool
    fingerprints: tuple[str, ...] = ()
    jump_fingerprints: tuple[str, ...] = ()
