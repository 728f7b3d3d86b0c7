"""The order of events: rounds that each hold every event, shuffled by the seed alone."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random

from kbpg.drills.soak.state import Event

ORDERED_EVENTS = ("password-rotation", "restore", "password-rotation", "undo")
"""These keep their order within a round, so that both cutovers go to data with revoked passwords."""
OUTAGE_EXTRAS = 2
"""Random events during an outage, besides its WAL switches and failover."""


@dataclass(frozen=True)
class Step:
    """An event, whether it `waits` for a healthy cluster, and the seed of its own random choices."""

    event: Event
    waits: bool
    seed: int


def schedule(seed: int, events: Sequence[Event]) -> Iterator[Step]:
    """Yield steps without end."""
    random = Random(seed)  # noqa: S311 (repeatable, not secret)
    while True:
        deck = _shuffle_round(random, events)
        if _is_valid_order([event.name for event in deck]):
            for event in deck:
                yield Step(event, event.needs_healthy or random.random() < 0.5, random.getrandbits(32))


def _is_valid_order(names: list[str]) -> bool:
    """An upgrade discards the data that an undo needs."""
    return "restore" not in names or (
        tuple(name for name in names if name in ORDERED_EVENTS) == ORDERED_EVENTS
        and "upgrade" not in names[names.index("restore") : names.index("undo")]
    )


def _shuffle_round(random: Random, events: Sequence[Event]) -> list[Event]:
    """Return a round in which the primary fails during an outage, with WAL that it could not archive."""
    deck = [event for event in events for _ in range(event.count)]
    named = {event.name: event for event in events}
    outage = []
    if "repository-down" in named:
        failover = "failover" if "failover" in named else "crash"
        outage = [
            named[name] for name in ("repository-down", "wal-switch", "wal-switch", failover, "repository-up")
        ]
        for event in outage:
            deck.remove(event)
        for event in random.sample([each for each in deck if not each.needs_repository], OUTAGE_EXTRAS):
            deck.remove(event)
            outage.insert(random.randrange(1, len(outage)), event)
    random.shuffle(deck)
    position = random.randint(0, len(deck))
    return [*deck[:position], *outage, *deck[position:]]
