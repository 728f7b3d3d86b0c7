"""Find a seed of `kbpg drill soak`. A new kind of event changes the schedule of every seed."""

from itertools import count, islice

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.drills.soak.events import all_events, skipped_events
from kbpg.drills.soak.schedule import schedule
from kbpg.inventory.load import load


def available_events(cluster):
    skipped = skipped_events(load(cluster.inventory), CAPABILITIES, lab=True)
    return [event for event in all_events(CAPABILITIES) if event.name not in skipped]


def soak_command(cluster, names, length=1, *, restores=1):
    """Return a command whose `length` events have these names. Each further name makes the search much longer."""
    events = available_events(cluster)
    seed = next(
        n for n in count() if {step.event.name for step in islice(schedule(n, events), length)} == names
    )
    return "drill", "soak", "--seed", str(seed), "--events", str(length), "--restores", str(restores)
