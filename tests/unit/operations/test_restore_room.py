"""Where a copy lies: beside a replica's data where there is room, in its place where another replica streams."""

from __future__ import annotations

import pytest
from tests.worlds.fake_host import FakeHost
from tests.worlds.small_cluster import context, looking

from kbpg.backup.operations.restore_placement import Ground, Room, choose, held, holds
from kbpg.engine.facts import NotKnown
from kbpg.errors import HostError
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.layout import layout

GB = 1 << 30
WIDE, TIGHT, FULL = Room(5 * GB, 9 * GB), Room(5 * GB, 3 * GB), Room(3 * GB, 1 * GB)


@pytest.mark.parametrize(
    ("leading", "second", "third", "found"),
    [
        (WIDE, WIDE, TIGHT, Ground("db-2")),
        (WIDE, TIGHT, WIDE, Ground("db-3")),
        (TIGHT, WIDE, TIGHT, Ground("db-2", full="db-1")),
        (TIGHT, TIGHT, TIGHT, Ground("db-2", vacated=True, full="db-1")),
        (WIDE, FULL, TIGHT, Ground("db-3", vacated=True)),
        (WIDE, FULL, FULL, None),
        (WIDE, TIGHT, None, None),  # it is the only replica
        (WIDE, WIDE, None, Ground("db-2")),
    ],
)
def test_where_a_copy_lies(leading: Room, second: Room, third: Room | None, found: Ground | None) -> None:
    rooms = {"db-1": leading, "db-2": second, **({"db-3": third} if third else {})}
    assert choose(rooms, "db-1", 6 * GB, clients=True) == found


def test_a_copy_that_gives_a_table_needs_nothing_on_the_leader() -> None:
    assert choose({"db-1": FULL, "db-2": WIDE}, "db-1", 6 * GB, clients=False) == Ground("db-2")


def test_what_costs_a_replica_is_asked_for() -> None:
    assert not Ground("db-2").tight
    assert Ground("db-2", full="db-1").tight
    assert Ground("db-2", vacated=True).tight


def test_whose_place_is_held_is_asked_of_all_and_a_host_that_does_not_say_is_an_error() -> None:
    paths = layout(context())
    whole, place = (DataState(paths.pgdata, True, version, "7") for version in ("16", ""))
    answers: dict[str, object] = {"db-1": whole, "db-2": place, "db-3": whole}
    hosts = {name: FakeHost(name) for name in answers}
    site = looking(hosts, context(), lambda name: {DataFact(paths.data).key: answers[name]})
    assert held(site) == ["db-2"]
    assert [holds(site, name) for name in answers] == [False, True, False]
    answers["db-3"] = NotKnown("the SSH connection was lost")
    with pytest.raises(HostError, match="db-3: the SSH connection was lost"):
        held(site)
