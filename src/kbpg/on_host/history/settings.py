"""The collector's files in its container: the settings that step 09 writes, and the status that it reads."""

from __future__ import annotations

from dataclasses import dataclass

CONFIG_DIR = "/etc/kbpg"
AGENT_FILE = "agent.zip"
SETTINGS_FILE = "settings.json"
PASSWORD_FILE = "password"  # noqa: S105
DATA_DIR = "/data"
STORE_PATH = f"{DATA_DIR}/history.db"
RUN_DIR = "/tmp"  # noqa: S108
"""In memory, so that the status can report a full disk."""
STATUS_PATH = f"{RUN_DIR}/status.json"


@dataclass(frozen=True)
class Settings:
    nodes: dict[str, str]
    """The addresses of the nodes to record, by name."""
    site_addresses: list[str]
    """A node that streams from any other address is the leader of a standby site."""
    connection: dict[str, str]
    """libpq parameters, without the host and the password."""
    keep: int
    max_size: int


@dataclass(frozen=True)
class RecorderStatus:
    has_sampled: bool
    """Whether any sample has succeeded since the collector started."""
    problem: str | None = None
    problem_seconds: float = 0.0
    """The time since there was no problem."""
    failing_seconds: float = 0.0
    """The part of that time since the node was last down or unreachable."""
    verified_seconds: float | None = None
    """The time since the collector last found its own statements in the history."""
