"""After an unattended renewal, a controller with the earlier files uses the renewed certificates."""

from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from tests.fakes.connected_hosts import connect_fake_hosts
from tests.fakes.fake_host import FakeFile
from tests.fakes.pki_scenario import DAY, Store
from tests.fakes.small_cluster import HOSTS

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.applying.plan import PLAN_NEEDS
from kbpg.cli.session import open_session
from kbpg.credentials.certificate_store import load
from kbpg.credentials.renewal import all_leaves, due_certificates, renew_due_certificates
from kbpg.engine.needs import READ_ALL_HOSTS, READ_FOR_DIAGNOSIS, Effect, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.reconnecting import ReconnectingHosts
from kbpg.engine.transport.trust import Trust
from kbpg.health import batch

NOW = datetime.now(UTC)

WITH_NEW_KEYS = PLAN_NEEDS.with_effects(Effect.REPLACES_KEYS)


class Checkout:
    """Its certificates were issued 900 days ago, and have expired."""

    def __init__(self, directory, monkeypatch):
        self.options = Options(chosen=directory / "inventory.yaml", capabilities=CAPABILITIES)
        self.options.chosen.write_text(
            f"cluster: {{name: kb}}\nmaintenance: {{days: [sun], start: '4:00'}}\n{HOSTS}"
        )
        self.store = Store(directory / "credentials" / "pki")
        self.old = self.store.run(NOW - 900 * DAY)
        self.hosts = connect_fake_hosts(monkeypatch)

    def record_renewal(self, pki, at=NOW, host="db-2"):
        renewed = renew_due_certificates(pki, self.store.directory, at)
        bundle = b"".join(leaf.certificate for leaf in all_leaves(renewed).values())
        self.hosts[host].files["/opt/keybuzz/kbpg/renewed.crt"] = FakeFile(bundle)
        return renewed

    def pki(self, needs=PLAN_NEEDS):
        with open_session(self.options, "test", needs.also_despite(Situation.MISSING_CREDENTIALS)) as session:
            return session.context.pki


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    return Checkout(tmp_path, monkeypatch)


@pytest.mark.parametrize("needs", [PLAN_NEEDS, READ_ALL_HOSTS, READ_FOR_DIAGNOSIS])
def test_the_latest_renewal_is_used_and_nothing_needs_saving(checkout, needs):
    checkout.record_renewal(checkout.old, NOW - 100 * DAY, "db-1")
    renewed = checkout.record_renewal(checkout.old)
    checkout.hosts["db-3"].files["/opt/keybuzz/kbpg/renewed.crt"] = FakeFile(b"damaged")
    pki = checkout.pki(needs)
    assert all_leaves(pki) == all_leaves(renewed)
    assert not pki.fresh
    assert not load(checkout.store.directory).missing_or_outdated_files(pki)
    assert not due_certificates(pki, NOW)


def test_the_renewed_client_certificate_is_presented_until_its_key_is_replaced(checkout, monkeypatch):
    presented = []
    monkeypatch.setattr(
        "kbpg.engine.transport.trust.load_into_ssl_context", lambda _, leaf: presented.append(leaf)
    )
    renewed = checkout.record_renewal(checkout.old)
    checkout.pki()
    assert checkout.hosts["db-1"].trust.ssl_context_with_client_cert
    replaced = checkout.store.run(NOW, renew=True)
    assert checkout.hosts["db-1"].trust.ssl_context_with_client_cert
    assert presented == [renewed.client, replaced.client]


def test_the_renewed_client_certificate_is_kept_after_a_reboot(checkout):
    renewed = checkout.record_renewal(checkout.old)
    checkout.pki()
    rebooted = SimpleNamespace(trust=Trust(checkout.store.directory, "require"), close=lambda: None)
    with ReconnectingHosts(lambda _: rebooted, checkout.hosts) as links:
        links.discard_connection("db-1")
        assert links.call_on_host("db-1", lambda host: host.trust.renewed_client) == renewed.client


def test_a_renewal_that_is_due_again_is_reissued_by_apply_all(checkout):
    renewed = checkout.record_renewal(checkout.old, NOW - 400 * DAY)
    assert checkout.pki(READ_ALL_HOSTS).hosts == renewed.hosts
    assert "db-1.crt" in checkout.pki().fresh


def test_a_colleagues_renewal_is_not_repeated(checkout):
    leaf = checkout.store.complete(NOW).hosts["db-1"]
    checkout.hosts["db-1"].files["/opt/keybuzz/patroni/tls/server.crt"] = FakeFile(leaf.certificate)
    assert checkout.pki(READ_ALL_HOSTS).hosts["db-1"] == leaf


def test_certificates_from_another_ca_are_ignored(checkout, tmp_path):
    other = Store(tmp_path / "other").complete(NOW)
    checkout.record_renewal(replace(checkout.old, ca=other.ca, ca_key=other.ca_key))
    assert not checkout.pki().renewed


def test_new_keys_and_new_names_get_new_certificates(checkout):
    checkout.record_renewal(checkout.old)
    file = checkout.options.chosen
    file.write_text(file.read_text().replace("{name: kb}", "{name: kb, load_balancer: db.example.com}"))
    assert checkout.pki().renewed == {"kbpg.crt"}
    assert not checkout.pki(WITH_NEW_KEYS).renewed


@pytest.mark.parametrize("needs", [PLAN_NEEDS, WITH_NEW_KEYS])
def test_a_command_that_reissues_does_not_present_the_expired_file(checkout, needs):
    renewed = checkout.record_renewal(checkout.old, NOW - 400 * DAY)
    assert "kbpg.crt" in checkout.pki(needs).fresh
    assert checkout.hosts["db-1"].trust.renewed_client == renewed.client


def test_an_expired_renewal_does_not_hide_a_reissued_file(checkout):
    checkout.record_renewal(checkout.old, NOW - 850 * DAY)
    checkout.pki()
    assert checkout.hosts["db-1"].trust.renewed_client is None


def test_a_diagnosis_with_expired_files_waits_for_slow_hosts(checkout, monkeypatch):
    query_hosts = batch.query_hosts

    def answer_after_five_seconds(hosts, queries, deadline):
        return query_hosts(hosts if deadline > 5 else {}, queries)

    renewed = checkout.record_renewal(checkout.old)
    monkeypatch.setattr("kbpg.cli.session.renewed_certificates.query_hosts", answer_after_five_seconds)
    assert all_leaves(checkout.pki(READ_FOR_DIAGNOSIS)) == all_leaves(renewed)
