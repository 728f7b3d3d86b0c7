"""The soak test's check that the shippers have come through its events."""

import time
from collections.abc import Iterator

from kbpg.capabilities.log_shipping.shipper import DeliveryFact
from kbpg.common.errors import KbpgError
from kbpg.common.wait import Poll
from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak.state import Soak
from kbpg.engine.model import Runtime

DELIVERY_TIMEOUT = 180.0
READ_INTERVAL = 5.0


def check_logs_are_delivered(soak: Soak) -> None:
    """Wait until the receiver has everything that was logged up to now."""
    if soak.drill_cluster.context.inventory.log_shipping is None:
        return
    started = time.monotonic()
    for _ in Poll(DELIVERY_TIMEOUT, READ_INTERVAL):
        problems = list(_problems(soak.drill_cluster.runtime, max_lag=time.monotonic() - started))
        if not problems:
            return
    raise KbpgError("the logs are no longer shipped", detail=problems)


def _problems(runtime: Runtime, max_lag: float) -> Iterator[str]:
    for host in runtime.context.host_names:
        delivery = runtime.read(DeliveryFact(), host)
        if delivery is None:
            yield f"{host}: the log shipper does not report its status"
        elif delivery.lag > max_lag:
            yield f"{host}: {delivery.error or 'the shipper is behind'}"


HOOKS = DrillHooks(after_soak=check_logs_are_delivered)
