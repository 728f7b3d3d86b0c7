"""Commands that change both sites: their order, and what they record if a site misses the change."""

import json
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from tests.fakes.fake_docker import with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.steps import use_steps
from tests.fakes.two_sites import write_inventories
from tests.unit.cli.conftest import CREDENTIALS, Scenario, Thing

from kbpg.__main__ import run_command_line
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.capabilities.sites.status import STATUS
from kbpg.cli.session import Session, read_context
from kbpg.cli.session.checks import check_declared
from kbpg.common.errors import NotConverged, Unreachable
from kbpg.credentials import client_certificates as store
from kbpg.credentials.certificate_store import load as load_certificates
from kbpg.credentials.certificate_store import write as write_certificates
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Stage, Step
from kbpg.engine.needs import Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.settings import NullRecorder
from kbpg.inventory.load import load
from kbpg.inventory.topology import SiteRole
from kbpg.operations import config, standby_first
from kbpg.operations.replace_ca import NEW_CA
from kbpg.services.site_changes import clear_pending, read_pending_changes, record_pending
from kbpg.steps.s00_credentials import CredentialsFile

A, B = "a/inventory.yaml", "b/inventory.yaml"


@dataclass
class Pair:
    """`done` lists each site's steps in the order in which they changed something."""

    hosts: dict
    roles: dict = field(default_factory=lambda: {"a": SiteRole.SOURCE, "b": SiteRole.STANDBY})
    down: set = field(default_factory=set)
    failing: set = field(default_factory=set)
    limits: dict = field(default_factory=dict)
    done: list = field(default_factory=list)
    records: object = None
    state: Scenario = field(default_factory=Scenario)

    def step(self, number, name):
        def stages(context):
            site, inventory = context.inventory.site.name, context.inventory
            want = {"inventory": f"{inventory.database_names} {inventory.postgresql.parameters}"}

            def fix(*_):
                self.done.append(f"{site}: {name}")
                if site in self.failing and inventory.postgresql.parameters:
                    raise NotConverged("rejected")
                self.state.states[CLUSTER, f"{site}: {name}"] = want

            self.state.broken[CLUSTER, f"{site}: {name}"] = fix
            thing = Thing(self.state, CLUSTER, f"{site}: {name}", want, Impact.NONE)
            return [Stage(name, (Placed(CLUSTER, thing),))]

        return Step(number, name, "", stages)

    @contextmanager
    def open_session(self, options, doing, needs, *_, **more):
        check_declared(options, needs)
        context, found = read_context(options)
        names = context.host_names
        unreachable = {name: Unreachable(name, "timed out") for name in names if name in self.down}
        if unreachable and needs.is_refused_by(Situation.UNREACHABLE_HOST):
            raise next(iter(unreachable.values()))
        hosts = {name: self.hosts[name] for name in names if name not in unreachable}
        yield Session(context, found, hosts, LocalHost(), NullRecorder(), unreachable, records=self.records)

    def role(self, site):
        return self.roles[site.context.inventory.site.name] if site.hosts else None

    def pending(self, name="a"):
        context, _ = read_context(Options(chosen=Path(name, "inventory.yaml"), capabilities=CAPABILITIES))
        site = make_cluster_runtime(context, self.hosts, LocalHost())
        return [" ".join(each.command) for each in read_pending_changes(site)]


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    roles = {"roles": [{"name": "service", "access": "cert"}]}
    paths = write_inventories(tmp_path, roles, roles)
    Path("credentials").mkdir()
    Path("credentials/postgres.env").write_text(f"{CREDENTIALS}POSTGRES_ROLE_SERVICE_PASS='{'x' * 24}'\n")
    Path("credentials/postgres.env").chmod(0o600)
    for inventory in map(load, paths):
        write_certificates(pki_for_inventory(inventory), load_certificates(inventory.pki_path))
    pair = Pair({name: FakeHost(name) for name in ("a-db", "a-proxy", "b-db", "b-proxy")})
    for host in pair.hosts.values():
        with_docker(host, "/opt/keybuzz/kbpg")
    first = Step(
        0, "credentials", "", lambda context: [Stage("", (Placed(CONTROLLER, CredentialsFile(context)),))]
    )
    steps = (first, pair.step(2, "nodes"), pair.step(5, "roles"))
    use_steps(monkeypatch, steps)
    for module in ("session_setup", "applying.all_sites"):
        monkeypatch.setattr(f"kbpg.cli.{module}.open_session", pair.open_session)
    monkeypatch.setattr("kbpg.capabilities.sites.status.STATUS", replace(STATUS, site_role=pair.role))
    monkeypatch.setattr("kbpg.cli.applying.all_sites.await_source_position", lambda *_: None)
    monkeypatch.setattr("kbpg.engine.canary.WriteCanary.start", lambda _: None)
    monkeypatch.setattr("kbpg.services.tls_change.is_tls_mode_changing", lambda *_, **more: False)
    monkeypatch.setattr("kbpg.cli.applying.apply.refuse_partial_run_during_rename", lambda *_: None)
    monkeypatch.setattr("kbpg.cli.applying.apply.membership_facts", lambda _: {})
    monkeypatch.setattr(standby_first, "can_precede_source", lambda _: True)
    monkeypatch.setattr(standby_first, "growing_limits", lambda _: pair.limits)
    monkeypatch.setattr(standby_first, "raise_limits_step", lambda _: pair.step(2, "limits"))
    monkeypatch.setattr(config, "steps_for_settings", lambda _: steps[1:2])
    monkeypatch.setattr(config, "validate_settings", lambda *_: {})
    monkeypatch.setattr(config, "verify_effective_settings", lambda *_: config.VerificationResult())
    monkeypatch.setattr(config, "_await_primary", lambda _: None)
    return pair


