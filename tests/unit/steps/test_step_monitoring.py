"""Step 08: the exporters' privileges, their restart after a change, and their removal."""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from urllib.parse import unquote

import pytest
import yaml
from tests.fakes.fake_docker import SYSTEM, image, with_docker
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import CREDENTIALS, HOSTS
from tests.fakes.small_cluster import context as plain

from kbpg.capabilities.monitoring import exporter_containers, s08_monitoring
from kbpg.capabilities.monitoring.exporter_containers import SESSION_OPTIONS, MetricsFact
from kbpg.common.secret import Secret
from kbpg.engine.context import Context
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Placed, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import parse
from kbpg.inventory.types import METRICS_ROLE
from kbpg.services.machine import SystemFact
from kbpg.services.postgres import max_connections
from kbpg.services.templates import render
from kbpg.steps.images import exporters_image
from kbpg.steps.rotation import OTHER_SERVICES_STEP
from kbpg.steps.s01_prepare import host_requirements

PASSWORD = r"eight\exporters:password"
BASE = "/opt/keybuzz/monitoring"


def context(settings: str = "", password: str = PASSWORD) -> Context:
    given = plain(f"monitoring: {{}}\n{settings}")
    return replace(given, credentials=replace(CREDENTIALS, roles={METRICS_ROLE: Secret(password)}))


