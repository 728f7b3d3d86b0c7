"""Failover presets: they supply consistent defaults, which explicit keys override."""

import pytest
from script.inventory_reference import preset_inventory, render_presets_section

from kbpg.common.errors import InventoryError
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory.load import parse
from kbpg.inventory.model import PRESETS, Inventory
from kbpg.inventory.prediction import predict_recovery_times
from kbpg.inventory.types import section_model_of
from kbpg.services import patroni
from kbpg.services.templates import render

HOSTS = """
cluster: {name: test}
db: [{name: a, address: 192.0.2.1}, {name: b, address: 192.0.2.2}, {name: c, address: 192.0.2.3}]
proxies: [{name: p, address: 192.0.2.11}]
"""


def inventory(more: str = "") -> Inventory:
    return parse(more + HOSTS, "inventory.yaml")


@pytest.mark.parametrize("name", PRESETS)
def test_patroni_accepts_the_timers_of_every_preset(name: str) -> None:
    configuration = patroni.build_dynamic_config(inventory(f"failover: {name}"), {})
    ttl, loop_wait = configuration["ttl"], configuration["loop_wait"]
    retry = configuration["retry_timeout"]
    assert ttl >= 10
    assert loop_wait >= 1
    assert retry >= 3
    assert loop_wait + 2 * retry <= ttl


@pytest.mark.parametrize("name", PRESETS)
def test_clients_may_wait_longer_than_any_failover_takes(name: str) -> None:
    found = inventory(f"failover: {name}")
    assert found.pgbouncer.query_wait_timeout > 1.5 * max(
        r.worst_case_seconds for r in predict_recovery_times(found)
    )


@pytest.mark.parametrize("name", PRESETS)
def test_the_old_primary_is_marked_down_before_its_lock_expires(name: str) -> None:
    h = inventory(f"failover: {name}").haproxy
    intervals = (h.check_interval + (h.check_fall - 1) * h.check_fast_interval) / 1000
    out = intervals + h.check_fall  # each check of a lost host fails after `tcp-ut 1s`
    assert out < inventory(f"failover: {name}").timers.ttl / 2


def test_the_default_preset_is_fast_and_matches_the_model_defaults() -> None:
    assert inventory() == inventory("failover: fast")
    for section, keys in PRESETS["fast"].items():
        model = section_model_of(Inventory.model_fields[section].annotation)
        assert model is not None
        assert {key: model.model_fields[key].default for key in keys} == keys


def test_every_preset_names_the_same_keys() -> None:
    shapes = [{s: set(keys) for s, keys in preset.items()} for preset in PRESETS.values()]
    assert all(shape == shapes[0] for shape in shapes)


def test_a_preset_reaches_patroni_haproxy_and_pgbouncer() -> None:
    found = inventory("failover: tolerant")
    assert patroni.build_dynamic_config(found, {})["primary_start_timeout"] == 60
    haproxy = render("haproxy/haproxy.cfg.j2", inventory=found, host=found.proxies[0], tls=TlsState("off"))
    assert "inter 2000ms fastinter 1000ms downinter 1000ms fall 3 rise 2" in haproxy
    assert found.pgbouncer.query_wait_timeout == 180


def test_an_explicit_key_overrides_the_preset() -> None:
    found = inventory("failover: balanced\ntimers: {ttl: 40}\nhaproxy:\npgbouncer: {pool_size: 9}")
    assert (found.timers.ttl, found.timers.loop_wait) == (40, 5)
    assert found.haproxy.check_interval == 1000
    assert (found.pgbouncer.pool_size, found.pgbouncer.query_wait_timeout) == (9, 90)


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ("failover: quick", "inventory.yaml:1: failover: expected instant, fast, balanced or tolerant"),
        ("failover: [fast]", "inventory.yaml:1: failover: expected instant, fast, balanced or tolerant"),
        ("failover: balanced\ntimers: {ttl: 20}", "timers.ttl: Patroni requires"),
        ("failover: tolerant\nhaproxy: {check_interval: 500}", "expected no more than check_interval"),
        ("failover: tolerant\ntimers: 5", "timers: expected keys and values"),
    ],
)
def test_invalid_presets_and_conflicting_keys_are_refused(more: str, words: str) -> None:
    with pytest.raises(InventoryError) as caught:
        inventory(more)
    assert [problem for problem in caught.value.problems if words in problem], caught.value.problems


def test_clock_skew_is_not_limited_by_the_ttl() -> None:
    assert inventory("failover: instant\nprepare: {max_clock_skew: 60}").timers.ttl == 10
    assert inventory("prepare: {max_clock_skew: 60}").prepare.max_clock_skew == 60


def test_the_reference_has_the_predicted_times_of_every_preset() -> None:
    text = render_presets_section()
    for row, recovery in enumerate(predict_recovery_times(preset_inventory("fast"))):
        times = [predict_recovery_times(preset_inventory(name))[row].summary for name in PRESETS]
        assert f"| {recovery.title} | {' | '.join(times)} |" in text
