"""An upgrade of a source with a delayed replica and a read replica, and of its standby site."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import yaml
from tests.fakes.certificates import placeholders
from tests.fakes.command_line import declared_needs, invoke
from tests.fakes.simulation import OK
from tests.fakes.small_cluster import CREDENTIALS, HOSTS
from tests.fakes.upgrade_simulation import UpgradeSimulation, major_of

from kbpg.capabilities.migration.cli import sites as cli_sites
from kbpg.capabilities.migration.cli.hooks import HOOKS
from kbpg.capabilities.migration.health.diagnosis import MIGRATION_CHECKS
from kbpg.capabilities.migration.operations import check, routes, sides, standby, upgrade
from kbpg.capabilities.migration.services.state import read_state_files, serving_context
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.cluster import SiteCluster
from kbpg.capabilities.sites.state import SiteReport
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.options import Options
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.load import load

REPLICAS = [
    {"name": "late", "address": "192.0.2.4", "delay": "1h"},
    {"name": "reports", "address": "192.0.2.5", "replica_only": True},
]
STANDBY_HOSTS = {
    "db": [{"name": f"far-{number}", "address": f"198.51.100.{number}"} for number in (1, 2, 3)],
    "proxies": [{"name": "far-px", "address": "198.51.100.11"}],
}


def write_sites(directory):
    """Return the contexts of the source and the standby."""
    hosts = yaml.safe_load(HOSTS)
    by_name = {"near": hosts | {"db": hosts["db"] + REPLICAS}, "far": STANDBY_HOSTS}
    for name, peer in (("near", "far"), ("far", "near")):
        site = {"name": name, "peer": f"../{peer}/inventory.yaml"}
        settings = {
            "cluster": {"name": "kb"},
            "credentials": "../postgres.env",
            "site": site,
            **by_name[name],
        }
        (directory / name).mkdir()
        (directory / name / "inventory.yaml").write_text(yaml.safe_dump(settings))
    inventories = [load(directory / name / "inventory.yaml") for name in by_name]
    return [
        Context(each, CREDENTIALS, pki=placeholders(each), capabilities=CAPABILITIES) for each in inventories
    ]


class SiteUpgradeSimulation(UpgradeSimulation):
    """`standby_data` has the major version on each of its hosts, or 0. kbpg cannot reach the hosts in `down`."""

    def __init__(self, monkeypatch, directory):
        source, self.standby_context = write_sites(directory)
        self.standby_data, self.down = dict.fromkeys(self.standby_context.db_names, 16), set()
        super().__init__(monkeypatch, source)
        self.routes["far-px"] = 16
        monkeypatch.setattr(sides, "make_cluster_runtime", lambda context, *_: self.runtime(context))
        monkeypatch.setattr(SiteCluster, "reports", lambda cluster: self.reports(cluster))
        monkeypatch.setattr(SiteCluster, "await_writable", lambda _: self.primaries[17])
        self.simulate(check, standby_obstacles=lambda _: [])
        self.simulate(routes, require_writes_through_proxies=self.write_through_proxies)
        self.simulate(standby, apply_stages=self.apply_at_standby)
        self.simulate(upgrade, is_standby_leader=lambda *_: False)

    def runtime(self, context=None):
        context = context or self.context
        names = {host.name for host in context.inventory.hosts} - self.down
        return replace(super().runtime(), context=context, hosts={name: self.hosts[name] for name in names})

    def standby_site(self):
        inventory = self.standby_context.inventory
        versions = inventory.versions.model_copy(update={"postgresql": self.inventory_version})
        return self.runtime(
            replace(self.standby_context, inventory=inventory.model_copy(update={"versions": versions}))
        )

    def upgrade(self, arguments, *, at_standby=False):
        def open_session(options, console, doing, needs):
            is_source = options.chosen == self.context.inventory.path
            return nullcontext(self.open_site(needs, self.runtime if is_source else self.standby_site))

        self.monkeypatch.setattr(cli_sites, "open_session_with_spinner", open_session)
        self.monkeypatch.setattr(cli_sites, "runtime_for_session", lambda runtime, _: runtime)
        chosen = (self.standby_context if at_standby else self.context).inventory.path
        return invoke(f"upgrade {arguments}", Options(chosen=chosen, yes=True, capabilities=CAPABILITIES))

    def refusal(self, doing, context=None):
        """Return why the session refuses this command at the standby, whose hosts are all reachable."""
        context = context or self.standby_context
        runtime = replace(super().runtime(), context=context)
        context = serving_context(context, read_state_files(runtime))
        try:
            HOOKS.before_command(
                SimpleNamespace(
                    context=context,
                    make_runtime=lambda: runtime,
                    command=doing,
                    options=Options(capabilities=CAPABILITIES),
                    report=self.said.append,
                ),
                declared_needs(doing),
            )
        except Refused as error:
            return error.message
        return None

    def findings(self, runtime):
        """Return the upgrade's findings at this site, by id."""
        facts = read_state_files(runtime)
        snapshot = Snapshot(serving_context(runtime.context, facts), facts, [])
        return {each.id: each for check in MIGRATION_CHECKS for each in check.collect_findings(snapshot)}

    def reports(self, cluster):
        is_standby = cluster.name == "far"
        streaming = set(self.standby_data.values()) <= self.primaries.keys()
        report = SiteReport(standby=is_standby, leader=True, writable=not is_standby, streaming=streaming)
        return {name: report for name in cluster.runtime.context.db_names if name in cluster.runtime.hosts}

    def apply_at_standby(self, runtime, step):
        if step == 3:
            self.routes["far-px"] = runtime.context.serving_major
        if step == 2:
            assert set(self.data.values()) == {17}, "a new standby would clone either version"
            assert set(self.standby_data.values()) <= {0, major_of(runtime)}
            self.standby_data = dict.fromkeys(self.standby_data, major_of(runtime))

    def execute(self, host, argv):
        if host not in self.standby_data:
            return super().execute(host, argv)
        if "set-aside" in argv:
            assert self.primaries.keys() - self.fenced == {17}, "no primary has all commits"
            self.standby_data[host] = 0
        return OK

    def advance(self):
        super().advance()
        if 17 in self.primaries.keys() - self.fenced and 16 in self.standby_data.values():
            assert self.refusal("site promote"), "a standby without the new version's commits can be promoted"
