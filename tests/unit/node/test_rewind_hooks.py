"""Partly rewound data never starts, and is replaced only if a healthy primary of the same cluster exists."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from kbpg.on_host.node import rewind
from kbpg.on_host.node.adapter import rewind as hooks
from kbpg.on_host.node.probes import MB


def leader_cursor(ha):
    return ha.state_handler.get_replication_connection_cursor().__enter__()


@pytest.fixture
def ha(tmp_path):
    data = tmp_path / "pgdata"
    (data / "global").mkdir(parents=True)
    (data / rewind.MARKER).touch()
    found = MagicMock(has_lock=lambda _: False, is_paused=lambda: False)
    found.state_handler.configure_mock(data_dir=data, sysid="7")
    found.fetch_node_status().data = {"state": "running", "role": "primary"}
    found.reinitialize.return_value = None
    leader_cursor(found).fetchall.return_value = [(b"7", 2)]
    return found


def test_marked_data_is_replaced_instead_of_started(ha):
    assert hooks.start.replacement(ha.state_handler, pytest.fail) is False
    assert hooks.recover.replacement(ha, pytest.fail).startswith("reinitializing")
    ha.reinitialize.assert_called_once_with()


def test_other_data_is_left_to_patroni(ha):
    (ha.state_handler.data_dir / rewind.MARKER).unlink()
    assert hooks.start.replacement(ha.state_handler, lambda: True)
    assert hooks.recover.replacement(ha, lambda: "starting") == "starting"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda ha: ha.configure_mock(is_paused=lambda: True), "paused"),
        (lambda ha: ha.configure_mock(has_lock=lambda _: True), "released the leader lock"),
        (lambda ha: ha.cluster.configure_mock(leader=None), "there is no primary"),
        (lambda ha: ha.fetch_node_status().data.clear(), "not a healthy primary"),
        (lambda ha: ha.fetch_node_status().data.update(role="replica"), "not a healthy primary"),
        (lambda ha: ha.fetch_node_status().data.update(role="standby_leader"), "not a healthy primary"),
        (lambda ha: ha.fetch_node_status().data.update(kbpg={"stall": "disk"}), "not a healthy primary"),
        (
            lambda ha: leader_cursor(ha).execute.configure_mock(side_effect=OSError),
            "no replication connection",
        ),
        (lambda ha: ha.state_handler.configure_mock(sysid="8"), "another system identifier"),
    ],
)
def test_the_data_stays_without_a_verified_primary(ha, change, message):
    change(ha)
    assert message in hooks.recover.replacement(ha, pytest.fail)
    ha.reinitialize.assert_not_called()


def test_a_rewind_that_does_not_fit_is_postponed(ha, monkeypatch, clock):
    """A file that shrinks frees its space too late."""
    for name in ("grows", "shrinks"):
        (ha.state_handler.data_dir / name).write_bytes(bytes(MB))
    monkeypatch.setattr(
        hooks, "_list_files", lambda _: {"grows": 5 * MB, "shrinks": 0, "base/5/new": 96 * MB}
    )
    monkeypatch.setattr(hooks, "space_shortage", hooks.SpaceShortage())
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=32 * MB))

    assert not hooks.pg_rewind.replacement(MagicMock(_postgresql=ha.state_handler), pytest.fail, {})
    assert "free 100 MB more" in hooks.space_shortage.enforce(ha)
    clock.sleep(hooks.SPACE_CHECK_INTERVAL)
    assert hooks.space_shortage.enforce(ha) is None
    ha._rewind.trigger_check_diverged_lsn.assert_called_once()
