"""The list of capabilities. Only the entry point imports it, and no other module of the core names one of them."""

from kbpg.capabilities.advice.capability import ADVICE
from kbpg.capabilities.backup.capability import BACKUP
from kbpg.capabilities.cdc.capability import CDC
from kbpg.capabilities.history.capability import HISTORY
from kbpg.capabilities.log_shipping.capability import LOG_SHIPPING
from kbpg.capabilities.maintenance.capability import MAINTENANCE
from kbpg.capabilities.migration.capability import MIGRATION
from kbpg.capabilities.monitoring.capability import MONITORING
from kbpg.capabilities.sites.capability import SITES
from kbpg.engine.capability import Capabilities

CAPABILITIES = Capabilities(
    (BACKUP, MONITORING, MIGRATION, CDC, SITES, HISTORY, ADVICE, LOG_SHIPPING, MAINTENANCE)
)
