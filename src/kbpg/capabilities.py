"""The list of capabilities. No other module of the core may name one of their modules."""

from __future__ import annotations

from kbpg.backup.capability import Backup
from kbpg.capability import Capability
from kbpg.cdc.capability import Cdc
from kbpg.migration.capability import Migration
from kbpg.monitoring.capability import Monitoring
from kbpg.sites.capability import Sites

CAPABILITIES: tuple[Capability, ...] = (Backup(), Monitoring(), Migration(), Cdc(), Sites())
