"""Whether hot standby limits grow or shrink between PostgreSQL's settings and Patroni's configuration."""

import pytest
from tests.fakes.small_cluster import context, knowing

from kbpg.steps.resources.patroni import (
    HOT_STANDBY_LIMITS,
    LimitChanges,
    PrimarySettings,
    compare_standby_limits,
)


@pytest.mark.parametrize("name", HOT_STANDBY_LIMITS)
def test_growing_and_shrinking_are_detected_for_each_limit(name: str) -> None:
    assert compare_standby_limits({name: "100"}, {name: 250}) == LimitChanges(grows=frozenset({name}))
    assert compare_standby_limits({name: "250"}, {name: "100"}) == LimitChanges(shrinks=frozenset({name}))
    assert compare_standby_limits({name: "100"}, {name: "100"}) == LimitChanges()


@pytest.mark.parametrize("value", [None, 24, "many"])
def test_a_value_that_patroni_rejects_counts_as_its_default(value: object) -> None:
    assert compare_standby_limits({"max_connections": "100"}, {"max_connections": value}) == LimitChanges()
    assert compare_standby_limits({"max_connections": "101"}, {"max_connections": value}).shrinks == {
        "max_connections"
    }


def test_other_parameters_are_not_standby_limits() -> None:
    assert (
        compare_standby_limits(
            {"shared_buffers": "16384", "max_connections": "100"}, {"shared_buffers": "1GB"}
        )
        == LimitChanges()
    )


def test_without_a_primary_there_are_no_values_or_changes() -> None:
    found = PrimarySettings(context())
    assert found.current_values(knowing({}, "db-1")) == {}
    assert found.pending_limit_changes(knowing({}, "db-1")) == LimitChanges()
