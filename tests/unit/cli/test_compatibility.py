"""Every name that users of commit 60160ab may rely on still exists. Never remove a line of released_names.txt."""

from pathlib import Path

import pytest
import typer
from tests.fakes.health_scenario import Scenario
from tests.fakes.small_cluster import context

from kbpg.cli.app import app
from kbpg.health.diagnose import ALL_CHECKS, run_checks
from kbpg.inventory.reference import json_schema
from kbpg.monitoring.report.metrics import metrics_from_diagnosis
from kbpg.monitoring.services.alerts import alert_rules

WITH_ALL_ALERTS = """
consensus: etcd
backup: {repositories: [{type: host}]}
monitoring: {check_every: 60}
postgresql: {parameters: {wal_level: logical}}
databases: [{name: orders, slots: [{name: changes}]}]
"""


def commands(command=None, path="kbpg"):
    """Yield each command, and each with each of its flags."""
    command = command or typer.main.get_command(app)
    yield path
    for option in command.params:
        for flag in (each for each in (*option.opts, *option.secondary_opts) if each.startswith("-")):
            yield f"{path} {flag}" + ("" if option.is_flag or option.count else " VALUE")
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(child, f"{path} {name}")


def inventory_keys():
    """Yield each key, and each with each of its choices."""
    schema = json_schema()

    def walk(node, path):
        yield from (f"{path} {choice}" for choice in node.get("enum", ()))
        for key, child in node.get("properties", {}).items():
            yield (inner := f"{path}.{key}".lstrip("."))
            yield from walk(child, inner)
        target = schema["$defs"].get(node.get("$ref", "").rpartition("/")[2])
        for child in (target, node.get("items"), *node.get("anyOf", ()), *node.get("oneOf", ())):
            yield from walk(child, path) if child else ()

    return walk(schema, "")


def metrics():
    snapshot = Scenario().snapshot()
    return [each.name for each in metrics_from_diagnosis(run_checks(snapshot), snapshot, {}, finished=0)]


def alerts():
    inventory = context(WITH_ALL_ALERTS, "name: kb, failsafe_mode: true").inventory
    return [each.name for each in alert_rules(inventory)]


KINDS = {
    "command": commands,
    "key": inventory_keys,
    "finding": lambda: [check.id for check in ALL_CHECKS],
    "metric": metrics,
    "alert": alerts,
}


@pytest.mark.parametrize("kind", KINDS)
def test_released_names_still_exist(kind):
    lines = Path(__file__).with_name("released_names.txt").read_text().splitlines()
    released = {line.removeprefix(f"{kind} ") for line in lines if line.startswith(f"{kind} ")}
    assert released
    assert released - set(KINDS[kind]()) == set()