def kbpg(inventory, command):
    return run_command_line(["-i", inventory, "--yes", *command.split()])


@pytest.mark.parametrize("given", [A, B])
def test_app_edits_both_files_and_begins_at_the_source(pair, given, capsys):
    pair.roles = {"a": SiteRole.STANDBY, "b": SiteRole.SOURCE}
    assert kbpg(given, "app shop") == 0
    assert pair.done == ["b: roles", "a: roles"]
    assert all("shop" in load(path).database_names for path in (A, B))
    assert load(given).proxies[0].address in capsys.readouterr().out
    assert pair.pending() == pair.pending("b") == []


def test_app_without_the_standby_is_pending_until_the_remedy_has_run(pair, capsys):
    pair.down = {"b-db", "b-proxy"}
    assert kbpg(B, "app shop --json") == 1
    out, err = capsys.readouterr()
    document = json.loads(out)
    assert load(A).proxies[0].address in document["uri"]
    assert document["pending"][0]["command"] == f"kbpg -i {B} apply-all --all-sites"
    assert "error: pending at site b: database and role shop\n  b-db: timed out" in err
    assert kbpg(A, "apply-all --all-sites") == 1
    pair.down = set()
    assert kbpg(A, "apply-all") == 0
    assert (
        "site b has 2 pending changes: run kbpg -i a/inventory.yaml apply-all --all-sites"
        in capsys.readouterr().err
    )
    assert kbpg(A, "plan --all-sites") == 3
    assert set(pair.pending()) == {"apply-all --all-sites"}
    assert kbpg(B, "apply-all --all-sites") == 0
    assert pair.pending() == []
    assert kbpg(A, "plan --all-sites") == 0


def test_nothing_is_edited_without_the_source(pair, capsys):
    pair.down, before = {"a-db", "a-proxy"}, Path(B).read_text()
    assert kbpg(B, "app shop") == 1
    assert "nothing was changed: site a is not available" in capsys.readouterr().err
    assert (Path(B).read_text(), pair.done) == (before, [])


@pytest.mark.parametrize("role", [SiteRole.SOURCE, SiteRole.STANDBY])
def test_nothing_is_changed_while_both_sites_have_the_same_role(pair, role):
    pair.roles = {"a": role, "b": role}
    assert kbpg(A, "app shop") == kbpg(A, "apply-all --all-sites") == 1
    assert pair.done == []


def test_a_shared_file_is_the_only_one_that_is_edited(pair):
    Path("shared.yaml").write_text("postgresql: {parameters: {work_mem: 4MB}}\n")
    for name, peer in ("ab", "ba"):
        path = Path(name, "inventory.yaml")
        settings = yaml.safe_load(path.read_text())
        del settings["roles"]
        settings["site"] = {"name": name, "peer": f"../{peer}/inventory.yaml", "shared": "../shared.yaml"}
        path.write_text(yaml.safe_dump(settings))
    before = [Path(path).read_text() for path in (A, B)]
    assert kbpg(B, "app shop") == kbpg(B, "config set work_mem=8MB") == 0
    assert pair.done == ["a: roles", "b: roles", "b: nodes", "a: nodes"]
    assert all("8MB" in pair.state.states[CLUSTER, f"{name}: nodes"]["inventory"] for name in "ab")
    assert [Path(path).read_text() for path in (A, B)] == before


def test_apply_gives_the_standby_its_nodes_and_limits_first_and_its_roles_last(pair):
    pair.limits = {"max_connections": 500}
    assert kbpg(A, "apply-all --all-sites") == 0
    assert pair.done == ["b: nodes", "b: limits", "a: nodes", "a: roles", "b: roles"]


@pytest.mark.parametrize("command", ["apply-all --all-sites", "config set max_connections=500"])
def test_a_limit_is_not_raised_above_an_unreachable_standbys(pair, command, capsys):
    pair.limits, pair.down, before = {"max_connections": 500}, {"b-db"}, Path(A).read_text()
    assert kbpg(A, command) == 1
    assert "site b must get the higher max_connections first" in capsys.readouterr().err
    assert (Path(A).read_text(), pair.done) == (before, [])


