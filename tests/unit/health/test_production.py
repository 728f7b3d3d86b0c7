"""What an inventory lacks for production, and that each remedy removes its line."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from tests.fakes.small_cluster import context, knowing

from kbpg.__main__ import run_command_line
from kbpg.cli.console import to_plain_text
from kbpg.cli.output import format_production_gaps
from kbpg.health import production
from kbpg.health.production import ProductionGap, find_production_gaps, production_facts
from kbpg.inventory.load import parse
from kbpg.inventory.template import Answers, NamedAddress, render_inventory
from kbpg.services.files import FileState

ROOT = Path(__file__).parents[3]
GAPS = [each for each in vars(production).values() if isinstance(each, ProductionGap)]
DB = tuple(NamedAddress(f"db-{n}", f"192.0.2.{n}") for n in (1, 2, 3))
PROXIES = (NamedAddress("px-1", "192.0.2.11"), NamedAddress("px-2", "192.0.2.12"))
NEW = render_inventory(Answers("shop", DB, PROXIES))
RESULTS = FileState("0:0", 0o644, "", "kbpg_check_finished_seconds 1\n")
HAS_RUN = {"px-1": RESULTS, "px-2": RESULTS}
NEVER_RAN = {"px-1": None, "px-2": None}
BUCKET = {"type": "s3", "address": "s3.example.org", "bucket": "shop", "region": "eu"}
SERVER = {"server": "px-1"}
RECEIVERS = SERVER | {"receivers": "receivers.yaml"}
COMPLETE = {
    "backup": {"repositories": [{"type": "host"}, BUCKET]},
    "monitoring": RECEIVERS | {"heartbeat": "heartbeat.url"},
    "prepare": {"firewall": "managed"},
    "maintenance": {"days": ["sun"], "start": "04:00"},
}


def gaps(results=HAS_RUN, **sections):
    """Return the gaps of a new inventory with these sections. `results` is the watch's file, by proxy."""
    settings = {key: value for key, value in (yaml.safe_load(NEW) | sections).items() if value is not None}
    cluster = replace(context(), inventory=parse(yaml.safe_dump(settings), "inventory.yaml"))
    queries = production_facts(cluster)
    answers = {name: {fact.key: file for fact in queries[name]} for name, file in results.items()}
    return find_production_gaps(cluster, knowing(answers, "px-1"))


def test_a_new_inventory_lacks_everything_but_the_firewall():
    assert to_plain_text(format_production_gaps(gaps(NEVER_RAN))) == (
        "\n"
        "for production, this inventory lacks\n"
        "  off-site backups      add to backup.repositories  docs/backup.md\n"
        "  alert delivery        set monitoring.receivers    docs/monitoring.md\n"
        "  a heartbeat           set monitoring.heartbeat    docs/monitoring.md\n"
        "  periodic checks       run kbpg monitoring watch   docs/monitoring.md\n"
        "  a maintenance window  set maintenance             docs/maintenance.md\n"
    )


def test_nothing_is_printed_for_a_complete_inventory():
    assert format_production_gaps(gaps(**COMPLETE)) == []


def test_every_line_fits_80_columns():
    assert max(len(line.text) for line in format_production_gaps(GAPS)) <= 80


@pytest.mark.parametrize(
    ("without", "key", "expected"),
    [
        ({"backup": None}, "backup.repositories", ["backups"]),
        ({"backup": {"repositories": [{"type": "host"}]}}, "backup.repositories", ["off-site"]),
        ({"monitoring": None}, "monitoring.receivers", ["alerts", "heartbeat", "watch"]),
        ({"monitoring": SERVER}, "monitoring.receivers", ["alerts", "heartbeat"]),
        ({"monitoring": RECEIVERS}, "monitoring.heartbeat", ["heartbeat"]),
        ({"monitoring": RECEIVERS | {"scrape_from": ["192.0.2.99"]}}, "monitoring.heartbeat", ["heartbeat"]),
        ({"prepare": {"firewall": "off"}}, "prepare.firewall", ["firewall"]),
        ({"maintenance": None}, "maintenance", ["maintenance"]),
    ],
)
def test_each_line_names_the_key_that_removes_it(without, key, expected):
    found = gaps(**COMPLETE | without)
    assert [gap.id for gap in found] == expected
    assert key in found[0].remedy.replace(":", "").split()
    section, _, name = key.partition(".")
    assert not name or name in COMPLETE[section]  # which the model has accepted
    assert f"{name or section}:" in (ROOT / found[0].page).read_text()


def test_the_watch_is_listed_until_it_has_reported_to_a_proxy():
    (gap,) = gaps(NEVER_RAN, **COMPLETE)
    command = gap.remedy.removeprefix("run ")
    assert command in (ROOT / gap.page).read_text()
    assert run_command_line([*shlex.split(command)[1:], "--help"]) == 0
    assert gaps(NEVER_RAN | {"px-2": RESULTS}, **COMPLETE) == []


def test_the_watch_is_not_listed_while_a_proxy_is_unreachable():
    assert gaps({"px-1": None}, **COMPLETE) == []


@pytest.mark.parametrize(
    "unseen",
    [
        {"monitoring": {"scrape_from": ["192.0.2.99"]}},
        {"backup": {"repositories": [{"type": "directory", "path": "/mnt/backups"}]}},
    ],
    ids=["own Prometheus", "mounted directory"],
)
def test_what_kbpg_cannot_see_is_not_listed(unseen):
    assert gaps(**COMPLETE | unseen) == []


def test_the_manual_lists_every_id():
    (row,) = (line for line in (ROOT / "docs/json.md").read_text().splitlines() if "production_gaps" in line)
    assert [gap.id for gap in GAPS if f"`{gap.id}`" not in row] == []
