"""Slots exist only at the source, and a site switchover loses them only with consent."""

from unittest.mock import MagicMock

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.capabilities.cdc import site_change
from kbpg.capabilities.cdc.slot_operations import ClusterSlots
from kbpg.capabilities.cdc.slot_resources import ManagedSlot, StandbySlots
from kbpg.capabilities.cdc.slots import NodeSlots, PermanentSlot, SlotState, lost_slots_config
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.cli_switchover import _confirm_slot_loss
from kbpg.common.errors import Refused
from kbpg.engine.options import Options
from kbpg.services.patroni import ConfigFact, NodeFact

CONTEXT = context("databases: [{name: keybuzz, slots: [{name: orders}]}]\n")
ORDERS = ManagedSlot(CONTEXT, "keybuzz", CONTEXT.inventory.databases[0].slots[0])
MARKED = lost_slots_config(CONTEXT.inventory)


def differs(resource, role, config):
    node = NodeFact(8008)
    answers = {node.key: node.parse(200, {"state": "running", "role": role}), ConfigFact(8008).key: config}
    facts = knowing({"db-1": answers}, "cluster")
    return resource.have(facts) != resource.want(facts)


def test_a_standby_creates_no_slot_and_neither_does_it_after_its_promotion():
    assert differs(ORDERS, "primary", {})
    assert not differs(ORDERS, "standby_leader", {})
    assert differs(StandbySlots(CONTEXT), "standby_leader", {})
    assert not differs(StandbySlots(CONTEXT), "standby_leader", MARKED)
    assert not differs(StandbySlots(CONTEXT), "primary", {})
    assert not differs(ORDERS, "primary", MARKED)


def test_the_former_source_forgets_only_the_entries_that_kbpg_manages():
    entries = {"kbpg_site": {"type": "physical"}, "theirs": {"database": "keybuzz", "plugin": "pgoutput"}}
    for name in ("orders", "removed"):
        entries |= PermanentSlot(name, "keybuzz", "pgoutput", 0).config_patch(3)["slots"]
    changes = site_change.standby_slot_changes(CONTEXT.inventory, {"slots": entries})
    assert changes == MARKED["slots"] | {"removed": None}


def test_the_notice_names_unlisted_slots_but_not_lost_ones(monkeypatch):
    states = {
        name: SlotState(name, "keybuzz", "pgoutput", False, name != "invalid", 0, 0, None)
        for name in ("orders", "unlisted", "invalid")
    }
    permanent = {name: PermanentSlot(name, "keybuzz", "pgoutput", 1) for name in ("orders", "missing")}
    found = ClusterSlots("db-1", permanent, NodeSlots(states, (1,)), {})
    monkeypatch.setattr(site_change, "read_slots", lambda _: found)
    assert site_change.intact_slot_names(None) == ["orders", "unlisted"]


@pytest.mark.parametrize(
    ("yes", "terminal", "answer", "allowed", "proceeds"),
    [
        (True, True, True, False, False),
        (False, False, True, False, False),
        (False, True, False, False, False),
        (False, True, True, False, True),
        (False, False, False, True, True),
    ],
)
def test_yes_is_no_consent_to_losing_slots(monkeypatch, yes, terminal, answer, allowed, proceeds):
    monkeypatch.setattr("sys.stdin", MagicMock(isatty=lambda: terminal))
    console = MagicMock(confirm=lambda _: answer)
    _confirm_slot_loss(Options(yes=yes, capabilities=CAPABILITIES), console, [], allowed=False)
    if proceeds:
        _confirm_slot_loss(Options(yes=yes, capabilities=CAPABILITIES), console, ["orders"], allowed=allowed)
    else:
        with pytest.raises(Refused, match="would lose the slots orders"):
            _confirm_slot_loss(
                Options(yes=yes, capabilities=CAPABILITIES), console, ["orders"], allowed=allowed
            )
    assert "are lost: orders" in str(console.log.call_args)