def test_config_set_begins_at_the_standby_and_leaves_it_its_own_sizes(pair, capsys):
    assert kbpg(A, "config set jit=off work_mem=8MB") == 0
    assert pair.done == ["b: nodes", "a: nodes"]
    assert [set(load(path).postgresql.parameters) for path in (A, B)] == [{"jit", "work_mem"}, {"jit"}]
    assert "site b has its own work_mem" in capsys.readouterr().out
    assert pair.pending() == []


def test_config_set_that_the_source_rejects_is_rolled_back_at_both_sites(pair):
    assert kbpg(A, "apply-all --all-sites") == 0
    files, states = [Path(path).read_text() for path in (A, B)], dict(pair.state.states)
    pair.failing, pair.done = {"a"}, []
    assert kbpg(B, "config set jit=off") == 1
    assert pair.done == ["b: nodes", "a: nodes", "b: nodes"]
    assert ([Path(path).read_text() for path in (A, B)], pair.state.states) == (files, states)
    assert pair.pending() == []


@pytest.mark.parametrize(
    ("what", "down", "said"),
    [
        ("replication", {"b-db", "b-proxy"}, "only app and role NAME"),
        ("app", {"b-db"}, "all hosts must be reachable"),
    ],
)
def test_rotation_that_would_lock_the_standby_or_its_clients_out_is_refused(pair, what, down, said, capsys):
    pair.down = down
    assert kbpg(A, f"credentials rotate {what}") == 1
    assert said in capsys.readouterr().err
    assert not Path("credentials/postgres.env.new").exists()


@pytest.fixture
def revoke(pair, monkeypatch):
    certificate, _ = store.issue("service", datetime.now(UTC), timedelta(days=1))
    store.save(load(A).pki_path, store.ClientCertificates(frozenset({certificate})))
    monkeypatch.setattr(
        "kbpg.services.pgbouncer.run_console_command",
        lambda _, host, __: pair.done.append(f"{host.name}: load"),
    )
    monkeypatch.setattr(
        "kbpg.services.pgbouncer.run_show_command",
        lambda *_: [{"key": "client_tls_ca_file", "value": "/etc/pgbouncer/tls/clients.crt"}],
    )
    monkeypatch.setattr(
        "kbpg.operations.client_certificates._disconnect_clients",
        lambda site, _: pair.done.append(f"{site.place}: close"),
    )
    for host in pair.hosts.values():
        with_docker(host, "/opt/keybuzz/pgbouncer/tls")
        host.programs |= dict.fromkeys(("date", "docker"), lambda *_: Output(0, ""))
    return f"access revoke {certificate.id}"


def test_revocation_reaches_the_proxies_of_a_fenced_site(pair, revoke):
    pair.roles["a"], pair.roles["b"] = SiteRole.FENCED, SiteRole.SOURCE
    assert kbpg(B, f"{revoke} --disconnect") == 0
    assert pair.done == ["b-proxy: load", "b-proxy: close", "a-proxy: load", "a-proxy: close"]


@pytest.mark.parametrize("down", [{"b-proxy"}, {"b-db", "b-proxy"}])
def test_revocation_fails_until_it_has_reached_every_proxy(pair, revoke, down):
    pair.down = down
    assert kbpg(B, f"{revoke} --disconnect") == 1
    assert pair.done == ["a-proxy: load", "a-proxy: close"]
    pair.down = set()
    assert kbpg(A, "apply-all --all-sites") == kbpg(A, revoke) == 0  # neither closes the sessions
    assert pair.pending() == [f"{revoke} --disconnect"]
    assert kbpg(A, f"{revoke} --disconnect") == 0
    assert pair.pending() == pair.pending("b") == []


def test_revocation_fails_if_the_inventory_lacks_an_installed_proxy(pair, revoke, capsys):
    revision = SimpleNamespace(result="applied", guarded={"proxy 192.0.2.99": ""})
    pair.records = SimpleNamespace(record=SimpleNamespace(revisions=[revision]))
    assert kbpg(A, revoke) == 1
    assert "proxy 192.0.2.99" in capsys.readouterr().err


def test_a_pending_ca_is_read_as_earlier_releases_spell_it(pair):
    context, _ = read_context(Options(chosen=Path("a/inventory.yaml"), capabilities=CAPABILITIES))
    site = make_cluster_runtime(context, pair.hosts, LocalHost())
    record_pending(site, replace(NEW_CA, command=("credentials", "replace-ca", "--finish")))
    assert pair.pending() == ["credentials replace-ca finish"]
    clear_pending(site, NEW_CA)
    assert pair.pending() == []
