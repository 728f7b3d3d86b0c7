"""Whether a reboot of a host would stop kbpg itself."""

import pytest
from tests.fakes.fake_host import FakeHost

from kbpg.capabilities.maintenance.host_updates import runs_controller
from kbpg.engine.transport.host import Output


def machine(kernel):
    return FakeHost(programs={"sh": lambda *_: Output(0 if kernel else 1, kernel, "")})


@pytest.mark.parametrize(
    ("host", "controller", "expected"),
    [
        pytest.param("a pid:[4026531836]", "b pid:[4026531836]", False, id="another machine"),
        pytest.param("a pid:[4026531836]", "", False, id="macOS"),
        pytest.param("a pid:[4026531836]", "a pid:[7]", True, id="a container on the host"),
        pytest.param("a pid:[7]", "a pid:[7]", True, id="the same container"),
        pytest.param("a pid:[7]", "a pid:[4026531836]", False, id="a lab host"),
    ],
)
def test_the_kernel_and_the_namespace_decide(host, controller, expected):
    assert runs_controller(machine(host), machine(controller)) is expected
