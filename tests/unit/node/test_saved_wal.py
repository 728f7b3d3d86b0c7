"""Setting WAL aside is no precondition of a rewind."""

from pathlib import Path
from unittest.mock import Mock

from kbpg.node import rewind
from kbpg.node.rewind_files import SavedWal


def test_a_rewind_succeeds_if_the_parent_of_the_data_directory_is_not_writable(tmp_path, monkeypatch):
    data_directory = tmp_path / "pgdata"
    (data_directory / "global").mkdir(parents=True)
    monkeypatch.setattr(rewind, "LOG", tmp_path / "pg_rewind.log")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", Mock(side_effect=PermissionError))
        SavedWal(data_directory).save({}, free_bytes=0)
    assert rewind.run(data_directory, ["pg_rewind"], lambda _: 0)
    assert not rewind.is_unfinished(data_directory)
