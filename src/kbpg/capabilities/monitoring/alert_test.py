"""Send a test alert through Alertmanager's route, and find out which receivers accepted it."""

import json
import secrets
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from http.client import HTTPException
from typing import Any

from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from kbpg.capabilities.monitoring import alertmanager, heartbeat
from kbpg.capabilities.monitoring.alerts import CRITICAL
from kbpg.capabilities.monitoring.deliveries import Delivery, read_deliveries
from kbpg.capabilities.monitoring.heartbeat_check import check_heartbeat
from kbpg.common.errors import HostError
from kbpg.common.local import format_kbpg_command
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.engine.transport import rest
from kbpg.inventory.types import LOOPBACK
from kbpg.services.docker import PROMETHEUS_CONTAINERS
from kbpg.services.docker_logs import logs_command
from kbpg.services.files import FileFact, content_digest
from kbpg.services.layout import ALERTMANAGER, host_paths

RETRY_SECONDS = 10
"""How long Alertmanager may retry a failed delivery before it is reported."""
ANNOTATIONS = {
    "summary": "This is a test alert",
    "cause": "someone ran kbpg monitoring test-alert",
    "runbook": "no action is needed",
}


@dataclass(frozen=True)
class AlertTestResult:
    """`not_routed` are the receivers to which the route does not send an alert with these labels.

    `heartbeat` is None if the inventory has none.
    """

    labels: dict[str, str]
    deliveries: list[Delivery]
    not_routed: list[str]
    heartbeat: Delivery | None

    @property
    def passed(self) -> bool:
        return all(each.accepted for each in (*self.deliveries, self.heartbeat) if each)


class _RoutedAlert(BaseModel):
    fingerprint: str
    receivers: list[dict[str, Any]] = Field(min_length=1)
    status: dict[str, Any]


def send_test_alert(runtime: Runtime, labels: Mapping[str, str], timeout: int) -> AlertTestResult:
    """Send the alert on the monitoring server, wait for the results, and resolve it. Raises `KbpgError`."""
    config = alertmanager.render_alertmanager_config(runtime.context)
    _require_applied(runtime, config)
    heartbeat_url = _applied_heartbeat_url(runtime)
    # With a name of its own and an early start, the alert waits for neither group_interval nor group_wait
    test_id = secrets.token_hex(3)
    start = datetime.now(UTC) - timedelta(hours=1)
    cluster = runtime.context.inventory.cluster.name
    defaults = {"alertname": f"KbpgTest_{test_id}", "cluster": cluster, "severity": CRITICAL}
    labels = {**defaults, **labels, "kbpg_test": test_id}
    alert = {"labels": labels, "annotations": ANNOTATIONS, "startsAt": start.isoformat()}
    expiry = datetime.now(UTC) + timedelta(seconds=timeout, minutes=5)  # in case kbpg is killed
    _request(runtime, "POST", body=[{**alert, "endsAt": expiry.isoformat()}])
    try:
        routed = _find_alert(runtime, test_id)
        names = {str(each.get("name")) for each in routed.receivers}
        receivers = alertmanager.user_receivers(config)
        selected = [receivers.get(name, {"name": name}) for name in sorted(names)]
        deliveries = _await_deliveries(runtime, routed.fingerprint, selected, timeout)
    finally:
        _request(runtime, "POST", body=[{**alert, "endsAt": start.isoformat()}])
    no_result = f"no result in {timeout} s: the receiver does not respond, or its route is muted or delayed"
    deliveries = [
        each
        if each.accepted
        else replace(each, error=alertmanager.mask_error(each.error or no_result, config))
        for each in deliveries
    ]
    last_heartbeat = _test_heartbeat(runtime, heartbeat_url, config, timeout) if heartbeat_url else None
    return AlertTestResult(labels, deliveries, sorted(receivers.keys() - names), last_heartbeat)


