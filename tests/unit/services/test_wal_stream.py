"""The WAL receiver (templates/backup/stream.py).

tests/lab/backup tests streaming, and restoring streamed WAL, on lab hosts.
"""

import importlib.util
import os
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType

import pytest

from kbpg.capabilities.backup.services.wal_stream import DataLossWindow
from kbpg.services.templates import templates_directory

CLUSTER = "7711359422993199136"
NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)


def program(name: str) -> ModuleType:
    found = importlib.util.spec_from_file_location(
        f"kbpg_{name}", templates_directory() / f"backup/{name}.py"
    )
    assert found
    assert found.loader
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)
    return module


def segment(number: int, timeline: int = 1) -> str:
    return f"{timeline:08X}{0:08X}{number:08X}"


@pytest.fixture
def stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Return the receiver, with a private repository and directory."""
    module = program("stream")
    monkeypatch.setattr(module, "REPOSITORY", tmp_path / "repository")
    return module


@pytest.fixture
def received(tmp_path: Path) -> Path:
    directory = tmp_path / "stream" / CLUSTER
    (directory / "aside").mkdir(parents=True)
    return directory


def archive(tmp_path: Path, *names: str, cluster: str = CLUSTER) -> None:
    for name in names:
        place = tmp_path / f"repository/archive/shop-{cluster}/16-1"
        place = place if name.endswith(".history") else place / name[:16]
        place.mkdir(parents=True, exist_ok=True)
        (place / name).touch()


def left(directory: Path) -> list[str]:
    return sorted(each.name for each in directory.rglob("*") if each.is_file())


def test_archived_segments_are_removed_except_the_newest(
    stream: ModuleType, received: Path, tmp_path: Path
) -> None:
    for name in (segment(1), segment(2), segment(3)):
        (received / name).touch()
    archive(tmp_path, *(f"{segment(number)}-5f2a.zst" for number in (1, 3)))
    archive(tmp_path, f"{segment(2)}-5f2a.zst", cluster="99")
    archive(tmp_path, f"{segment(2)}.00000028.backup")
    stream.prune(received)
    assert left(received) == [segment(2), segment(3)]


def test_failover_leftovers_are_removed_when_archived_or_old(
    stream: ModuleType, received: Path, tmp_path: Path
) -> None:
    """The new primary archives the old timeline's last segment as .partial. Later segments are never archived."""
    for name in (f"{segment(4)}.partial", "00000002.history", f"{segment(4, 2)}.partial"):
        (received / name).touch()
    for name in (f"{segment(6)}.partial", segment(5)):
        (received / "aside" / name).touch()
    long_ago = time.time() - 3 * 86400
    os.utime(received / "aside" / segment(5), (long_ago, long_ago))
    archive(tmp_path, f"{segment(4)}.partial-77aa.zst", "00000002.history")
    stream.prune(received)
    assert left(received) == [f"{segment(6)}.partial", f"{segment(4, 2)}.partial"]


def test_unarchived_wal_counts_against_the_space_limit(
    stream: ModuleType, received: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "MAX_BYTES", 1000)
    (received / segment(1)).write_bytes(bytes(600))
    assert stream.available_space(received) == 400
    (received / "aside" / segment(2)).write_bytes(bytes(600))
    assert stream.available_space(received) < 0


@pytest.mark.parametrize(
    ("said", "anew"),
    [
        ("ERROR: requested WAL segment 000000010000000000000001 has already been removed", True),
        ("ERROR: requested starting point 0/5000000 on timeline 1 is not in this server's history", True),
        ("error: starting timeline 3 is not present in the server", True),
        ("could not connect to server: Connection refused", False),
        ("terminating connection due to administrator command", False),
    ],
)
def test_the_receiver_starts_over_only_if_it_cannot_resume(stream: ModuleType, said: str, anew: bool) -> None:
    assert bool(stream.CANNOT_RESUME.search(said)) is anew


def test_the_latest_recoverable_time() -> None:
    assert DataLossWindow(40.0, 0.5).recoverable_until(NOON) == NOON - timedelta(seconds=0.5)
    assert DataLossWindow(40.0, None).recoverable_until(NOON) == NOON - timedelta(seconds=40)
    assert DataLossWindow(None, None).recoverable_until(NOON) is None


@pytest.mark.external
@pytest.mark.parametrize(
    ("error", "place"),
    [("requested WAL segment has already been removed", "aside"), ("connection lost", ".")],
)
def test_received_wal_is_set_aside_only_if_streaming_cannot_resume(
    stream: ModuleType,
    received: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    error: str,
    place: str,
) -> None:
    receiver = tmp_path / "pg_receivewal"
    receiver.touch(0o755)
    receiver.write_text(f"#!/bin/sh\necho {error} >&2")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(stream, "Path", lambda _: tmp_path / "receiver.log")
    (received / segment(1)).touch()
    stream.receive(received, "")
    assert list(received.rglob(segment(1))) == [received / place / segment(1)]
