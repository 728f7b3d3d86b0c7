"""A cluster for upgrades from PostgreSQL 16 to 17. The agent, pg_upgrade and the engine's steps are simulated."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

from tests.fakes.simulation import OK, Simulation, node_status, resume_at_once
from tests.fakes.small_cluster import PROXIES

from kbpg.capabilities.migration.cli import sites
from kbpg.capabilities.migration.cli.hooks import HOOKS
from kbpg.capabilities.migration.health import promises
from kbpg.capabilities.migration.operations import check, cutover, nodes, settings, upgrade
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import read_state_files, serving_context
from kbpg.cli.session.unfinished import finish_unfinished_work
from kbpg.on_host.migration.messages import Verified
from kbpg.on_host.protocol import READY
from kbpg.operations import patroni_pause
from kbpg.services.agent_client import AgentClient
from kbpg.services.haproxy import routing_map_entry
from kbpg.services.patroni import ConfigFact


def major_of(runtime):
    return runtime.context.inventory.versions.postgresql


class UpgradeSimulation(Simulation):
    """`data` has each host's major version, or 0. `primaries` and `commits` are by major version.

    `lossy` allows the loss of commits, which only an undo that announces it may cause.
    """

    def __init__(self, monkeypatch, given=None):
        super().__init__(monkeypatch, given)
        self.data, self.primaries = dict.fromkeys(self.context.db_names, 16), {16: "db-1"}
        self.commits, self.acknowledged = {16: 0}, 0
        self.routes = dict.fromkeys(PROXIES, 16)
        self.fenced, self.subscribed, self.published, self.slots = set(), set(), set(), set()
        self.calls = []
        self.paused = self.lossy = False
        self.inventory_version, self.kept = 16, []
        for host in self.hosts.values():
            host.start_background = partial(self.start_background, host.name)
        monkeypatch.setattr(cutover, "pause_clients", self.pause_clients)
        self.simulate(promises, find_failures=lambda *_: [])
        self.simulate(check, upgrade_obstacles=lambda *_, **__: [])
        self.simulate(
            agent,
            call_agent=self.agent,
            call_with_progress=self.agent,
            install_agent=lambda host: AgentClient("migration agent", host, []),
        )
        self.simulate(
            patroni_pause,
            pause=lambda _: setattr(self, "paused", True),
            resume=lambda _: setattr(self, "paused", False),
        )
        self.simulate(
            cutover,
            "allow_single_copy",
            "checkpoint",
            "wake_patroni_while_paused",
            resume_when_writable=resume_at_once,
            require_writes_through_proxies=self.write_through_proxies,
        )
        self.simulate(
            nodes,
            "install_image",
            "require_quorum_without",
            prepare_conversion=lambda old, new, host, _, replica: self.action(
                lambda: self.convert(host, replica)
            ),
            end_conversion=lambda runtime, host: self.data[host],
            start_node=self.start_node,
            remove_container_keeping_log=lambda *_: nullcontext(),
        )
        self.simulate(
            upgrade,
            "allow_single_copy",
            "apply_stages",
            "_await_replay",
            "_replace_lost_slots",
            choose_first_host=lambda runtime, in_place: "db-1" if in_place else "db-3",
            _create_slots=lambda sides, major: self.slots.add(major),
            _drop_slots=lambda runtime: self.slots.discard(major_of(runtime)),
        )

        self.simulate(
            settings,
            inventory_edit=lambda context, side: SimpleNamespace(
                write=lambda: setattr(self, "inventory_version", side.major)
            ),
        )

    def open_site(self, needs, make_runtime=None):
        """Do what every session that takes the lock does."""
        runtime = (make_runtime or self.runtime)()
        opening = SimpleNamespace(
            context=runtime.context, options=None, make_runtime=lambda: runtime, report=self.said.append
        )
        finish_unfinished_work(opening, needs, [], HOOKS.workflows)
        runtime.context = serving_context(runtime.context, read_state_files(runtime))
        return runtime

    def upgrade(self, arguments):
        self.run_command(sites, f"upgrade {arguments}", self.open_site)

    def write_through_proxies(self, runtime):
        self.assert_serves(major_of(runtime), self.routes.keys() & runtime.hosts.keys())

    def assert_serves(self, major, proxies=None):
        assert (
            {self.routes[name] for name in proxies or self.routes}
            == self.primaries.keys() - self.fenced
            == {major}
        )

    def advance(self):
        self.primaries = {major: host for major, host in self.primaries.items() if self.data[host] == major}
        for host, major in self.data.items():
            if (
                major
                and not (major == 16 and self.paused)
                and not self.context.inventory.topology.is_replica_only(host)
            ):
                self.primaries.setdefault(major, host)
        writable = self.primaries.keys() - self.fenced
        assert len(writable) <= 1, "both clusters accept writes"
        for major in () if self.clients_paused else writable & set(self.routes.values()):
            assert self.lossy or self.commits[major] == self.acknowledged, "acknowledged commits are lost"
            self.acknowledged = self.commits[major] = self.commits[major] + 1

    def status(self, host):
        return node_status(host, primary=host in self.primaries.values(), running=bool(self.data[host]))

    def answer(self, host, fact):
        return {} if isinstance(fact, ConfigFact) else super().answer(host, fact)

    def execute(self, host, argv):
        if "set-aside" in argv and (major := self.data[host]):
            others = self.primaries.keys() - self.fenced
            assert any(self.primaries[each] != host for each in others), "no primary serves elsewhere"
            if ".undone-" in argv[-1]:
                self.kept.append(major)
            self.data[host] = 0
        if argv[-1].startswith("set map"):
            (self.routes[host],) = (major for major in (16, 17) if routing_map_entry(major) in argv[-1])
        return OK

    def convert(self, host, replica):
        self.data[host], self.commits[17] = 17, self.commits[16]
        if replica:
            self.fenced.add(17)
            self.published.add(17)
            self.subscribed.discard(17)

    def start_node(self, runtime, host):
        assert self.data[host] in (0, major_of(runtime))
        assert major_of(runtime) in self.primaries
        self.data[host] = major_of(runtime)

    def agent(self, host, request, *_):
        command = request.command
        major = self.data[host.name]
        changes = {
            "publish": [self.published.add],
            "subscribe": [self.subscribed.add],
            "stop_following": [lambda _: self.subscribed.difference_update(self.fenced)],
            "resync_upgrade": [lambda _: self.subscribed.update(self.fenced)],
            "open_cluster": [self.fenced.discard],
            "close_cluster": [self.fenced.add],
            "clean_up": [self.fenced.discard, self.subscribed.discard, self.published.discard],
        }
        results = {
            "publish": ["app"],
            "analyze": None,
            "await_comparison": None,
            "forget_comparison": None,
            "system_identifier": "7",
            "is_open": major not in self.fenced,
            "verify_upgrade": Verified("e", tables=1, warnings=[]),
        }
        self.calls.append((command, sorted(self.data.values())))
        assert command in changes | results
        for change in changes.get(command, ()):
            change(major)
        return results.get(command)

    def cut_over(self, source):
        (target,) = {16, 17} - {source}
        if target in self.subscribed and source in self.published & self.slots:
            self.commits[target] = self.commits[source]
        self.fenced = {source}

    def start_background(self, host, argv, **_):
        """The agent's cutover, or a proxy's change of routes. Each acts when it is sent a line."""
        if "cut_over" in argv:
            work, last = lambda _: self.cut_over(self.data[host]), "true"
        else:
            work, last = lambda _: self.execute(host, argv), "switched"
        return SimpleNamespace(answer=READY, send=self.action(work), release=lambda *_: last)
