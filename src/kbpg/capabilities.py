"""The list of capabilities. Only the entry point imports it, and no other module of the core names one of them."""

from __future__ import annotations

from kbpg.advice.capability import ADVICE
from kbpg.backup.capability import BACKUP
from kbpg.cdc.capability import CDC
from kbpg.engine.capability import Capabilities
from kbpg.history.capability import HISTORY
from kbpg.log_shipping.capability import LOG_SHIPPING
from kbpg.maintenance.capability import MAINTENANCE
from kbpg.migration.capability import MIGRATION
from kbpg.monitoring.capability import MONITORING
from kbpg.sites.capability import SITES

CAPABILITIES = Capabilities(
    (BACKUP, MONITORING, MIGRATION, CDC, SITES, HISTORY, ADVICE, LOG_SHIPPING, MAINTENANCE)
)
