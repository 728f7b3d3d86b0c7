"""An external etcd: its settings, its certificates, and when Patroni must not use its keys."""

import ssl
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from datetime import UTC, datetime

import pytest
import yaml
from tests.fakes.small_cluster import CREDENTIALS, DATABASES, context, hosts, knowing

from kbpg.common.errors import CredentialsError, InventoryError, Refused, UsageError
from kbpg.common.secret import Secret
from kbpg.credentials.certificates.issuing import certificate_pem, create_ca_certificate, key_pem, new_key
from kbpg.credentials.external_services import ExternalCertificates, load_etcd_certificates
from kbpg.engine.facts import NotKnown
from kbpg.engine.gather import make_cluster_runtime
from kbpg.operations.consensus import store_operations
from kbpg.services.consensus_record import ConsensusRecord, record_facts, with_store
from kbpg.services.data_directory import DataState, data_directory_fact
from kbpg.services.external_etcd import (
    ExternalConsensus,
    ExternalEtcdFact,
    ExternalEtcdView,
    SharedLogin,
    combine_results,
)
from kbpg.services.files import FileState
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.running_config import _parse_secrets_file
from kbpg.steps.node import patroni_container_spec, render_patroni_config, render_patroni_secrets
from kbpg.steps.resources.external_etcd import ExternalEtcdAccess, ExternalEtcdKeys

VIEW = ExternalEtcdView(None, True, 2, 9, 0, {})
HTTPS = "https://192.0.2.31:2379"


def external(endpoints="http://192.0.2.31", **keys):
    return context(
        yaml.safe_dump({"consensus": "external-etcd", "external_etcd": {"endpoints": endpoints, **keys}})
    )


@pytest.mark.parametrize(
    ("endpoints", "keys", "message"),
    [
        ([], {}, "at least one URL"),
        (["192.0.2.31:2379"], {}, "expected a URL such as"),
        (["http://e1:70000"], {}, "expected a URL such as"),
        (["http://me:hunter2@e1"], {}, "must not contain a login"),
        (["http://e1", "https://e2"], {}, "either https or http"),
        ([HTTPS], {}, "https requires external_etcd.ca"),
        ([HTTPS], {"ca": "ca.crt", "key": "a.key"}, "requires external_etcd.certificate"),
        (["http://e1"], {"ca": "ca.crt"}, "is not used with http"),
    ],
)
def test_invalid_settings_are_explained(endpoints, keys, message):
    with pytest.raises(InventoryError) as raised:
        external(endpoints, **keys)
    assert message in str(raised.value)
    assert "hunter2" not in str(raised.value)


def test_the_section_is_required_while_the_store_is_wanted_or_in_use():
    with pytest.raises(InventoryError, match="requires the section external_etcd"):
        context("consensus: external-etcd\n")
    with pytest.raises(UsageError, match="no section external_etcd"):
        with_store(context(), "external-etcd")


def test_only_other_endpoints_restart_patroni():
    def startup(endpoints):
        found = external(endpoints)
        host = found.inventory.first_db
        return patroni_container_spec(found, host).digest(), render_patroni_config(found, host)

    assert startup("http://e2:2379/, http://e1") == startup(["http://e1:2379", "http://e2:2379"])
    assert startup("http://e1")[0] != startup("http://e2")[0]


@pytest.mark.parametrize("password", [None, Secret("it's: #1")])
def test_both_passwords_can_be_read_back_from_a_host(password):
    found = external(user="patroni" if password else None)
    found = replace(
        found, credentials=replace(CREDENTIALS, external={"ETCD_PASS": password} if password else {})
    )
    running = _parse_secrets_file(render_patroni_secrets(found, found.inventory.first_db))
    assert (running.raft, running.external_etcd) == (CREDENTIALS.raft_password, password)


def test_certificates_are_read_in_any_encoding_and_must_match_a_private_key(tmp_path):
    key, files = (
        new_key(),
        {name: tmp_path / f"{name}.pem" for name in ("ca", "certificate", "key")},
    )
    pem = certificate_pem(create_ca_certificate(key, "etcd", datetime.now(UTC)))
    files["ca"].write_bytes(pem.decode().replace("\n", "\r\n").encode("utf-16"))
    files["certificate"].write_bytes(pem)
    files["key"].write_text(key_pem(key).reveal())
    files["key"].chmod(0o644)
    inventory = external(HTTPS, **{name: str(path) for name, path in files.items()}).inventory
    assert load_etcd_certificates(inventory, lenient=True).ca == pem
    with pytest.raises(CredentialsError, match=r"key\.pem.*644"):
        load_etcd_certificates(inventory)
    files["key"].write_text(key_pem(new_key()).reveal())
    with pytest.raises(CredentialsError, match="does not match the key"):
        load_etcd_certificates(inventory, lenient=True)


@pytest.mark.parametrize(
    ("second", "usable", "healthy"),
    [(("1", VIEW), True, True), ("timed out", True, False), (("2", VIEW), False, False)],
    ids=["same etcd", "member down", "another etcd"],
)
def test_one_usable_endpoint_is_enough_unless_another_is_in_a_different_etcd(second, usable, healthy):
    view = combine_results({"e1:2379": ("1", VIEW), "e2:2379": second})
    seen = ExternalConsensus({"db-1": "192.0.2.1:8008"}, {"db-1": view}, "external-etcd")
    assert (bool(seen.hosts_with_quorum_and_leader), seen.is_healthy) == (usable, healthy)
    assert view.keeps_quorum_without("192.0.2.2:8008") is usable
    assert not seen.members_not_in_inventory  # kbpg would remove such hosts


