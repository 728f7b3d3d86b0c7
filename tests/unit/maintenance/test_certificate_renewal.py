"""A window renews the certificates while other changes are pending, and leaves those pending."""

import socket
import ssl
import threading
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from tests.fakes import fake_docker
from tests.fakes.fake_host import FakeDirectory, FakeFile, FakeHost, parent
from tests.fakes.pki_scenario import DAY, Store, parsed
from tests.fakes.small_cluster import DATABASES, PROXIES
from tests.fakes.steps import ALL_STEPS
from tests.fakes.waiting import HANG_TIMEOUT
from tests.unit.maintenance.test_maintenance_run import METRICS, SECTION, Cluster, raising

from kbpg.capabilities.maintenance import (
    certificates,
    presented_certificates,
    readiness,
    s11_maintenance,
    tasks,
)
from kbpg.capabilities.maintenance.presented_certificates import SSL_REQUEST, Listener
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.plan import PLAN_NEEDS
from kbpg.cli.session import open_session, read_context
from kbpg.common.errors import HostError
from kbpg.credentials import file
from kbpg.engine.gather import FactGatherer
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Output
from kbpg.engine.transport.trust import Trust
from kbpg.services.layout import host_paths
from kbpg.steps import node, s03_haproxy, s04_pgbouncer
from kbpg.steps.resources.container import Container, LoadedConfiguration
from kbpg.steps.resources.files import File

pytestmark = pytest.mark.slow

BASE = "/opt/keybuzz"
STEPS = [step for step in ALL_STEPS if step.number in (2, 3, 4, 8)]
CERTIFICATE_FILES = {
    "patroni": "patroni/tls/server.crt",
    "haproxy": "haproxy/tls/server.pem",
    "pgbouncer": "pgbouncer/tls/server.crt",
}
RELOADED = {(name, "patroni") for name in DATABASES} | {
    (name, container) for name in PROXIES for container in ("haproxy", "pgbouncer")
}
TEMPORARY_FILES = ("bootstrap.yml", "consensus.json")
CERTIFICATE_ROLE = "roles: [{name: reports, access: cert}]\n"


