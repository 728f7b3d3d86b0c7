"""Enumerated values in any letter case give the same inventory."""

import pytest
from tests.fakes.small_cluster import context

from kbpg.common.errors import InventoryError
from kbpg.inventory.types import Section, field_choices


def load(text):
    return context(text + "\n").inventory.model_dump()


@pytest.mark.parametrize(
    "text",
    [
        "failover: Tolerant",
        "consensus: ETCD",
        "tls: Off",
        "tls: {mode: REQUIRE}",
        "prepare: {firewall: OFF}",
        "haproxy: {balance: RoundRobin, read_fallback: None}",
        "backup: {repositories: [{type: Host}]}",
        "roles: [{name: reader, grants: [{on: keybuzz, access: Connect}]}]",
        "maintenance: {days: [Sat, SUN], start: '04:00', tasks: Images}",
    ],
)
def test_letter_case_is_ignored(text):
    assert load(text) == load(text.lower())


@pytest.mark.parametrize("days", ["[Sun]", "[Sunday]", "sun", "SUNDAY"])
def test_a_day_may_be_written_in_full_and_without_brackets(days):
    assert load(f"maintenance: {{days: {days}, start: '04:00'}}")["maintenance"]["days"] == ("sun",)


@pytest.mark.parametrize("text", ["consensus: Sundae", "maintenance: {days: Sundae, start: '04:00'}"])
def test_an_unknown_value_is_quoted_as_written(text):
    with pytest.raises(InventoryError) as caught:
        load(text)
    assert "Sundae" in str(caught.value.problems[0])


def test_all_choices_are_declared_in_lower_case():
    for section in Section.__subclasses__():
        for choices in field_choices(section).values():
            assert all(choice.islower() for choice in choices), section
