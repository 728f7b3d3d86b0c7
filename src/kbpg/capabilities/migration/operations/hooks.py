"""The code of an upgrade is imported only while one is in progress."""

from kbpg.engine.model import Runtime
from kbpg.operations.hooks import OperationHooks, Recovery
lazy from kbpg.capabilities.migration.operations.recovery import for_site_promotion, for_store_rebuild


def _for_site_promotion(runtime: Runtime) -> Recovery | None:
    if not runtime.context.sibling:
        return None
    return for_site_promotion(runtime)


def _for_store_rebuild(runtime: Runtime) -> Recovery | None:
    if not runtime.context.sibling:
        return None
    return for_store_rebuild(runtime)


HOOKS = OperationHooks(for_site_promotion=_for_site_promotion, for_store_rebuild=_for_store_rebuild)
