"""A Patroni reload is complete when its REST API presents the configured certificate."""

import ssl
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.pki_scenario import Store
from tests.fakes.small_cluster import context
from tests.unit.hosts.test_rest_plaintext import Listener

from kbpg.common.errors import HostError
from kbpg.credentials.certificate_store import LeafCertificate, Pki
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.model import Runtime
from kbpg.engine.transport import rest
from kbpg.engine.transport.controller import LocalHost
from kbpg.engine.transport.host import Output, Writer
from kbpg.engine.transport.trust import TlsState, Trust
from kbpg.services.docker import signal_container_command
from kbpg.steps import node


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "pki")


@pytest.fixture
def pki(store: Store) -> Pki:
    return store.run(datetime.now(UTC))


@pytest.fixture
def host(store: Store, pki: Pki) -> LocalHost:
    made = LocalHost(name="db-1")
    made.trust = Trust(store.directory, "require")
    return made


def test_certificate_is_fetched_from_a_tls_server(store: Store, pki: Pki, host: LocalHost) -> None:
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(store.directory / "db-1.crt", store.directory / "db-1.key")
    with Listener().listening(serving) as listener:
        assert rest.fetch_server_certificate(host, listener.port) == pki.hosts["db-1"].certificate.decode()


def test_client_certificate_is_reloaded_after_renewal(store, host):
    old = host.trust.ssl_context_with_client_cert
    assert host.trust.ssl_context_with_client_cert is old
    store.run(datetime.now(UTC) + timedelta(days=400))
    assert host.trust.ssl_context_with_client_cert is not old


def test_server_without_tls_has_no_certificate(host: LocalHost) -> None:
    with Listener().listening() as listener:
        assert rest.fetch_server_certificate(host, listener.port) is None
        port = listener.port
    with pytest.raises(ConnectionRefusedError):
        rest.fetch_server_certificate(host, port)


@pytest.mark.parametrize(
    ("transport", "shown", "behind"),
    [
        ("require", "own", ""),
        ("require", "other", "it still presents its previous certificate"),
        ("require", "", "it does not use TLS"),
        ("off", "", ""),
        ("off", "own", "it still uses TLS"),
    ],
)
def test_stale_tls_state_is_described(transport: str, shown: str, behind: str, pki: Pki) -> None:
    mode = TlsState("require" if transport == "require" else "off")
    scenario: Context = replace(context(f"tls: {transport}\n"), pki=pki)
    assert scenario.tls == mode
    seen = {"own": pki.hosts["db-1"], "other": pki.hosts["db-2"]}.get(shown)
    assert node._describe_stale_tls(scenario, "db-1", seen.certificate.decode() if seen else None) == behind


def test_user_certificate_may_contain_other_text(pki: Pki) -> None:
    own = pki.hosts["db-1"].certificate
    given = b"Bag Attributes\r\n" + own.replace(b"\n", b"\r\n") + pki.ca
    hosts = {**pki.hosts, "db-1": LeafCertificate(given, pki.hosts["db-1"].key)}
    scenario = replace(context("tls: require\n"), pki=replace(pki, hosts=hosts))
    assert node._describe_stale_tls(scenario, "db-1", own.decode()) == ""


class Served(FakeHost):
    """A host whose Patroni loads a new certificate at reload number `takes`."""

    takes = 1
    reloads = 1

    def run(self, argv: Sequence[str], **options: Any) -> Output:
        assert list(argv) == signal_container_command("patroni", "HUP")
        self.reloads += 1
        return Output(0, "")


@pytest.mark.parametrize("takes", [1, 2])
def test_certificate_changed_with_other_settings_needs_a_second_reload(
    takes: int, pki: Pki, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Served("db-1")
    host.takes = takes
    scenario = replace(context("tls: require\n"), pki=pki)

    def shown(host: Served, port: int) -> str:
        return pki.hosts["db-1" if host.reloads >= host.takes else "db-2"].certificate.decode()

    monkeypatch.setattr(rest, "fetch_server_certificate", shown)
    monkeypatch.setattr(node, "HA_LOOP_MARGIN", -scenario.inventory.timers.loop_wait)
    node._wait_for_rest_tls(scenario, site_at(scenario, host))
    assert host.reloads == takes


@pytest.mark.usefixtures("clock")
def test_certificate_that_is_never_applied_is_an_error(pki: Pki, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Served("db-1")
    scenario = replace(context("tls: require\n"), pki=pki)
    monkeypatch.setattr(
        rest, "fetch_server_certificate", lambda host, port: pki.hosts["db-2"].certificate.decode()
    )
    monkeypatch.setattr(node, "HA_LOOP_MARGIN", -scenario.inventory.timers.loop_wait)
    monkeypatch.setattr(node, "TLS_MARGIN", 0.5)
    with pytest.raises(HostError, match="did not apply its new settings: it still presents its previous"):
        node._wait_for_rest_tls(scenario, site_at(scenario, host))
    assert host.reloads > 1


def site_at(scenario: Context, host: Writer) -> Runtime:
    knowledge = FactStore()
    return Runtime(
        "db-1", {"db-1": host}, LocalHost(), scenario, Facts(knowledge, "db-1"), lambda wanted: None, print
    )
