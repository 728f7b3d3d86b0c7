"""Setting WAL aside is no precondition of a rewind."""

from pathlib import Path
from unittest.mock import Mock

from kbpg.on_host.node import rewind


def test_a_rewind_succeeds_if_the_parent_of_the_data_directory_is_not_writable(tmp_path, monkeypatch):
    data_directory = tmp_path / "pgdata"
    (data_directory / "global").mkdir(parents=True)
    monkeypatch.setattr(rewind, "LOG", tmp_path / "pg_rewind.log")
    monkeypatch.setattr(Path, "mkdir", Mock(side_effect=PermissionError))
    without_server = {"host": str(tmp_path)}
    assert rewind.PgRewind(data_directory, without_server, None, 0, str, lambda _: 0).run({})
    assert not rewind.is_unfinished(data_directory)
