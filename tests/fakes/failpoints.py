"""Interrupt an operation at a failpoint, inside the test's process."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache

import pytest

from kbpg.common import phases
from kbpg.common.phases import Phase

_list_failpoints = cache(phases.list_failpoints)


class Killed(BaseException):
    """Stands in for SIGKILL."""


def every_phase(operation: type[Phase]) -> pytest.MarkDecorator:
    """Run a test with each `phase` of an operation. `test_phases.py` requires this for every operation."""
    return pytest.mark.parametrize("phase", operation, ids=lambda phase: phase.failpoint)


@contextmanager
def killed_at(
    phase: Phase, hosts: Iterable[object], *, count: int = 1, on_kill: Callable[[], object] = lambda: None
) -> Iterator[None]:
    """Abort the block when `phase` begins for the `count`th time, and fail if it never does.

    A killed process cleans nothing up, so `hosts` reject every call while the exception unwinds. `on_kill` can do
    the same for whatever else the operation changes.
    """

    def reject(*arguments: object, **options: object) -> None:
        raise Killed

    def kill() -> None:
        for host in hosts:
            for method in ("read", "run", "stream", "write", "start_background", "open_tcp", "forward_port"):
                patch.setattr(host, method, reject, raising=False)
        on_kill()
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(phases, "_kill", kill)
        patch.setattr(phases, "list_failpoints", _list_failpoints)
        with pytest.raises(Killed), phases.failpoint_enabled(f"{phase.failpoint}:{count}"):
            yield
