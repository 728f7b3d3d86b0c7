"""The journal of a command that runs with `-v`."""

from unittest.mock import Mock

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.session.journaling import open_journal
from kbpg.common.errors import CommandFailed
from kbpg.common.secret import MASK, Secret
from kbpg.engine.journal import Redactor
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost

PASSWORD = "correct-horse-battery"


@pytest.mark.external
def test_secrets_are_masked_in_shown_commands_and_in_errors(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    watcher = Mock()
    with (
        open_journal(
            Options(capabilities=CAPABILITIES), "plan", Redactor([Secret(PASSWORD)]), watcher
        ) as journal,
        pytest.raises(CommandFailed) as failure,
    ):
        LocalHost(journal).run(["ls", PASSWORD])
    for shown in (str(watcher.mock_calls), str(failure.value.lines())):
        assert MASK in shown
        assert PASSWORD not in shown
