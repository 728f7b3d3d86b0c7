"""The base of simulated clusters on which an operation is killed at a failpoint, and resumed."""

import threading
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

from tests.fakes.command_line import invoke
from tests.fakes.failpoints import Killed, killed_at
from tests.fakes.fake_host import FakeFile, FakeHost, UnsupportedByFake
from tests.fakes.small_cluster import DATABASES, PROXIES, context

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import host_paths
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.volumes import MissingVolumesFact

OK = Output(0, "")


def node_status(name, *, primary, running=True, paused=False):
    state, role = "running" if running else "stopped", "primary" if primary else "replica"
    return NodeStatus(state, role, 1, "4", "77", False, paused, running and not primary, (), name=name)


class Simulation:
    """Five hosts by default. After all that kbpg does, `advance` lets the services react and a client write."""

    def __init__(self, monkeypatch, given=None):
        self.monkeypatch, self.context = monkeypatch, given or context()
        self.paths, self.said = host_paths(self.context), []
        self.unmounted = set()
        self.killed = self.clients_paused = False
        self._lock = threading.RLock()
        self.hosts = {
            host.name: FakeHost(host.name)
            for runtime in self.context.inventory.sites
            for host in runtime.hosts
        }
        for host in self.hosts.values():
            host.run(["mkdir", "-p", self.paths.state_dir, self.paths.patroni_dir, self.paths.haproxy_dir])
            for program in ("docker", "sh", "test", "ls"):
                host.programs[program] = self.action(
                    lambda host, words, stdin, program=program: self.execute(host.name, [program, *words])
                )

    def advance(self):
        """Also asserts what must hold at all times."""

    def execute(self, host, argv):
        raise UnsupportedByFake(argv)

    def answer(self, host, fact):
        if isinstance(fact, MissingVolumesFact):
            return dict.fromkeys(fact.paths, "/mnt/data") if host in self.unmounted else {}
        if isinstance(fact, FileFact):
            file = self.hosts[host].files.get(fact.path)
            return file and FileState(file.owner, file.mode, "", file.content.decode())
        return self.status(host) if isinstance(fact, NodeFact) else NotKnown("is not simulated")

    def status(self, host):
        return node_status(host, primary=host == "db-1")

    def runtime(self):
        known = FactStore()

        def refresh(wanted):
            for host in wanted.keys() & self.hosts.keys():
                known.put(host, {fact.key: self.answer(host, fact) for fact in wanted[host]})

        facts = Facts(known, "cluster")
        return Runtime("cluster", self.hosts, FakeHost(), self.context, facts, refresh, self.said.append)

    def action(self, function):
        """Return `function` as something that only a living kbpg can do."""

        def act(*arguments, **options):
            with self._lock:
                if self.killed:
                    raise Killed
                result = function(*arguments, **options)
                self.advance()
                return result

        return act

    def simulate(self, module, *without_effect, **functions):
        for name, function in (dict.fromkeys(without_effect, lambda *_, **__: None) | functions).items():
            self.monkeypatch.setattr(module, name, self.action(function))

    def run_command(self, module, line, open_site):
        """Run a command line with --yes; `open_site` stands for the session that `module` opens."""

        def open_session(options, console, doing, needs):
            return nullcontext(SimpleNamespace(needs=needs, learn=lambda secrets: None))

        self.monkeypatch.setattr(module, "open_session_with_spinner", open_session)
        self.monkeypatch.setattr(module, "runtime_for_session", lambda session, _: open_site(session.needs))
        invoke(line, Options(yes=True, capabilities=CAPABILITIES))

    @contextmanager
    def pause_clients(self, *_, **__):
        """Clients also resume after a kill, which is the work of the pause guards."""
        self.clients_paused = True
        resume = self.action(lambda *_: setattr(self, "clients_paused", False))
        try:
            yield SimpleNamespace(each=PROXIES, since=0.0, ends=20.0, problems={}, resume_clients=resume)
        finally:
            self.clients_paused = False

    @contextmanager
    def killed_at(self, phase, count=1):
        with killed_at(
            phase, self.hosts.values(), count=count, on_kill=lambda: setattr(self, "killed", True)
        ):
            yield
        self.killed = False
        self.advance()

    def hosts_with(self, state_file):
        return [name for name, host in self.hosts.items() if state_file.path(self.context) in host.files]

    def put_state_file(self, name, text, hosts=DATABASES):
        for host in hosts:
            self.hosts[host].files[f"/opt/keybuzz/kbpg/{name}"] = FakeFile(text.encode())


def resume_at_once(runtime, primary, clients, ends, waited, synchronous=True):
    """Stands for `resume_when_writable`."""
    clients.resume_clients()
    waited.update(dict.fromkeys(clients.each, 1.0))
    return {}
