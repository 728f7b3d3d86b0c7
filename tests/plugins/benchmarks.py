"""Keep speed limits out of ordinary test runs: only `--benchmarks` (`script/test benchmarks`) enforces them."""

from collections.abc import Callable

import pytest

SpeedLimit = Callable[[float, float], None]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--benchmarks",
        action="store_true",
        help="run only the tests that are marked `benchmark` or use `speed_limit`, and enforce their limits",
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    def is_benchmark(item: pytest.Function) -> bool:
        return bool(item.get_closest_marker("benchmark")) or "speed_limit" in item.fixturenames

    if config.option.benchmarks:
        config.hook.pytest_deselected(items=[item for item in items if not is_benchmark(item)])
        items[:] = filter(is_benchmark, items)


@pytest.fixture
def speed_limit(pytestconfig: pytest.Config) -> SpeedLimit:
    """`speed_limit(seconds, limit)` lets a functional test double as a benchmark."""

    def check(seconds: float, limit: float) -> None:
        measurement = f"measured {seconds:.2f} s, limit {limit:.2f} s"
        print(measurement)
        if pytestconfig.option.benchmarks:
            assert seconds < limit, measurement

    return check
