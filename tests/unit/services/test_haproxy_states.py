"""Whether HAProxy has checked every server, from "show servers state" as printed by version 3.0.11."""

import pytest

from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.services.haproxy import CheckedFact

HEAD = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_check_status srv_check_result\n"


@pytest.mark.parametrize(
    ("statuses", "checked"),
    [((15, 13, 13), True), ((15, 13, 0), False), ((1, 13, 15), False), ((8, 8, 8), True)],
)
def test_a_server_that_was_never_checked_is_detected(statuses: tuple[int, ...], checked: bool) -> None:
    lines = [f"2 primary {at} db-{at} 192.0.2.{at} 2 {status} 0\n" for at, status in enumerate(statuses, 1)]
    assert CheckedFact().parse(Output(0, HEAD + "".join(lines))) is checked


@pytest.mark.parametrize("output", [Output(0, ""), Output(0, HEAD), Output(1, HEAD, "no such container")])
def test_empty_or_failed_output_is_unknown(output: Output) -> None:
    with pytest.raises(NotKnown):
        CheckedFact().parse(output)
