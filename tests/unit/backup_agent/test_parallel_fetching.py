"""A replica downloads WAL in parallel, but its pg_wal never gets a gap."""

from threading import Barrier

from tests.fakes.agent_host import data, segment

from kbpg.on_host.backup import catchup, host
from kbpg.on_host.backup.repository import Repo
from kbpg.on_host.protocol import AgentError


def test_nothing_after_a_failed_download_reaches_pg_wal(archive, monkeypatch):
    data(host.DATA, **{"standby.signal": "", "postmaster.pid": ""})
    names = [segment(number) for number in range(1, 5)]
    for name in names:
        (archive / name).touch()
    all_started = Barrier(len(names))

    def download(repo, file, target):
        all_started.wait(60)
        if file.segment == names[2]:
            raise AgentError("corrupt")
        target.write_text(file.segment)

    monkeypatch.setattr(Repo, "download", download)
    monkeypatch.setattr(host, "free_bytes_above_reserve", lambda *_: 1 << 30)
    assert catchup._fetch_segments_into_pg_wal(names) == 2
    found = {each.name: each.read_text() for each in host.DATA.glob("pg_wal/*") if each.is_file()}
    assert found == {name: name for name in names[:2]}
