"""`backup.prove_every`, the former name of `backup.restore_test_every`, remains valid."""

import json

import pytest
from tests.fakes.small_cluster import HOSTS, context

from kbpg.capabilities.backup.services.pgbackrest import AGENT_SETTINGS_FILE, render_backup_files
from kbpg.capabilities.monitoring.prometheus import render_prometheus_files
from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.inventory.schema import json_schema

OLD, NEW = "prove_every", "restore_test_every"
INTERVALS = [("0", 0), ("3600", 3600), ("3d", 3 * 86400)]


def backup_section(*lines: str) -> str:
    """Return a backup section. After the line `cluster:`, the first of `lines` is line 4 of the inventory."""
    keys = ("repositories: [{type: host}]", *lines, "encrypt: false")
    return "backup:\n" + "".join(f"  {line}\n" for line in keys)


def rendered_files(line: str) -> dict[str, dict[str, bytes]]:
    """Return each host's backup files, and Prometheus's files."""
    given = context(backup_section(line) + "monitoring: {}\n")
    files = {host.name: render_backup_files(given, host) for host in given.inventory.hosts}
    return files | {"prometheus": render_prometheus_files(given)}


def problems(*lines: str) -> list[str]:
    with pytest.raises(InventoryError) as caught:
        parse(f"cluster: {{name: kb}}\n{backup_section(*lines)}{HOSTS}", "i.yaml")
    return list(caught.value.problems)


@pytest.mark.parametrize(("written", "seconds"), INTERVALS)
def test_both_names_give_the_same_inventory(written: str, seconds: int) -> None:
    old, new = (context(backup_section(f"{key}: {written}")).inventory for key in (OLD, NEW))
    assert old == new
    assert old.backup
    assert old.backup.restore_test_every == seconds


@pytest.mark.parametrize(("written", "seconds"), INTERVALS)
def test_both_names_give_the_same_rendered_files(written: str, seconds: int) -> None:
    old, new, default = map(rendered_files, (f"{OLD}: {written}", f"{NEW}: {written}", ""))
    assert old == new
    assert old["prometheus"]["rules.yml"] != default["prometheus"]["rules.yml"]
    assert json.loads(old["db-1"][AGENT_SETTINGS_FILE])[OLD] == seconds


def test_the_agents_settings_file_keeps_the_former_name() -> None:
    settings = json.loads(rendered_files(f"{NEW}: 2h")["db-1"][AGENT_SETTINGS_FILE])
    assert settings[OLD] == 7200
    assert NEW not in settings


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ((f"{OLD}: 1d", f"{NEW}: 2d"), 4),
        ((f"{NEW}: 2d", "keep: 30d", f"{OLD}: 1d"), 6),
        ((f"{NEW}: 1d", f"{OLD}: 1d"), 5),
    ],
    ids=["former name first", "former name last", "same value"],
)
def test_both_names_together_are_an_error_at_the_line_of_the_former(
    lines: tuple[str, ...], line: int
) -> None:
    assert problems(*lines) == [
        f"i.yaml:{line}: backup.{OLD}: is the former name of {NEW}, which is also set: remove one of them"
    ]


def test_both_names_together_hide_no_other_error() -> None:
    found = problems(f"{OLD}: 1d", f"{NEW}: often", "keep: soon")
    assert [problem.split(": ")[:2] for problem in found] == [
        ["i.yaml:4", f"backup.{OLD}"],
        ["i.yaml:5", f"backup.{NEW}"],
        ["i.yaml:6", "backup.keep"],
    ]


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("often", 'expected seconds or a duration such as 90s, 30m or 1h, got "often"'),
        ("", "expected a whole number, got nothing"),
        ("-1", "expected 0 or more, got -1 (seconds between restore tests"),
        ("7", "expected an hour or more, or 0 for never, got 7 s: write days as 7d"),
    ],
)
def test_an_invalid_value_under_the_former_name_is_reported_at_its_line(written: str, message: str) -> None:
    """The message uses the key's current name."""
    (problem,) = problems("keep: 30d", f"{OLD}: {written}")
    assert problem.startswith(f"i.yaml:5: backup.{NEW}: {message}")
    assert problems("keep: 30d", f"{NEW}: {written}") == [problem]


def test_the_json_schema_accepts_both_names_and_deprecates_the_former() -> None:
    backup = json_schema()["$defs"]["Backup"]
    old, new = backup["properties"][OLD], backup["properties"][NEW]
    assert (new["type"], new["minimum"]) == (["integer", "string"], 0)
    assert "deprecated" not in new
    assert old == {**new, "deprecated": True}
    assert not {OLD, NEW} & set(backup["required"])
