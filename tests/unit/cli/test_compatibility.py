"""Every name that users of a release may rely on still exists. The changelog lists any that is removed."""

from pathlib import Path

import pytest
import typer
from tests.fakes.command_line import parse
from tests.fakes.health_scenario import Scenario
from tests.fakes.small_cluster import context

from kbpg.capabilities.monitoring.alerts import alert_rules
from kbpg.capabilities.monitoring.metrics import metrics_from_diagnosis
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.health.diagnose import all_checks, run_checks
from kbpg.inventory.schema import json_schema

WITH_ALL_ALERTS = """
consensus: etcd
backup: {repositories: [{type: host}]}
monitoring: {check_every: 60}
postgresql: {parameters: {wal_level: logical}}
databases: [{name: orders, slots: [{name: changes}]}]
"""

RELEASED_ARGUMENTS = {
    "access explain": "clerk 192.0.2.1",
    "access issue": "clerk certificates",
    "access revoke": "1f",
    "app": "shop",
    "config set": "work_mem=8MB ttl=30",
    "consensus remove-member": "192.0.2.1:2222",
    "credentials encrypt": "a.pub b.pub",
    "credentials members add": "a.pub b.pub",
    "credentials members remove": "alice",
    "credentials rotate": "role clerk",
    "credentials set": "NAME",
    "credentials unset": "NAME",
    "drill": "first second",
    "failover": "--to db-2",
    "failover demote-others": "--to db-2",
    "images load": "images.tar",
    "images save": "images.tar",
    "import check": "postgresql://owner@old.example/shop",
    "import start": "postgresql://owner@old.example/shop",
    "inventory diff": "3",
    "inventory pull": "3",
    "journal show": "last",
    "lab ssh": "db-1 -- ls -l",
    "logs": "--host db-1 patroni",
    "monitoring config": "out",
    "psql": "-- -At",
    "recover": "root@db-1",
    "reinit": "--host db-2",
    "site switchover": "--to west",
    "slots drop": "changes",
    "slots reset": "changes",
    "step": "03",
    "upgrade check": "--to 17",
    "upgrade prepare": "--to 17",
}
"""What completes a released command."""
FLAGS_THAT_RUN_WHILE_PARSING = {"--version", "--install-completion", "--show-completion"}


def released_names(kind):
    lines = Path(__file__).with_name("released_names.txt").read_text().splitlines()
    names = {line.removeprefix(f"{kind} ") for line in lines if line.startswith(f"{kind} ")}
    assert names
    return names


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
    "key": inventory_keys,
    "finding": lambda: [check.id for check in all_checks(CAPABILITIES)],
    "metric": metrics,
    "alert": alerts,
}


@pytest.mark.parametrize("kind", KINDS)
def test_released_names_still_exist(kind):
    assert released_names(kind) - set(KINDS[kind]()) == set()


def test_released_commands_still_parse():
    root_flags = {flag for param in parse(["-v"]).command.params for flag in param.opts}
    assert root_flags >= FLAGS_THAT_RUN_WHILE_PARSING
    lines = {name.removeprefix("kbpg").strip() for name in released_names("command")}
    errors = {}
    for line in lines - FLAGS_THAT_RUN_WHILE_PARSING:
        command = line.partition(" -")[0]
        arguments = RELEASED_ARGUMENTS.get(command, "")
        words = f"{line.replace('VALUE', '16')} -v {arguments}".split()  # a group alone would print its help
        try:
            parse(words)
        except typer.TyperException as error:
            errors[line] = str(error)
    assert errors == {}
