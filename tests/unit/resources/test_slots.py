"""When a slot is created, and when a switchover waits for its copies."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import context, runtime

from kbpg.capabilities.cdc import slot_operations as cluster
from kbpg.capabilities.cdc import slot_resources as resource
from kbpg.capabilities.cdc.slot_operations import ClusterSlots
from kbpg.capabilities.cdc.slots import NodeSlots, SlotState, lost_slots_config, permanent_slots
from kbpg.common.errors import Refused

CONTEXT = context("databases: [{name: keybuzz, slots: [{name: orders}]}]\n")
WITH_SLOT = NodeSlots({"orders": SlotState("orders", "keybuzz", "pgoutput", False, True, 0, 0, None)}, (1, 5))
EMPTY = NodeSlots({}, (1, 5))


def fix(monkeypatch, on_primary=EMPTY):
    """Return the timelines that were registered, and "created" if the slot was."""
    done = []
    monkeypatch.setattr(resource, "read_slots", lambda _: ClusterSlots("db-1", {}, on_primary, {}))
    monkeypatch.setattr(resource, "register_slot", lambda *args: done.append(args[-1]))
    monkeypatch.setattr(resource, "create_slot", lambda *_: done.append("created"))
    managed = resource.ManagedSlot(CONTEXT, "keybuzz", CONTEXT.inventory.databases[0].slots[0])
    managed.fix(runtime("cluster", {}, {}), None)
    return done


def test_a_new_slot_is_registered_before_it_is_created(monkeypatch):
    assert fix(monkeypatch) == [0, "created"]


@pytest.mark.parametrize("on_primary", [EMPTY, WITH_SLOT])
def test_a_slot_is_lost_after_disaster_recovery_even_if_something_has_recreated_it(on_primary):
    assert on_primary.why_lost(permanent_slots(lost_slots_config(CONTEXT.inventory))["orders"])


def test_a_slot_that_the_replicas_do_not_have_is_not_taken_over(monkeypatch):
    with pytest.raises(Refused, match="not a permanent slot"):
        fix(monkeypatch, on_primary=WITH_SLOT)


@pytest.mark.parametrize(
    ("on_primary", "candidate", "refused"),
    [(WITH_SLOT, "", True), (WITH_SLOT, "db-3", True), (WITH_SLOT, "db-2", False), (EMPTY, "", False)],
)
def test_switchover_requires_the_slot_on_every_possible_candidate(
    monkeypatch, on_primary, candidate, refused
):
    found = ClusterSlots("db-1", {}, on_primary, {"db-2": WITH_SLOT, "db-3": EMPTY})
    monkeypatch.setattr(cluster, "read_slots", lambda _: found)
    monkeypatch.setattr(cluster, "_settle_timeout", lambda _: 0)
    here, detail = replace(runtime("cluster", {}, {}), context=CONTEXT), []
    try:
        cluster.require_slots_on_replicas(here, candidate)
    except Refused as error:
        detail = list(error.detail)
    assert detail == ["db-3 does not have slot orders"] * refused
