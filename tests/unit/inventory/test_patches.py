"""Which patches an inventory gives Patroni."""

import pytest

from kbpg.common.errors import InventoryError
from kbpg.inventory.load import parse
from kbpg.inventory.patches import needed_patches
from kbpg.inventory.template import Answers, NamedAddress, render_inventory, template_path
from kbpg.on_host.node.watchdog import Timers
from kbpg.services.templates import templates_directory

DB = tuple(NamedAddress(f"db{number}", f"192.0.2.{number}") for number in (1, 2, 3))
NEW = render_inventory(Answers("shop", DB, (NamedAddress("proxy", "192.0.2.9"),)))
RAFT = {"raft-reconnect", "raft-resent-entries"}
INSTANT = {"short-ttl", "connect-timeout", "poll-interval", "shutdown-wait"}


def patches(text, **replacements):
    for old, new in replacements.values():
        assert old in text
        text = text.replace(old, new)
    return {name.removesuffix(".patch") for name in needed_patches(parse(text, "inventory.yaml"))}


def test_a_new_inventory_needs_none():
    assert patches(NEW) == set()


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("\nconsensus: etcd", "\nconsensus: raft", RAFT),
        ("\nfailover: fast", "\nfailover: instant", {*INSTANT, "etcd-failsafe"}),
        ("\nfailover: fast", "\nfailover: balanced", {"etcd-failsafe"}),
        ("#synchronous: strict", "synchronous: quorum", set()),
        ("#patroni: 5.0.0", "patroni: 4.1.5", {"rest-idle-timeout", "rest-shutdown"}),
    ],
)
def test_a_feature_brings_its_own(old, new, expected):
    assert patches(NEW, feature=(old, new)) == expected


def test_a_patroni_without_a_thread_pool_needs_only_the_idle_timeout():
    patroni = ("#patroni: 5.0.0", "patroni: 4.0.7")
    assert patches(NEW, patroni=patroni, major=("postgresql: 18", "postgresql: 17")) == {"rest-idle-timeout"}


def test_longer_timers_need_none_without_failsafe_mode():
    preset = ("\nfailover: fast", "\nfailover: tolerant")
    assert patches(NEW, preset=preset, failsafe=("failsafe_mode: true", "failsafe_mode: false")) == set()


@pytest.mark.parametrize("ttl", [20, 21, 22, 23, 24])
def test_the_failsafe_patch_is_left_out_only_if_the_watchdog_waits_long_enough(ttl):
    found = patches(NEW, ttl=("#ttl: 20", f"ttl: {ttl}"), retry=("#retry_timeout: 5", "retry_timeout: 6"))
    assert (found == set()) == (Timers(ttl, 2, 6).limit > 2 + 2 * 6)


@pytest.mark.parametrize("store", ["raft", "etcd"])
def test_true_applies_all_that_fit_the_release(store):
    files = {path.stem for path in (templates_directory() / "patroni/patches").iterdir()}
    found = patches(
        template_path().read_text(),
        store=("#consensus: raft", f"consensus: {store}"),
        key=("#patch_patroni: auto", "patch_patroni: true"),
    )
    assert found == files - {"rest-idle-timeout", "rest-shutdown"}


@pytest.mark.parametrize(("value", "count"), [("no", 0), ("'false'", 0), ("on", 7), ("true", 7)])
def test_the_key_still_takes_any_boolean(value, count):
    assert len(patches(NEW, key=("#patch_patroni: auto", f"patch_patroni: {value}"))) == count


def test_another_value_gets_one_error():
    with pytest.raises(InventoryError, match="patch_patroni: expected auto, true or false"):
        patches(NEW, key=("#patch_patroni: auto", "patch_patroni: some"))