class RenewalCluster(Cluster):
    """Its certificates are due. `presented` has the one that each service has loaded, by host and container."""

    def __init__(self, directory, monkeypatch, capsys, clock, settings=""):
        store = Store(directory / "credentials" / "pki")
        self.old = store.run(datetime.now(UTC) - 500 * DAY)
        old_files = store.files()
        store.run(datetime.now(UTC))  # otherwise apply-all would renew them
        super().__init__(directory, monkeypatch, capsys, clock)
        self.edit(SECTION, SECTION.replace("[reboots]", "[certificates, images]") + settings)
        self.edit("monitoring: {}", "monitoring: {}\ntls: require")
        self.context, _ = read_context(Options(chosen=self.inventory, capabilities=CAPABILITIES))
        file.write(self.context.inventory.credentials_path, file.render(self.context.credentials, None))
        self.kbpg("apply-all --yes")
        for name, content in old_files.items():
            (store.directory / name).write_bytes(content)
        self.reloads = []
        self.presented = {}
        self.deaf = set()
        monkeypatch.setattr(certificates, "certificate_steps", lambda _: STEPS)
        monkeypatch.setattr(node, "_reload_patroni", self._reloader("patroni"))
        monkeypatch.setattr(s03_haproxy, "reload_haproxy_config", self._reloader("haproxy"))
        monkeypatch.setattr(s04_pgbouncer, "_reload_pgbouncer", self._reloader("pgbouncer"))
        monkeypatch.setattr(presented_certificates, "_presented_certificate", self._present)
        monkeypatch.setitem(tasks.TASK_FUNCTIONS, "images", self._begin_other_task)
        for host in self.hosts.values():
            host.answers |= fake_docker.ANSWERS
            host.programs["touch"] = lambda host, *_: self._load(host, "patroni")
        self.install()
        for name, container in RELOADED:
            self._load(self.hosts[name], container)

    def _begin_other_task(self, run):
        with run.locked_session() as session:
            run.begin_change(session)

    def _reloader(self, container):
        def reload(_, runtime):
            self.reloads.append((runtime.place, container))
            self._load(runtime.host, container)

        return reload

    def _load(self, host, container):
        if (host.name, container) not in self.deaf:
            content = host.files[f"{BASE}/{CERTIFICATE_FILES[container]}"].content
            self.presented[host.name, container] = content.decode().partition("-----BEGIN PRIVATE")[0]
        return Output(0, "")

    def _present(self, host, listener):
        """etcd and the exporters read their file for each connection."""
        if listener.container in CERTIFICATE_FILES:
            return self.presented[host.name, listener.container]
        paths = host_paths(self.context)
        is_etcd = listener.container == "etcd"
        directory = paths.etcd_dir if is_etcd else paths.monitoring_service_dir(listener.container)
        return host.files[f"{directory}/tls/server.crt"].content.decode()

    def _resources(self):
        """Yield the steps' files, containers and reloads, each with a runtime that has its current facts."""
        options = Options(chosen=self.inventory, capabilities=CAPABILITIES)
        with open_session(options, "test", PLAN_NEEDS) as session:
            context = session.context
        if not context.pki.renewed:  # a plan would reissue them
            context = replace(context, pki=self.old)
        for item in (item for step in STEPS for stage in step.stages(context) for item in stage.items):
            resource = item.resource
            is_file = isinstance(resource, File) and not resource.path.endswith(TEMPORARY_FILES)
            if is_file or isinstance(resource, Container) or type(resource) is LoadedConfiguration:
                reading = FactGatherer(context, self.hosts, None, lambda *_: None)
                reading.gather([item])
                yield resource, reading.make_runtime(item.place)

    def install(self):
        for resource, runtime in self._resources():
            host = runtime.host
            if isinstance(resource, File):
                host.directories[parent(resource.path)] = FakeDirectory()
                content = resource.desired_content(runtime.facts)
                host.files[resource.path] = FakeFile(content, resource.owner, resource.mode)
            elif isinstance(resource, Container):
                host.containers[resource.spec.name] = running_container(resource.spec.name)
                host.directories[parent(resource.marker)] = FakeDirectory()
                host.files[resource.marker] = FakeFile(resource.config.marker_content("1234"))

    def differences(self):
        """Return the files and reloads that a plan would show."""
        return {
            (runtime.place, resource.id.removeprefix(f"file:{BASE}/"))
            for resource, runtime in self._resources()
            if not isinstance(resource, Container)
            and resource.have(runtime.facts) != resource.want(runtime.facts)
        }

    def services_with_old_certificate(self):
        return {
            (name, container)
            for (name, container), pem in self.presented.items()
            if parsed(pem.encode()) == parsed(self.old.hosts[name].certificate)
        }

    def remove_marker(self, name, container):
        del self.hosts[name].files[f"{BASE}/kbpg/loaded/{container}"]


def running_container(name):
    return {"Id": "1234", "Name": f"/{name}", "State": {"Status": "running"}}


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys, clock):
    return RenewalCluster(tmp_path, monkeypatch, capsys, clock)


@pytest.mark.parametrize("settings", ["", "consensus: etcd\n", CERTIFICATE_ROLE])
def test_a_renewal_leaves_an_empty_plan_and_is_not_repeated(tmp_path, monkeypatch, capsys, clock, settings):
    cluster = RenewalCluster(tmp_path, monkeypatch, capsys, clock, settings)
    monkeypatch.setattr(readiness, "require_healthy", lambda *_: None)  # etcd is not simulated
    assert "renewed the certificates of kbpg, db-1" in cluster.kbpg("maintenance run")
    assert not cluster.services_with_old_certificate()
    assert not cluster.differences()
    cluster.kbpg("maintenance run --now")
    assert sorted(cluster.reloads) == sorted(RELOADED)


def test_an_unapplied_edit_and_the_files_of_another_kbpg_stay_pending(cluster):
    cluster.edit("tls: require", "tls: require\nhaproxy: {drain_timeout: 7m}")
    cluster.hosts["db-1"].files[f"{BASE}/patroni/node.zip"].content = b"of an earlier kbpg"
    pending = cluster.differences()
    assert ("px-1", "haproxy/haproxy.cfg") in pending
    assert "haproxy.drain_timeout" in cluster.kbpg("maintenance run", code=3)
    assert not cluster.services_with_old_certificate()
    assert cluster.differences() == pending


def test_a_plan_that_is_not_empty_stops_only_the_other_tasks(cluster, monkeypatch):
    monkeypatch.setattr(s11_maintenance.RecordedWindow, "have", lambda *_: {"window": "edited"})
    assert "images: the hosts do not match the inventory" in cluster.kbpg("maintenance run", code=3)
    assert not cluster.services_with_old_certificate()


