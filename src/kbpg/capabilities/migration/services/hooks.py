"""During an upgrade, commands address the cluster that serves clients."""

from __future__ import annotations

from kbpg.capabilities.migration.services.state import serving_context
from kbpg.services.hooks import ServiceHooks

HOOKS = ServiceHooks(serving_context=serving_context)