def keys_problem(view, *, store="external-etcd", identifier="7", primary=None, limit=()):
    """`store` is the one in use, and `identifier` that of the data on the hosts."""
    given = external().limited_to(limit)
    record, ownership = record_facts(given)
    file = FileState(owner="0:0", mode=0o600, digest="", text="")
    answers = {
        name: {
            ExternalEtcdFact.from_context(given).key: view,
            record.key: replace(file, text=ConsensusRecord(store).to_text()),
            ownership.key: replace(file, text=f'{{"cluster": "kb", "system_identifier": "{identifier}"}}'),
            data_directory_fact(given.inventory).key: DataState("/data", bool(identifier), "16", identifier),
            NodeFact(given.inventory.ports.patroni).key: (
                NodeStatus("running", "primary", 1, "4", identifier, False, False, False, ())
                if name == primary
                else NotKnown("refused")
            ),
        }
        for name in DATABASES
    }
    return "".join(ExternalEtcdKeys(given).problem(knowing(answers, "cluster"))[:1])


OURS = replace(VIEW, system_identifier="7", nodes={"db-1": "192.0.2.1"})
CLONE = replace(OURS, nodes={"db-1": "198.51.100.1"})


@pytest.mark.parametrize(
    ("view", "situation"),
    [
        (VIEW, {"identifier": ""}),
        (OURS, {"primary": "db-1"}),
        (replace(OURS, nodes={}), {}),
        (VIEW, {"store": "raft", "primary": "db-1"}),
        (OURS, {"store": "raft", "primary": "db-2"}),
        (VIEW, {"limit": ["db-2"]}),
    ],
    ids=["new", "running", "stopped", "migrating", "migrating back", "primary chosen"],
)
def test_the_keys_may_be_used(view, situation):
    assert keys_problem(view, **situation) == ""


@pytest.mark.parametrize(
    ("view", "situation", "problem"),
    [
        (OURS, {"identifier": ""}, "belong to another cluster"),
        (OURS, {"identifier": "8", "store": "raft"}, "belong to another cluster"),
        (CLONE, {"store": "raft"}, "running on 198.51.100.1"),
        (VIEW, {"primary": "db-1"}, "not registered"),
        (replace(OURS, nodes={}), {"primary": "db-1"}, "not registered"),
    ],
    ids=["new", "migrating", "clone", "another etcd", "copy of etcd"],
)
def test_the_keys_must_not_be_used(view, situation, problem):
    assert problem in keys_problem(view, **situation)


def operations():
    return store_operations(make_cluster_runtime(external(), hosts(), None))


def test_a_namespace_needs_its_own_permission(monkeypatch):
    def fetch(fact, host):
        return combine_results(
            {"e1:2379": ("1", VIEW) if fact.prefix == "/pg17/kb/" else "permission denied"}
        )

    monkeypatch.setattr(ExternalEtcdFact, "fetch", fetch)
    operations().require_namespace_access("pg17")
    with pytest.raises(Refused, match="cannot write /pg18/kb/") as raised:
        operations().require_namespace_access("pg18")
    assert "grant-permission" in raised.value.hint


@pytest.mark.parametrize(("owner", "through"), [("7", ["e2:2379"]), ("8", []), ("", [])])
def test_only_the_keys_of_this_cluster_are_deleted(monkeypatch, owner, through):
    results, used = {"e1:2379": "timed out", "e2:2379": ("1", replace(VIEW, system_identifier=owner))}, []
    monkeypatch.setattr(ExternalEtcdFact, "fetch", lambda *_: combine_results(results))
    monkeypatch.setattr(ExternalEtcdFact, "delete_keys", lambda fact, host, address: used.append(address))
    assert (operations().delete_remote_keys({"7", ""}), used) == (bool(through), through)


class SlowClient:
    def __init__(self):
        self.logging_in = threading.Event()
        self.may_finish = threading.Event()

    def log_in(self):
        self.logging_in.set()
        self.may_finish.wait(60)
        self.headers["Authorization"] = "token"


@pytest.mark.parametrize(("timeout", "logs_in_again"), [(60, False), (0, True)])
def test_concurrent_clients_share_a_login_unless_it_hangs(timeout, logs_in_again):
    login = SharedLogin()
    first, second = SlowClient(), SlowClient()
    second.may_finish.set()
    with ThreadPoolExecutor(2) as pool:
        pool.submit(login.authenticate, first, timeout)
        first.logging_in.wait(60)
        wait([pool.submit(login.authenticate, second, timeout)], 60 if logs_in_again else 0.05)
        first.may_finish.set()
    assert second.headers == {"Authorization": "token"}
    assert second.logging_in.is_set() == logs_in_again


@pytest.mark.parametrize(("python", "is_refused"), [("3.12", False), ("3.15", True)])
def test_certificates_that_patronis_python_would_reject_are_refused(python, is_refused):
    settings = {"endpoints": HTTPS, "ca": "ca.pem"}
    given = context(
        yaml.safe_dump(
            {"consensus": "external-etcd", "external_etcd": settings, "versions": {"python": python}}
        )
    )
    ca = certificate_pem(create_ca_certificate(new_key(), "etcd", datetime.now(UTC)))
    access = ExternalEtcdAccess(replace(given, etcd_certificates=ExternalCertificates(ca, None, ())))
    rejected = combine_results({"e1:2379": "CA cert does not include key usage extension"})
    answers = {
        fact.key: rejected if fact.certificates.ssl_context.verify_flags & ssl.VERIFY_X509_STRICT else VIEW
        for fact in access.facts
    }
    problem = access.problem(knowing({"db-1": answers}, "db-1"))
    assert ("key usage" in "".join(problem)) is is_refused
