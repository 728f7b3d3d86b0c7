"""The agent's progress lines and its result arrive in arbitrary pieces."""

from unittest.mock import Mock

from kbpg.migration.agent import MARKER, report_progress
from kbpg.migration.services.agent import call_with_progress


def test_progress_is_reported_before_the_result_is_complete(capsys):
    name, said = f"table é\n{MARKER}", []
    report_progress(name)

    def stream(*_, **__):
        yield from (each.encode() for each in capsys.readouterr().out)
        assert said == [name]
        yield f'{MARKER}{{"result": 7}}\n'.encode()

    assert call_with_progress(Mock(stream=stream), "verify_upgrade", said.append) == 7
