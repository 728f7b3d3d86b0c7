"""An interrupted rotation is finished without a lost host."""

from contextlib import contextmanager
from dataclasses import replace

import pytest
from tests.fakes.failpoints import killed_at
from tests.fakes.rotation_scenario import build
from tests.unit.operations.test_rotation import TOGETHER, rotate

from kbpg.cli import session_setup
from kbpg.cli.building.credentials import rotate_passwords
from kbpg.common.errors import Refused
from kbpg.credentials.rotation import pending_file_path
from kbpg.engine.context import Scope
from kbpg.operations.password_rotation import PasswordRotationPhase

pytestmark = pytest.mark.slow


@pytest.fixture
def lose_during_rotation(tmp_path, monkeypatch):
    scenario = build(tmp_path, monkeypatch)
    open_session = session_setup.open_session

    def lose(lost, *words):
        @contextmanager
        def open_without_host(*arguments, **more):
            with open_session(*arguments, **more) as session:
                hosts = {name: host for name, host in session.hosts.items() if name != lost}
                scope = Scope(frozenset(hosts), lost=frozenset([lost]))
                yield replace(session, hosts=hosts, context=replace(session.context, scope=scope))

        with killed_at(PasswordRotationPhase.RECORD_START, ()):
            rotate(scenario, *words)
        monkeypatch.setattr(session_setup, "open_session", open_without_host)
        return scenario

    return lose


@pytest.mark.parametrize("lost", ["db-3", "px-1"])
def test_the_passwords_are_verified_on_the_other_hosts(lose_during_rotation, lost, capsys):
    scenario = lose_during_rotation(lost, *TOGETHER)
    assert rotate(scenario, resume=True) == 0
    assert not pending_file_path(scenario.path).exists()
    assert f"next: install {lost} with" in capsys.readouterr().out


def test_raft_members_restart_only_with_consent_and_the_primary_last(lose_during_rotation):
    scenario = lose_during_rotation("db-3", "raft")
    with pytest.raises(Refused, match="nothing was changed"):
        rotate(scenario, resume=True)
    assert not scenario.restarts
    assert rotate_passwords(replace(scenario.options, yes=True), (), resume=True) == 0
    assert [name for name, _ in scenario.restarts] == ["db-2", "db-1"]
