"""A Docker daemon is started where it is down, and left alone where only a restart would help."""

from collections.abc import Sequence
from unittest.mock import Mock

import pytest
from tests.fakes.clock import Clock
from tests.fakes.fake_host import FakeHost

from kbpg.common.errors import NotConverged, Refused
from kbpg.engine.transport.host import Output
from kbpg.health.finding import Action, Repair
from kbpg.health.repair import RepairContext, perform_repair

NO, YES = Output(1, "", ""), Output(0, "", "")


def host(*, systemd: bool = True, active: bool = False, starts: bool = True) -> FakeHost:
    """Return a host whose Docker is down until systemctl starts it, which works if `starts` is true."""
    state = {"up": False}

    def sh(_: FakeHost, words: Sequence[str], __: bytes) -> Output:
        assert "systemctl" in words[1]
        return YES if systemd else NO

    def systemctl(_: FakeHost, words: Sequence[str], __: bytes) -> Output:
        if words[0] == "is-active":
            return YES if active else NO
        assert list(words) == ["start", "docker"]
        state["up"] = starts
        return YES

    def docker(_: FakeHost, words: Sequence[str], __: bytes) -> Output:
        assert list(words) == ["version"]
        return YES if state["up"] else NO

    made = FakeHost(name="db-2")
    made.programs.update({"sh": sh, "systemctl": systemctl, "docker": docker})
    return made


def start_docker(fake: FakeHost) -> str:
    context = RepairContext(Mock(hosts={"db-2": fake}), None, ())
    return perform_repair(context, Repair(Action.START_DOCKER, "db-2", "start"))


def test_a_daemon_that_is_down_is_started() -> None:
    assert start_docker(host()) == "started Docker on db-2"


@pytest.mark.parametrize(
    ("fake", "reason"),
    [(host(systemd=False), "does not use systemd"), (host(active=True), "is running but not responding")],
)
def test_docker_is_not_started_without_systemd_or_if_already_running(fake: FakeHost, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        start_docker(fake)
    assert ["systemctl", "start", "docker"] not in [list(words) for words in fake.journal]


def test_waiting_for_docker_to_start_times_out(clock: Clock) -> None:
    with pytest.raises(NotConverged, match=r"timed out .* waiting for Docker on db-2 to start"):
        start_docker(host(starts=False))
