"""docs/monitoring.md lists every alert, and its examples are valid."""

import re
from pathlib import Path

import yaml
from tests.fakes.small_cluster import context

from kbpg.capabilities.monitoring.alertmanager import render_alertmanager_config
from kbpg.capabilities.monitoring.alerts import CRITICAL, INHIBITIONS, alert_rules

TEXT = (Path(__file__).parents[3] / "docs" / "monitoring.md").read_text(encoding="utf-8")


def example(first: str) -> str:
    """Return the example that begins with this line."""
    found = re.search(rf"^```yaml\n({re.escape(first)}\n.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
    assert found
    return found[1]


def test_every_alert_is_in_the_table_with_its_severity() -> None:
    told = re.findall(r"^\| `([A-Z]\w+)`(, critical)?", TEXT, re.MULTILINE)
    slots = "databases: [{name: shop, slots: [{name: orders}]}]\n"
    sections = "monitoring: {}\nbackup: {repositories: [{type: host}]}\nconsensus: etcd\n"
    sections += "maintenance: {days: [sun], start: '04:00'}\n"
    wanted = alert_rules(context(sections + slots, cluster="name: kb, failsafe_mode: true").inventory)
    assert sorted(told) == sorted((a.name, ", critical" * (a.severity == CRITICAL)) for a in wanted)


def test_the_example_for_an_external_alertmanager_has_the_same_inhibit_rules() -> None:
    assert yaml.safe_load(example("inhibit_rules:"))["inhibit_rules"] == [dict(each) for each in INHIBITIONS]


def test_the_receivers_example_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "receivers.yaml").write_text(example("receivers:"), encoding="utf-8")
    made = render_alertmanager_config(
        context(f"monitoring: {{server: px-1, receivers: {tmp_path / 'receivers.yaml'}}}\n")
    )
    (receiver,) = yaml.safe_load(made)["receivers"]
    assert {"email_configs", "slack_configs", "webhook_configs"} < set(receiver)