@pytest.mark.parametrize("setting", ["ports: {stats: 8405}", "pgbouncer: {processes: 2}"])
def test_an_edit_that_affects_the_certificates_stops_the_renewal(cluster, setting):
    cluster.edit("tls: require", f"tls: require\n{setting}")
    assert "an unapplied change that affects the certificates" in cluster.kbpg("maintenance run", code=3)
    assert not cluster.reloads


def test_a_half_applied_edit_that_affects_the_certificates_stops_the_renewal(cluster, monkeypatch):
    cluster.edit("tls: require", "tls: require\nports: {host_metrics: 9101}")
    with monkeypatch.context() as patch:
        patch.setattr("kbpg.engine.run.Run.apply", lambda *_, **__: raising(KeyboardInterrupt())())
        cluster.kbpg("step 11", code=130)
    del cluster.hosts["db-3"].files[METRICS]
    assert "certificates: the hosts do not match the inventory" in cluster.kbpg("maintenance run", code=3)
    assert not cluster.reloads


def test_files_that_an_interrupted_run_has_written_are_not_loaded(cluster):
    cluster.remove_marker("db-1", "patroni")
    cluster.remove_marker("px-1", "pgbouncer")
    output = cluster.kbpg("maintenance run", code=3)
    assert "a reload would also activate an unfinished change" in output
    assert "pgbouncer on px-1" in output
    assert RELOADED - set(cluster.reloads) == {("db-1", "patroni"), ("px-1", "pgbouncer")}
    assert cluster.services_with_old_certificate() == {("px-1", "pgbouncer")}
    assert cluster.differences() == {("db-1", "loaded:patroni"), ("px-1", "loaded:pgbouncer")}


def test_a_host_with_another_key_gets_no_certificate(cluster):
    cluster.hosts["px-2"].files[f"{BASE}/pgbouncer/tls/server.key"].content = b"another key"
    assert "server.key on px-2 is not the controller's" in cluster.kbpg("maintenance run", code=3)
    assert cluster.services_with_old_certificate() == RELOADED


def test_a_service_that_keeps_its_certificate_fails_the_run_until_a_reload_works(cluster):
    cluster.deaf = {("px-2", "haproxy")}
    output = cluster.kbpg("maintenance run", code=1)
    assert "haproxy on px-2" in output
    assert "renewed the certificates" not in output
    cluster.deaf.clear()
    cluster.reloads.clear()
    assert "finished the renewal" in cluster.kbpg("maintenance run --now")
    assert cluster.reloads == [("px-2", "haproxy")]


def test_a_rollback_that_fails_does_not_stop_the_renewal(cluster, monkeypatch):
    fail = raising(HostError("db-2", "the image is gone"))
    monkeypatch.setattr(tasks.image_update, "needs_rollback", lambda *_: True)
    monkeypatch.setattr(tasks.image_update, "roll_back_interrupted", lambda *_: fail())
    output = cluster.kbpg("maintenance run", code=1)
    assert "the image is gone" in output
    assert "renewed the certificates" in output
    assert not cluster.services_with_old_certificate()


@pytest.mark.parametrize("needs_ssl_request", [False, True])
def test_the_presented_certificate_is_read_from_a_handshake(tmp_path, needs_ssl_request):
    pki = Store(tmp_path).run(datetime.now(UTC))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "db-1.crt", tmp_path / "db-1.key")

    def serve(server):
        stream, _ = server.accept()
        with stream:
            if needs_ssl_request and stream.recv(8) == SSL_REQUEST:
                stream.sendall(b"S")
            with tls.wrap_socket(stream, server_side=True) as secured:
                secured.recv(1)

    host = FakeHost("db-1")
    host.trust = Trust(tmp_path, "require")
    listener = Listener("patroni", 5432, needs_ssl_request)
    assert presented_certificates._presented_certificate(host, listener) is None
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(HANG_TIMEOUT)
        host.services["127.0.0.1", 5432] = server.getsockname()
        thread = threading.Thread(target=serve, args=(server,))
        thread.start()
        presented = presented_certificates._presented_certificate(host, listener)
        thread.join()
    assert presented == pki.hosts["db-1"].certificate.decode()
