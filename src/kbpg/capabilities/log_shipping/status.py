"""Whether each shipper's marker reaches the receiver."""

from collections.abc import Iterator, Sequence
from functools import partial

from kbpg.capabilities.log_shipping.shipper import DeliveryFact
from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.services.container_files import WithoutDocker
from kbpg.services.layout import LOG_SHIPPER

MAX_AGE = 300
MAX_TRANSIT = 90
"""Seconds, which is enough for a restart of the receiver."""


def _facts(context: Context) -> Sequence[Fact[object]]:
    return [WithoutDocker(DeliveryFact())] if context.inventory.log_shipping else []


def verify_shipping(context: Context, facts: Facts) -> Iterator[Verification]:
    if context.inventory.log_shipping:
        for host in context.db_names:
            yield _verify_host(facts, host)


def _verify_host(facts: Facts, host: str) -> Verification:
    result = partial(Verification, Promise.RECORDING, host, "log shipping")
    try:
        delivery = facts.get(DeliveryFact(), host)
    except NotKnown as error:
        return result(Outcome.UNKNOWN, detail=error.reason)
    if (delivery.marker_wait or 0) > MAX_TRANSIT:
        detail = delivery.error or "a marker in the log has not reached the receiver"
        return result(Outcome.FAILED, detail=detail, remedy=f"{{kbpg}} logs {LOG_SHIPPER}")
    if delivery.error or delivery.marker_age is None or delivery.marker_age > MAX_AGE:
        return result(
            Outcome.UNKNOWN, detail=delivery.error or "the shipper has not delivered a recent marker"
        )
    return result(Outcome.OK, delivery.marker_age)


STATUS = StatusHooks(_facts, lambda context, facts: StatusSection({}), verifications=verify_shipping)
