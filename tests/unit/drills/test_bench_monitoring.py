"""The monitoring overhead benchmark: comparing paired runs, and parsing Docker's memory sizes."""

import pytest

from datapath_results import Measurements
from monitoring import Pair, compared, megabytes


def measurements(tps: float) -> Measurements:
    return Measurements(transactions=100, failed=0, latency_ms=8000 / tps, connect_ms=1.0, tps=tps)


def test_runs_are_compared_in_pairs() -> None:
    pairs = [
        Pair("w", measurements(tps), measurements(alone))
        for tps, alone in ((990, 1000), (490, 500), (2020, 2000))
    ]
    found = compared("w", pairs)
    assert (found["tps"], found["tps_without"]) == (990, 1000)
    assert found["slower_percent"] == [1.0, -1.0, 2.0]


@pytest.mark.parametrize(("text", "size"), [("19.5MiB", 19.5), ("1GiB", 1024), ("512KiB", 0.5), ("0B", 0)])
def test_docker_memory_sizes_are_parsed(text: str, size: float) -> None:
    assert megabytes(text) == size
