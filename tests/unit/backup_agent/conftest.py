"""The agent's container, in a temporary directory."""

import shutil

import pytest
from tests.fakes.agent_host import STANZA, configure

from kbpg.common.wal import is_segment
from kbpg.on_host.backup import cluster, host
from kbpg.on_host.backup.repository import ArchivedFile, Repo, checksum_of


@pytest.fixture
def members(monkeypatch):
    """What Patroni reports; clear it for a cluster without a primary."""
    found = [{"name": "db-1", "role": "leader", "state": "running", "host": "127.0.0.1"}]
    monkeypatch.setattr(cluster, "members", lambda: found)
    return found


@pytest.fixture
def disk(tmp_path, monkeypatch, members):
    """The empty data disk of a host whose PostgreSQL is stopped."""
    for name in ("CONFIG", "PATRONI", "STATE", "LIVE_MOUNTS", "TEMPORARY", "DATA"):
        (path := tmp_path / name.lower()).mkdir()
        monkeypatch.setattr(host, name, path / "pgdata" if name == "DATA" else path)
    monkeypatch.setattr(cluster, "local_status", lambda: None)
    monkeypatch.setattr(cluster, "connect", lambda *_, **__: pytest.fail("there is no PostgreSQL"))
    configure()
    (host.CONFIG / "repo1.conf").touch()
    (host.CONFIG / "repo1.lock").touch()
    host.write_state("state", {"stanza": STANZA})
    return host.DATA.parent


@pytest.fixture
def archive(disk, tmp_path, monkeypatch):
    """The WAL archive as a flat directory; streamed WAL is in its sibling `stream`."""

    def files(repo, directory, recurse=False):
        kind = directory.partition("/")[0]
        return {
            each.name: ArchivedFile(
                str(each),
                0,
                checksum_of(each) if kind == "archive" and is_segment(each.name) else "",
            )
            for each in tmp_path.glob(f"{kind}/*")
        }

    (root := tmp_path / "archive").mkdir()
    monkeypatch.setattr(Repo, "list_files", files)
    monkeypatch.setattr(Repo, "backups", lambda repo: [])
    monkeypatch.setattr(Repo, "read", lambda repo, file, raw=False: (root / file.path).read_bytes())
    monkeypatch.setattr(Repo, "remove", lambda repo, file: (root / file.path).unlink())
    monkeypatch.setattr(Repo, "push", lambda repo, path, *options: shutil.copy(path, root))
    monkeypatch.setattr(
        Repo, "push_marker", lambda repo, name, content=b"": (root / name).write_bytes(content)
    )
    return root
