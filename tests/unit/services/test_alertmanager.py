"""alertmanager.yml: the user's receivers are passed on unchanged in any encoding, and their secrets are masked."""

import codecs
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.fakes.small_cluster import HOSTS, context

from kbpg.capabilities.monitoring.alertmanager import mask_secrets, render_alertmanager_config
from kbpg.common.errors import UsageError
from kbpg.inventory.load import parse

FILE = """\
# who is woken
route:
  receiver: night
  group_wait: 5m
receivers:
  - name: night
    email_configs:
      - {to: dba@example.org, smarthost: "mail.example.org:587", auth_password: 0123456, send_resolved: yes}
    webhook_configs:
      - url: 'https://example.org/Grüße?a=#b'
time_intervals:
  - name: hours
    time_intervals: [{times: [{start_time: 09:00, end_time: 17:00}]}]
"""


def made(tmp_path: Path, text: str | bytes | None) -> str:
    """Return alertmanager.yml for this receivers file, or for none."""
    file = tmp_path / "receivers.yaml"
    named = "" if text is None else f", receivers: {file}"
    if text is not None:
        file.write_bytes(text if isinstance(text, bytes) else text.encode())
    return render_alertmanager_config(context(f"monitoring: {{server: px-1{named}}}\n")).decode()


def words(text: str) -> Any:
    """Return the scalars as written. Interpreting numbers and times is left to Alertmanager."""
    return yaml.load(text, Loader=yaml.BaseLoader)  # noqa: S506 (makes nothing but text)


def test_without_a_file_alerts_go_to_the_null_receiver(tmp_path: Path) -> None:
    found = words(made(tmp_path, None))
    assert found["receivers"] == [{"name": "nobody"}]
    assert found["route"]["receiver"] == "nobody"


def test_scalars_are_passed_on_as_written(tmp_path: Path) -> None:
    text = made(tmp_path, FILE)
    given, found = words(FILE), words(text)
    assert {key: found[key] for key in ("receivers", "time_intervals")} == {
        key: given[key] for key in ("receivers", "time_intervals")
    }
    assert {"receiver": "night", "group_wait": "5m", "repeat_interval": "12h"}.items() <= found[
        "route"
    ].items()
    # Unquoted is unquoted: a quoted yes is no boolean to Alertmanager
    for plain in ("send_resolved: yes\n", "start_time: 09:00\n", "auth_password: 0123456\n"):
        assert plain in text


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_the_file_is_read_in_any_unicode_encoding(tmp_path: Path, encoding: str) -> None:
    assert made(tmp_path, FILE.replace("\n", "\r\n").encode(encoding)) == made(tmp_path, FILE)


def test_a_route_may_leave_out_its_receiver(tmp_path: Path) -> None:
    found = words(made(tmp_path, "receivers: [{name: a}, {name: b}]\nroute: {repeat_interval: 1h}\n"))
    assert (found["route"]["receiver"], found["route"]["repeat_interval"]) == ("a", "1h")


def test_user_inhibit_rules_are_appended_to_kbpgs(tmp_path: Path) -> None:
    own = "inhibit_rules: [{source_matchers: [a=b], target_matchers: [c=d]}]\n"
    before = words(made(tmp_path, None))["inhibit_rules"]
    after = words(made(tmp_path, f"receivers: [{{name: a}}]\n{own}"))["inhibit_rules"]
    assert after == [*before, {"source_matchers": ["a=b"], "target_matchers": ["c=d"]}]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", ":1: the file is empty"),
        ("- name: a\n", ":1: expected receivers: followed by a list"),
        ("route: {}\n", "receivers: expected a list of receivers, each with a name"),
        ("receivers: []\n", ":1: receivers: expected a list of receivers, each with a name"),
        ("receivers:\n  - webhook_configs: []\n", ":1: receivers: every receiver needs a name"),
        (
            "receivers: [{name: a}]\ntemplates: [x]\n",
            ':2: "templates" is not supported: expected one of receivers, route',
        ),
        ("receivers: [{name: a}]\nroute: a\n", ":2: route: expected a mapping"),
        ("receivers: [{name: a}]\nroute: {routes: a}\n", ":2: routes: expected a list"),
        ("receivers: [{name: a}]\nreceivers: [{name: b}]\n", ":2: duplicate key, first given in line 1"),
        ("receivers:\n\t- name: a\n", ":2: line is indented with a tab"),
        (b"receivers: [{name: \xff}]\n", ":1: invalid UTF-8"),
        (codecs.BOM_UTF16_LE + b"a", "starts as UTF-16 but is not valid UTF-16"),
    ],
)
def test_an_invalid_receivers_file_is_refused_with_its_line(
    tmp_path: Path, text: str | bytes, said: str
) -> None:
    with pytest.raises(UsageError) as refused:
        made(tmp_path, text)
    assert refused.value.message.startswith(f"{tmp_path / 'receivers.yaml'}:")
    assert said in refused.value.message
    assert "monitoring.receivers" in str(refused.value.hint)


def test_a_missing_receivers_file_is_reported(tmp_path: Path) -> None:
    inventory = f"monitoring: {{server: px-1, receivers: {tmp_path / 'none.yaml'}}}\n"
    with pytest.raises(UsageError, match=r"none\.yaml: no such file or directory"):
        render_alertmanager_config(context(inventory))
    assert parse(f"cluster: {{name: kb}}\n{inventory}{HOSTS}", "i.yaml").monitoring


def test_secrets_are_masked_in_alertmanagers_errors() -> None:
    content = b"""\
receivers:
- name: night
  webhook_configs: [{url: "http://me:pa:ss@example.org/T0KEN"}]
  slack_configs: [{api_url: long-secret-word, channel: alarms}]
route: {group_wait: soon}
"""
    said = [
        'parse "http://me:pa:ss@example.org/T0KEN": invalid port ":ss@example.org" after host',
        "line 4: cannot unmarshal !!str `long-se...` into config.URL",
        'not a valid duration string: "soon"',
        'undefined receiver "night" used in route',
    ]
    assert mask_secrets(said, content) == [
        "parse …: invalid port … after host",
        "line 4: cannot unmarshal !!str … into config.URL",
        *said[2:],
    ]
