"""What the controller reports if a collector's reply is unusable."""

import pytest
from tests.fakes.fake_host import FakeHost

from kbpg.capabilities.history.collector import CollectorClient
from kbpg.common.errors import HostError
from kbpg.engine.transport.host import Output
from kbpg.on_host.history.messages import ListContents


@pytest.mark.parametrize(
    ("output", "message"),
    [
        (Output(2, "", "invalid choice: 'contents'"), "collector is from another version of kbpg"),
        (Output(1, "", "No such container"), "collector did not respond"),
        (Output(0, "[1]"), "could not read the reply of the history collector"),
    ],
)
def test_the_cause_is_named(output, message):
    host = FakeHost("db-1", programs={"docker": lambda *_: output})
    with pytest.raises(HostError, match=message):
        CollectorClient(host).call(ListContents())
