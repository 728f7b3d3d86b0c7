"""`config show`: differences from the inventory, unmanaged settings, pending restarts, and their output."""

from typing import Any

import pytest
from tests.fakes.small_cluster import DATABASES, context, hosts, knowing, runtime

from kbpg.cli.building.config import format_settings_comparison
from kbpg.cli.console import to_plain_text
from kbpg.common.errors import NotConverged
from kbpg.engine.facts import NotKnown
from kbpg.operations.config import (
    ConfigComparison,
    ServerSetting,
    SettingRow,
    SettingsFact,
    build_setting_rows,
    compare_config_with_inventory,
)
from kbpg.services.machine import DiskSizeFact, Hardware, HardwareFact
from kbpg.services.patroni import ConfigFact, NodeFact
from kbpg.steps.resources.patroni import desired_configuration

CONTEXT = context()
NODE, CONFIG, SERVER = NodeFact(8008), ConfigFact(8008), SettingsFact(CONTEXT.superuser_login())
GB = 1 << 30


def answers(changed: dict[str, Any] | None = None, leader: str = "db-2") -> dict[str, dict[str, object]]:
    """Return the facts of a cluster that matches the inventory, except for the top-level keys in `changed`."""
    machine: dict[str, object] = {
        HardwareFact().key: Hardware(2 * GB, 2),
        DiskSizeFact("/opt/keybuzz/postgres/data").key: 100 * GB,
    }
    right = desired_configuration(CONTEXT, knowing(dict.fromkeys(DATABASES, machine), "db-1"))
    found: dict[str, dict[str, object]] = {}
    for name in DATABASES:
        role = "primary" if name == leader else "replica"
        found[name] = {
            **machine,
            NODE.key: NODE.parse(200, {"state": "running", "role": role}),
            CONFIG.key: {**right, **(changed or {})},
            SERVER.key: {"jit": ServerSetting("jit", "off", "off", "user", False, "file", "")},
        }
    return found


def seen(found: dict[str, dict[str, object]]) -> ConfigComparison:
    return compare_config_with_inventory(runtime("cluster", hosts(), found))


def test_cluster_that_matches_the_inventory() -> None:
    found = seen(answers())
    assert found.leader == "db-2"
    assert found.matches_inventory
    assert found.to_json()["agrees"] is True
    assert to_plain_text(format_settings_comparison(found)).endswith(
        "the cluster matches the inventory, no restart pending\n"
    )


def test_differing_settings_are_shown_next_to_the_inventory_values() -> None:
    found = seen(answers({"ttl": 45, "nofailover_hint": "x", "pause": True}))
    assert not found.matches_inventory
    assert [row for row in found.rows if row.differs] == [
        SettingRow("nofailover_hint", "x", None),
        SettingRow("ttl", "45", "20"),
    ]
    lines = to_plain_text(format_settings_comparison(found)).splitlines()
    assert any(line.split() == ["ttl", "45", "20"] for line in lines)
    assert any(line.split() == ["pause", "True", "not", "managed"] for line in lines)
    assert "2 settings differ: apply-all sets the inventory's values" in lines
    assert {s["key"] for s in found.to_json()["settings"] if s["left_alone"]} == {"pause"}


def test_pending_restarts_and_unresponsive_nodes_are_shown() -> None:
    scenario = answers()
    waiting = ServerSetting("shared_buffers", "1", "8kB", "postmaster", True, "file", "")
    scenario["db-1"][SERVER.key] = {"shared_buffers": waiting}
    scenario["db-3"][SERVER.key] = NotKnown("connection refused")
    found = seen(scenario)
    assert not found.matches_inventory
    assert found.pending == {"db-1": ["shared_buffers"], "db-2": []}
    assert found.unresponsive == {"db-3": "connection refused"}
    text = to_plain_text(format_settings_comparison(found))
    assert "db-1: pending restart: shared_buffers\n" in text
    assert "db-3: connection refused\n" in text


def test_pending_restart_reported_only_by_patroni_is_shown() -> None:
    """A replica that keeps the primary's larger value has nothing pending in PostgreSQL, but does in Patroni."""
    scenario = answers()
    body = {"state": "running", "role": "replica", "pending_restart": True}
    scenario["db-1"][NODE.key] = NODE.parse(200, body)
    assert seen(scenario).pending["db-1"] == ["reported by Patroni"]


def test_unknown_host_memory_still_shows_the_cluster_settings() -> None:
    scenario = answers({"ttl": 45})
    scenario["db-3"][HardwareFact().key] = NotKnown("db-3 is away")
    found = seen(scenario)
    assert found.unknown == "db-3 is away"
    assert not [row for row in found.rows if row.differs]
    assert not found.matches_inventory
    assert "could not compute the inventory's settings: db-3 is away\n" in to_plain_text(
        format_settings_comparison(found)
    )


def test_config_show_fails_without_a_primary() -> None:
    with pytest.raises(NotConverged, match="could not read the configuration: there is no primary"):
        seen(answers(leader="nobody"))


def test_postgresql_parameters_are_sorted_last_by_name() -> None:
    wanted = {"ttl": 20, "postgresql": {"parameters": {"b": 1, "a": True}, "use_slots": True}}
    names = [row.key for row in build_setting_rows(wanted, wanted)]
    assert names == ["ttl", "postgresql.use_slots", "postgresql.parameters.a", "postgresql.parameters.b"]
