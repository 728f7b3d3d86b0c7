"""docs/monitoring.md says which alarms there are, and its examples are as good as they look."""

from __future__ import annotations

import re
from pathlib import Path

import yaml
from tests.worlds.small_cluster import context

from kbpg.monitoring.services.alertmanager import render_alertmanager_config
from kbpg.monitoring.services.alerts import CRITICAL, INHIBITIONS, alert_rules

TEXT = (Path(__file__).parents[3] / "docs" / "monitoring.md").read_text(encoding="utf-8")


def example(first: str) -> str:
    """Return the example that begins with this line."""
    found = re.search(rf"^```yaml\n({re.escape(first)}\n.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
    assert found
    return found[1]


def test_every_alarm_is_in_the_table_with_its_severity() -> None:
    told = re.findall(r"^\| `([A-Z]\w+)`(, critical)?", TEXT, re.MULTILINE)
    wanted = alert_rules(context("monitoring: {}\nbackup: {repositories: [{type: host}]}\n").inventory)
    assert sorted(told) == sorted((a.name, ", critical" * (a.severity == CRITICAL)) for a in wanted)


def test_an_alertmanager_of_the_users_own_gets_the_same_inhibitions() -> None:
    assert yaml.safe_load(example("inhibit_rules:"))["inhibit_rules"] == [dict(each) for each in INHIBITIONS]


def test_the_example_of_receivers_is_taken(tmp_path: Path) -> None:
    (tmp_path / "receivers.yaml").write_text(example("receivers:"), encoding="utf-8")
    made = render_alertmanager_config(
        context(f"monitoring: {{server: px-1, receivers: {tmp_path / 'receivers.yaml'}}}\n")
    )
    (receiver,) = yaml.safe_load(made)["receivers"]
    assert {"email_configs", "slack_configs", "webhook_configs"} < set(receiver)