def _test_heartbeat(runtime: Runtime, url: str, config: bytes, timeout: int) -> Delivery:
    delivery = check_heartbeat(runtime, url, timeout)
    return replace(delivery, error=delivery.error and alertmanager.mask_error(delivery.error, config, url))


def _applied_heartbeat_url(runtime: Runtime) -> str | None:
    inventory = runtime.context.inventory
    if not (inventory.monitoring and inventory.monitoring.heartbeat):
        return None
    content = heartbeat.read_url(inventory.resolve_path(inventory.monitoring.heartbeat))
    if not _has_file(runtime, heartbeat.URL_FILE, content):
        raise _needs_apply(runtime, "Alertmanager does not have the current heartbeat URL")
    return content.decode().strip()


def _has_file(runtime: Runtime, name: str, content: bytes) -> bool:
    directory = host_paths(runtime.context).monitoring_service_dir(ALERTMANAGER)
    file = runtime.read(FileFact(f"{directory}/etc/{name}", secret=True), runtime.place)
    return file is not None and file.digest == content_digest(content, secret=True)


def _require_applied(runtime: Runtime, config: bytes) -> None:
    if not _has_file(runtime, alertmanager.CONFIGURATION, config):
        raise _needs_apply(runtime, "Alertmanager does not have the current receivers")
    container = (runtime.read(PROMETHEUS_CONTAINERS, runtime.place) or {}).get(ALERTMANAGER)
    if not container or alertmanager.LOG_DELIVERIES not in (container["Config"]["Cmd"] or ()):
        raise _needs_apply(runtime, "Alertmanager's container is missing or outdated")


def _find_alert(runtime: Runtime, test_id: str) -> _RoutedAlert:
    reply = _request(runtime, "GET", f"?filter=kbpg_test={test_id}")
    try:
        (alert,) = TypeAdapter(tuple[_RoutedAlert]).validate_json(reply)
    except ValidationError:
        raise _needs_apply(runtime, "Alertmanager does not list the test alert") from None
    if alert.status.get("state") == "suppressed":
        cause = "a silence" if alert.status.get("silencedBy") else "an inhibition rule"
        raise HostError(
            runtime.place,
            f"the test alert was not sent: {cause} suppresses it",
            hint="remove that, or choose other labels with --label",
        )
    return alert


def _await_deliveries(
    runtime: Runtime, fingerprint: str, receivers: list[Mapping[str, Any]], timeout: int
) -> list[Delivery]:
    def read() -> list[Delivery]:
        output = runtime.host.run(logs_command(ALERTMANAGER, "--since", f"{timeout + 60}s"))
        log = output.stdout + output.stderr
        return [each for receiver in receivers for each in read_deliveries(log, fingerprint, receiver)]

    Poll(timeout, 1.0).until(lambda: all(each.accepted or each.error for each in read()))
    Poll(RETRY_SECONDS, 1.0).until(lambda: all(each.accepted for each in read()))
    return read()


def _request(runtime: Runtime, method: str, query: str = "", body: object = None) -> str:
    port = runtime.context.inventory.ports.alertmanager
    content = json.dumps(body) if body else None
    try:
        with closing(rest.open_connection(runtime.host, LOOPBACK, port, rest.REQUEST_TIMEOUT, None)) as api:
            api.request(method, f"/api/v2/alerts{query}", content, {"Content-Type": "application/json"})
            response = api.getresponse()
            reply = response.read().decode(errors="replace")
    except (OSError, HTTPException) as error:
        raise _needs_apply(runtime, f"Alertmanager does not respond: {error}") from error
    if response.status != 200:
        raise HostError(runtime.place, f"Alertmanager rejected the test alert: {reply.strip()}")
    return reply


def _needs_apply(runtime: Runtime, reason: str) -> HostError:
    hint = format_kbpg_command(runtime.context.inventory.path, "apply-all")
    return HostError(runtime.place, reason, hint=hint)