class Scenario:
    """One host with Docker and the exporters' image, and the stages that concern only that host."""

    def __init__(self, name: str) -> None:
        directories = "/opt/keybuzz", "/opt/keybuzz/kbpg", "/opt/keybuzz/kbpg/loaded"
        self.host = with_docker(FakeHost(name), *directories)
        self.host.programs |= {"rm": self._rm, "rmdir": self._rmdir}
        self.set(context())

    def set(self, wanted: Context) -> None:
        self.context = wanted
        spec = exporters_image(wanted)
        self.host.images = {spec.name: image(spec.inputs, spec.name)}
        here = [
            Stage(stage.title, tuple(Placed(item.place, item.resource) for item in stage.items))
            for stage in s08_monitoring.stages(wanted)
            if stage.title not in ("image", "metrics")
        ]
        mine = [Stage(s.title, tuple(i for i in s.items if i.place == self.host.name)) for s in here]
        self.step = Step(8, "monitoring", "", lambda _: mine)

    def _rm(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        gone = [word for word in argv if word.startswith("/")]
        for kind in (host.files, host.directories):
            for path in [each for each in kind if any(f"{each}/".startswith(f"{g}/") for g in gone)]:
                del kind[path]
        return Output(0, "")

    def _rmdir(self, host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        (path,) = argv
        if any(each.startswith(f"{path}/") for each in (*host.files, *host.directories)):
            return Output(1, "", "Directory not empty")
        del host.directories[path]
        return Output(0, "")

    def apply(self) -> set[Status]:
        self.host.journal.clear()
        report = Run(self.context, {self.host.name: self.host}, FakeHost("controller")).apply([self.step])
        assert not report.has_failures, [outcome.error for outcome in report.outcomes if outcome.error]
        return {outcome.status for outcome in report.outcomes}

    def shown(self, name: str) -> dict[str, Any]:
        return dict(self.host.containers[name])


@pytest.fixture(params=["db-1", "px-1"])
def scenario(request: pytest.FixtureRequest) -> Scenario:
    scenario = Scenario(request.param)
    assert Status.CHANGED in scenario.apply()
    assert scenario.apply() == {Status.OK}
    return scenario


def test_exporters_are_read_only_and_own_their_files(scenario: Scenario) -> None:
    assert len(scenario.host.containers) == 2
    for name, shown in scenario.host.containers.items():
        host = shown["HostConfig"]
        assert (host["ReadonlyRootfs"], host["CapDrop"], host["CapAdd"]) == (True, ["ALL"], None)
        assert host["SecurityOpt"] == ["no-new-privileges"]
        assert host["Memory"] == host["MemorySwap"] == exporter_containers.MEMORY
        assert all(":ro" in bind for bind in host["Binds"])
        own = f"{BASE}/{name.removeprefix('kbpg-')}"
        assert f"{own}:/etc/exporter:ro" in host["Binds"]
        mine = {path: file for path, file in scenario.host.files.items() if path.startswith(f"{own}/")}
        assert {(file.owner, file.mode) for file in mine.values()} == {(shown["Config"]["User"], 0o600)}


def test_host_exporter_owns_no_password_file(scenario: Scenario) -> None:
    sees = [name for name, shown in scenario.host.containers.items() if "/:/host" in str(shown)]
    assert sees == ["kbpg-host-metrics"]
    with_password = {
        file.owner for path, file in scenario.host.files.items() if path.endswith(("/password", "/pgpass"))
    }
    assert len(with_password) == 1
    assert scenario.shown(sees[0])["Config"]["User"] not in with_password


def test_root_mount_uses_rslave_unless_it_is_private(scenario: Scenario) -> None:
    """Docker refuses to start it with `rslave` where `/` is private."""
    binds = scenario.shown("kbpg-host-metrics")["HostConfig"]["Binds"]
    assert "/:/host:ro,rslave" in binds
    scenario.host.answers[SystemFact] = lambda host, question: Output(0, f"{SYSTEM}root=private\n")
    assert scenario.apply() == {Status.OK}
    del scenario.host.containers["kbpg-host-metrics"]
    assert Status.CHANGED in scenario.apply()
    assert "/:/host:ro" in scenario.shown("kbpg-host-metrics")["HostConfig"]["Binds"]
    assert scenario.apply() == {Status.OK}


def test_no_password_is_in_a_command(scenario: Scenario) -> None:
    scenario.set(context(password="another"))
    scenario.apply()
    said = " ".join(shlex.join(argv) for argv in scenario.host.journal) + str(scenario.host.containers)
    assert "another" not in said
    assert PASSWORD not in said


def test_new_password_restarts_only_the_exporter_that_uses_it(scenario: Scenario) -> None:
    scenario.set(context(password="another"))
    assert Status.CHANGED in scenario.apply()
    (name,) = scenario.host.containers.keys() - {"kbpg-host-metrics"}
    restarted = [argv[-1] for argv in scenario.host.journal if argv[:2] == ["docker", "restart"]]
    assert restarted == [name]
    assert scenario.apply() == {Status.OK}


def test_password_is_written_in_each_exporters_format() -> None:
    (_, postgresql), (_, pgbouncer) = (
        exporter_containers.host_exporters(context(), context().inventory.host(name))
        for name in ("db-1", "px-1")
    )
    assert postgresql.files["password"].decode() == PASSWORD
    assert pgbouncer.files["pgpass"].decode() == "*:*:*:kbpg_metrics:" + r"eight\\exporters\:password" + "\n"


@pytest.mark.parametrize("mode", ["off", "require"])
def test_metrics_and_logins_follow_the_clusters_tls_mode(mode: str) -> None:
    scenario = Scenario("px-1")
    scenario.set(context(f"tls: {mode}\n"))
    scenario.apply()
    command = " ".join(scenario.shown("kbpg-pgbouncer-metrics")["Config"]["Cmd"])
    web = yaml.safe_load(scenario.host.files[f"{BASE}/pgbouncer-metrics/web.yml"].content)
    if mode == "off":
        assert "?sslmode=disable" in command
        assert web == {}
    else:
        assert "?sslmode=verify-full&sslrootcert=/etc/exporter/tls/ca.crt" in command
        assert web == {"tls_server_config": {"cert_file": "tls/server.crt", "key_file": "tls/server.key"}}


def test_nothing_is_done_without_a_monitoring_section() -> None:
    scenario = Scenario("db-1")
    scenario.set(plain())
    assert scenario.apply() == {Status.OK}
    assert scenario.host.journal == []


def test_disabling_monitoring_removes_only_the_exporters(scenario: Scenario) -> None:
    other = f"{BASE}/prometheus/data"
    scenario.host.directories[other] = scenario.host.directories[BASE]
    scenario.set(plain())
    assert Status.CHANGED in scenario.apply()
    assert scenario.host.containers == {}
    assert [
        path for path in (*scenario.host.files, *scenario.host.directories) if path.startswith(f"{BASE}/")
    ] == [other]
    assert scenario.apply() == {Status.OK}


def test_interrupted_removal_is_resumed(scenario: Scenario) -> None:
    def dies(host: FakeHost, argv: Sequence[str], stdin: bytes) -> Output:
        raise KeyboardInterrupt

    scenario.set(plain())
    remove, scenario.host.programs["rmdir"] = scenario.host.programs["rmdir"], dies
    with pytest.raises(KeyboardInterrupt):
        scenario.apply()
    scenario.host.programs["rmdir"] = remove
    assert Status.CHANGED in scenario.apply()
    assert BASE not in scenario.host.directories


# --- the role ----------------------------------------------------------------------------------------


def test_metrics_role_has_pg_monitor_and_connects_only_from_db_hosts() -> None:
    (role,) = context().inventory.roles
    assert (role.name, role.member_of, role.create_databases) == (METRICS_ROLE, ("pg_monitor",), False)
    assert role.direct_from == ("192.0.2.1/32", "192.0.2.2/32", "192.0.2.3/32")
    assert [(grant.on, grant.access) for grant in role.grants] == [("keybuzz", "connect")]
    assert plain().inventory.roles == ()


def test_monitoring_needs_no_postgresql_restart() -> None:
    """max_connections already allows for it, and the nodes' container options do not change."""
    before, after = plain(), context()
    assert max_connections(before.inventory) == max_connections(after.inventory)


def test_metrics_role_is_a_pgbouncer_stats_user_but_not_an_admin() -> None:
    for given, there in ((plain(), False), (context(), True)):
        host = given.inventory.host("px-1")
        ini = render("pgbouncer/pgbouncer.ini.j2", inventory=given.inventory, host=host, tls=given.tls)
        assert (f"\nstats_users = {METRICS_ROLE}\n" in ini) is there
        assert "\nadmin_users = pgbouncer_auth\n" in ini


def test_rotation_includes_exporters_only_with_monitoring() -> None:
    assert [stage.title for stage in OTHER_SERVICES_STEP.stages(context())] == ["exporters"]
    assert [*OTHER_SERVICES_STEP.stages(plain())] == []


# --- other users of the exporters --------------------------------------------------------------------


def test_preflight_checks_the_exporter_ports() -> None:
    for name, ports in (("db-1", {9100, 9187}), ("px-1", {9100, 9127})):
        found = {}
        for given in (plain(), context()):
            need = host_requirements(given, given.inventory.host(name))
            found[given.inventory.monitoring is not None] = {each.port: each.container for each in need.ports}
        more = {port: found[True][port] for port in found[True].keys() - found[False].keys()}
        assert more.keys() == ports
        known = {container for fact in need.containers_facts for container in fact.names}
        assert set(more.values()) <= known


def test_exporters_image_uses_the_build_settings() -> None:
    text = "build: {args: {HTTP_PROXY: 'http://proxy:3128'}, ca_bundle: own.pem, revision: two}\n"
    inventory = parse(f"cluster: {{name: kb}}\n{text}{HOSTS}", "i.yaml")
    dockerfile = render("monitoring/exporters.Dockerfile.j2", inventory=inventory)
    assert "ARG HTTP_PROXY\n" in dockerfile
    assert "COPY ca-bundle.crt " in dockerfile
    assert 'LABEL kbpg.revision="two"\n' in dockerfile
    assert "ca-bundle" not in render("monitoring/exporters.Dockerfile.j2", inventory=plain().inventory)


def test_the_probe_of_the_postgresql_exporter_depends_on_a_new_login():
    given = context()
    _, exporter = exporter_containers.host_exporters(given, given.inventory.hosts[0])
    fact = MetricsFact(exporter.port, exporter.metric)
    after_a_restart = "\npg_replication_is_replica 1\npg_up 0\n"
    with_an_outdated_password = "\npg_up 1\n"
    assert fact.parse(200, after_a_restart)
    assert not fact.parse(200, with_an_outdated_password)


def test_metrics_fact_checks_for_the_expected_line() -> None:
    fact = MetricsFact(9187, "pg_up 1")
    assert fact.parse(200, "# TYPE pg_up gauge\npg_up 1\n")
    assert not fact.parse(200, "# TYPE pg_up gauge\npg_up 0\n")
    with pytest.raises(NotKnown, match="port 9187 returned HTTP 500"):
        fact.parse(500, "")


def test_the_exporter_can_split_its_session_options_at_spaces() -> None:
    assert all("=" in part for part in unquote(SESSION_OPTIONS).split(" "))
