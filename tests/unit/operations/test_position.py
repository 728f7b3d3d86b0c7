"""WAL positions parsed from pg_controldata and pg_waldump output, and choosing the most advanced node."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, looking

from kbpg.cluster.outage.state import Data, Node, most_advanced
from kbpg.engine.transport.host import Output
from kbpg.services.data_directory import DataFact, DataState
from kbpg.services.layout import host_paths
from kbpg.services.missing_data import MissingData
from kbpg.steps.resources.wal_position import (
    WalPosition,
    parse_wal_position,
    read_wal_positions,
)

CONTROL = """\
pg_control version number:            1300
Database system identifier:           7711362834214387742
Database cluster state:               {state}
Latest checkpoint location:           {checkpoint}
Latest checkpoint's REDO WAL file:    000000020000000000000006
Latest checkpoint's TimeLineID:       {timeline}
Minimum recovery ending location:     {recovery}
Min recovery ending loc's timeline:   {recovery_timeline}
Bytes per WAL segment:                16777216
"""


def control(
    *,
    checkpoint: str = "0/6009CB0",
    timeline: int = 2,
    recovery: str = "0/0",
    recovery_timeline: int = 0,
    segments: str = "none none",
    dump: str = "",
) -> str:
    head = CONTROL.format(
        state="in archive recovery",
        checkpoint=checkpoint,
        timeline=timeline,
        recovery=recovery,
        recovery_timeline=recovery_timeline,
    )
    return f"{head}kbpg-segments {segments}\n{dump}"


ENDED = "pg_waldump: error: error in WAL record at 0/6412D78: invalid record length at 0/6412DB0: wanted 24, got 0\n"


def test_the_end_of_the_wal_counts_and_not_the_checkpoint() -> None:
    """A replica acknowledges what is on its disk, far beyond its last restart point."""
    segments = "000000020000000000000006 000000020000000000000007"
    assert parse_wal_position(control(segments=segments, dump=ENDED)) == WalPosition(
        2, 0x6412D78, "7711362834214387742"
    )


def test_wal_of_a_newer_timeline_than_the_checkpoints() -> None:
    dump = "pg_waldump: error: error in WAL record at 0/7000028: invalid record length at 0/7000060\n"
    segments = "000000030000000000000006 000000030000000000000007"
    assert parse_wal_position(control(segments=segments, dump=dump)) == WalPosition(
        3, 0x7000028, "7711362834214387742"
    )


def test_a_recovery_point_beyond_the_wal_that_is_left() -> None:
    found = parse_wal_position(control(recovery="1/2000", recovery_timeline=2))
    assert (found.timeline, found.lsn) == (2, 0x100002000)


def test_segments_that_are_full_reach_to_the_end_of_the_last() -> None:
    found = parse_wal_position(control(segments="000000020000000000000006 000000020000000100000007"))
    assert found.lsn == (1 << 32) + 8 * (16 << 20)


def test_segments_without_a_record_count_from_their_start() -> None:
    dump = "pg_waldump: error: could not find a valid record after 0/8000000\n"
    found = parse_wal_position(
        control(segments="000000020000000000000008 000000020000000000000009", dump=dump)
    )
    assert found.lsn == 8 * (16 << 20)


def test_the_wal_ends_before_a_missing_segment() -> None:
    dump = 'pg_waldump: error: could not find file "000000020000000000000007": No such file or directory\n'
    found = parse_wal_position(
        control(segments="000000020000000000000006 000000020000000000000009", dump=dump)
    )
    assert found.lsn == 7 * (16 << 20)


def test_segments_that_cannot_be_read_do_not_count_as_full() -> None:
    dump = 'pg_waldump: error: could not read file "000000020000000000000006": Input/output error\n'
    with pytest.raises(ValueError, match="Input/output error"):
        parse_wal_position(control(segments="000000020000000000000006 000000020000000000000009", dump=dump))


@pytest.mark.parametrize("text", ["", "no such directory\n", "kbpg-segments none none\n", CONTROL])
def test_incomplete_output_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="pg_controldata"):
        parse_wal_position(text)


@pytest.mark.parametrize(
    ("positions", "chosen"),
    [
        ({"a": WalPosition(1, 10), "b": WalPosition(1, 11), "c": WalPosition(1, 9)}, "b"),
        # The later timeline wins, however much was written on the one that was left behind
        ({"a": WalPosition(1, 1 << 40), "b": WalPosition(2, 5), "c": WalPosition(1, 3)}, "b"),
        ({"a": WalPosition(1, 10), "b": WalPosition(1, 10)}, "a"),
        ({"a": "cannot be read", "b": WalPosition(1, 0)}, "b"),
        ({"a": "cannot be read"}, None),
        ({}, None),
    ],
)
def test_the_most_advanced_node(positions: dict[str, WalPosition | str], chosen: str | None) -> None:
    known = {name: each if isinstance(each, WalPosition) else None for name, each in positions.items()}
    best = most_advanced([Node(name, Data.READABLE, position=each) for name, each in known.items()])
    assert (best and best.name) == chosen


@pytest.mark.parametrize(("timeline", "is_known"), [("00000002", True), ("00000001", False)])
def test_the_history_of_the_positions_timeline_is_read(timeline: str, is_known: bool) -> None:
    lines = f"kbpg-history {timeline} 1\t0/5000000\tbefore 2027-01-01 10:00\nkbpg-history {timeline} \n"
    position = parse_wal_position(control(dump=lines))
    assert position.contains(WalPosition(1, 0x5000000)) is is_known
    assert not position.contains(WalPosition(1, 0x5000001))


def test_position_is_formatted_as_an_lsn() -> None:
    assert str(WalPosition(3, 0x1_0700_51C0)) == "timeline 3, 1/70051C0"


@pytest.mark.parametrize("present", [True, False, None], ids=["data", "no data", "unknown"])
def test_only_a_node_that_is_known_to_be_empty_is_not_read(present: bool | None) -> None:
    host = FakeHost("db-1")
    host.programs["docker"] = lambda *_: Output(0, control())
    data = DataFact(host_paths(context()).data_mount)
    answers = {} if present is None else {data.key: DataState("/data", present, "16")}
    positions = read_wal_positions(looking({"db-1": host}, context(), lambda _: answers))
    missing = MissingData("/data is missing or empty")
    assert positions["db-1"] == (missing if present is False else parse_wal_position(control()))
    assert positions["db-2"] == "host is unreachable"
