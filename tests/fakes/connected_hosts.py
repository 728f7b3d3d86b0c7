"""Let real sessions connect to fake hosts, which answer queries about their files."""

from tests.fakes.fake_host import FakeDirectory, FakeHost
from tests.fakes.small_cluster import DATABASES, PROXIES

from kbpg.common.errors import Unreachable
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import Trust
from kbpg.services.files import NOT_FOUND_STATUS, FileFact


def answer_file(host, fact):
    file = host.files.get(fact.path)
    if file is None:
        return Output(NOT_FOUND_STATUS, "", "")
    return Output(0, f"{file.owner} {file.mode:o}\n{file.content.decode()}", "")


def connect_fake_hosts(monkeypatch):
    """Return the hosts by name. One that is removed from the result becomes unreachable."""
    names = (*DATABASES, *PROXIES)
    hosts = {name: FakeHost(name, answers={FileFact: answer_file}) for name in names}
    for host in hosts.values():
        host.directories["/opt/keybuzz/kbpg"] = FakeDirectory()
        host.directories["/opt/keybuzz/monitoring/metrics"] = FakeDirectory()

    def connect_all(inventory, *_):
        for host in hosts.values():
            host.trust = Trust.from_inventory(inventory)
        return dict(hosts), {name: Unreachable(name, "timed out") for name in names if name not in hosts}

    monkeypatch.setattr("kbpg.cli.session.opening.connect_all", connect_all)
    return hosts
