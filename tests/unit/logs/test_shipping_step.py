"""Step 10, and the findings about log shipping."""

import json
import time
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context, knowing
from tests.fakes.syslog_certificates import create_certificates

from kbpg.capabilities.log_shipping import diagnosis
from kbpg.capabilities.log_shipping.s10_logs import stages
from kbpg.capabilities.log_shipping.shipper import DeliveryFact
from kbpg.capabilities.log_shipping.status import verify_shipping
from kbpg.common.errors import InventoryError
from kbpg.engine.transport.host import Output
from kbpg.services.machine import DockerDaemon, SystemFact

pytestmark = pytest.mark.external


@pytest.fixture
def shipping(tmp_path):
    create_certificates(tmp_path, "192.0.2.1")
    files = f"ca: {tmp_path}/ca.crt, certificate: {tmp_path}/client.crt, key: {tmp_path}/client.key"
    return context(f"log_shipping: {{receiver: 192.0.2.1, {files}}}\n")


def reported(error=None, lag=10, **marker):
    status = json.dumps({"delivered_until": 1000 - lag, "error": error, **marker})
    fact = DeliveryFact()
    return knowing({"db-1": {fact.key: fact.parse(Output(0, f"{status} 1000\n"))}}, "db-1")


def resources(given, prefix):
    items = [item for stage in stages(given) for item in stage.items]
    return [item.resource for item in items if item.place == "db-1" and item.resource.id.startswith(prefix)]


def test_a_dead_receiver_is_noted_but_fails_no_run(shipping):
    facts = reported("Connection refused")
    probes = resources(shipping, "probe:")
    assert all(probe.have(facts) == probe.want(facts) for probe in probes)
    assert probes[-1].plan_notes(facts) == ["the logs of db-1 are not arriving: Connection refused"]


def test_dockers_own_directory_is_mounted(shipping):
    system = SimpleNamespace(daemon=DockerDaemon(root="/srv/docker"))
    (container,) = resources(shipping, "container:")
    state = container.want(knowing({"db-1": {SystemFact().key: system}}, "db-1"))
    assert "/srv/docker/containers:/logs/containers:ro" in state["mounts"]


@pytest.mark.parametrize(("error", "lag", "findings"), [(None, 20, 0), ("refused", 20, 1), (None, 400, 1)])
def test_logs_that_do_not_arrive_are_a_finding(shipping, error, lag, findings):
    snapshot = SimpleNamespace(context=shipping, facts=reported(error, lag))
    assert len(list(diagnosis.check_delivery(snapshot))) == findings


@pytest.mark.parametrize(("days", "files"), [(0, []), (350, ["ca.crt", "client.crt"])])
def test_expiring_certificates_are_a_finding(shipping, days, files):
    snapshot = SimpleNamespace(context=shipping, taken=time.time() + days * 86400)
    assert [each.subject for each in diagnosis.check_certificates(snapshot)] == files


def test_a_missing_file_is_an_unmet_requirement(shipping, tmp_path):
    (tmp_path / "ca.crt").unlink()
    (stage,) = stages(shipping)
    assert stage.requirement
    assert "ca.crt" in stage.items[0].resource.problem(reported())[0]


def test_a_certificate_needs_its_key():
    with pytest.raises(InventoryError, match=r"requires log_shipping\.key"):
        context("log_shipping: {receiver: 192.0.2.1, ca: a, certificate: b}\n")


@pytest.mark.parametrize(
    ("status", "outcome"),
    [
        ({"marker_delivered_at": 930, "marker_pending_since": 990}, "ok"),
        ({"marker_delivered_at": 930, "marker_pending_since": 990, "error": "refused"}, "unknown"),
        ({"marker_delivered_at": 800, "marker_pending_since": 860}, "failed"),
        ({"marker_delivered_at": 100}, "unknown"),
        pytest.param({}, "unknown", id="an older shipper"),
    ],
)
def test_verifications(shipping, status, outcome):
    assert next(verify_shipping(shipping, reported(**status))).outcome == outcome
