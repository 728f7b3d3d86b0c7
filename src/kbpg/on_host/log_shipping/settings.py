"""What kbpg and the shipper exchange through files."""

from __future__ import annotations

from dataclasses import dataclass

OWN_CONTAINER = "kbpg-log-shipper"
CONFIG_DIR = "/etc/log-shipper"
SETTINGS_FILE = "settings.json"
CA_FILE = "ca.crt"
CLIENT_FILE = "client.pem"
"""The client certificate and its key; empty without one."""
STATE_DIR = "/state"
RUN_DIR = "/run/log-shipper"
"""In memory, so that the status is written on a full disk too, and never outlives the process."""
STATUS_FILE = f"{RUN_DIR}/status.json"
CONTAINERS_DIR = "/logs/containers"
SAVED_LOGS_DIR = "/logs/saved"


@dataclass(frozen=True)
class Settings:
    host: str
    receiver: str
    port: int
    level: str


@dataclass(frozen=True)
class Status:
    """`error` is that of the last attempt. The receiver has everything up to the Unix time `delivered_until`."""

    delivered_until: float
    error: str | None
    marker_delivered_at: float | None = None
    marker_pending_since: float | None = None
