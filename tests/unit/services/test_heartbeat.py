"""The heartbeat's inventory key, URL and route."""

import pytest
import yaml
from tests.fakes.small_cluster import context
from tests.fakes.two_sites import write_inventories

from kbpg.capabilities.monitoring import heartbeat
from kbpg.capabilities.monitoring.alertmanager import render_alertmanager_config
from kbpg.capabilities.monitoring.prometheus import render_prometheus_files
from kbpg.common.errors import InventoryError, UsageError
from kbpg.inventory.load import load


def monitored(receivers, url_file="url"):
    return context(f"monitoring: {{server: px-1, receivers: {receivers}, heartbeat: {url_file}}}\n")


def test_its_route_precedes_the_users_also_in_a_recovered_file(tmp_path):
    file = tmp_path / "receivers.yaml"
    file.write_text("receivers: [{name: all}]\nroute: {routes: [{receiver: all}]}\n")
    without = render_alertmanager_config(monitored(file, "null"))
    config = render_alertmanager_config(monitored(file))
    assert yaml.safe_load(config)["route"]["routes"] == [heartbeat.ROUTE, {"receiver": "all"}]
    file.write_bytes(config)
    assert render_alertmanager_config(monitored(file)) == config
    assert render_alertmanager_config(monitored(file, "null")) == without


def test_a_users_receiver_with_its_name_is_refused(tmp_path):
    file = tmp_path / "receivers.yaml"
    file.write_text("receivers: [{name: all}, {name: kbpg-heartbeat}]\n")
    with pytest.raises(UsageError, match="kbpg-heartbeat is reserved"):
        render_alertmanager_config(monitored(file))


def test_the_users_own_prometheus_does_not_get_the_rule():
    assert render_prometheus_files(monitored("to"))["rules.yml"].count(b"Heartbeat") == 0
    assert render_prometheus_files(monitored("to"), alertmanager="a:1")["rules.yml"].count(b"Heartbeat") == 1


@pytest.mark.parametrize("text", [None, "", "h/T0KEN", "https:///T0KEN", "http://a/T0KEN\nhttp://b/"])
def test_an_invalid_url_is_refused_and_not_shown(tmp_path, text):
    if text is not None:
        (tmp_path / "url").write_text(text)
    with pytest.raises(UsageError) as error:
        heartbeat.read_url(tmp_path / "url")
    assert "T0KEN" not in str(error.value.lines()).replace(str(tmp_path), "")


@pytest.mark.parametrize(
    ("receivers", "url_file", "message"),
    [("null", "url", "requires monitoring.receivers"), ("to", "'https://h/T0KEN'", "the URL is a secret")],
)
def test_refused_in_the_inventory(receivers, url_file, message):
    with pytest.raises(InventoryError) as error:
        monitored(receivers, url_file)
    assert message in str(error.value.lines())
    assert "T0KEN" not in str(error.value.lines())


@pytest.mark.parametrize(("file", "refused"), [("url", False), ("../url", True)])
def test_two_sites_cannot_share_the_file(tmp_path, file, refused):
    sites = (
        {"monitoring": {"server": f"{name}-proxy", "receivers": "to", "heartbeat": file}} for name in "ab"
    )
    assert bool(load(write_inventories(tmp_path, *sites)[0]).pair_error) == refused
