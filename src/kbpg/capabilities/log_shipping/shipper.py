"""The shipper's files, and the query for its status."""

import json
from dataclasses import asdict, dataclass

from kbpg.common import durable, secret
from kbpg.credentials.external_services import ExternalCertificates, load_external_certificates
from kbpg.engine.facts import NotKnown
from kbpg.engine.transport.host import Output
from kbpg.inventory.log_shipping import LogShipping
from kbpg.inventory.model import Inventory
from kbpg.on_host import log_parsing
from kbpg.on_host import log_shipping as agent
from kbpg.on_host.log_shipping.settings import STATUS_FILE, Settings, Status
from kbpg.services.agent_zip import build_agent_zip
from kbpg.services.docker import ContainerProbe
from kbpg.services.layout import LOG_SHIPPER

PROGRAM_FILE = "shipper.zip"


def shipper_zip() -> bytes:
    main = f"from {agent.__name__}.shipper import main\nmain()\n"
    return build_agent_zip(agent, shared=(durable, log_parsing, secret), main=main)


def render_settings(section: LogShipping, host: str) -> bytes:
    settings = Settings(host, section.receiver, section.port, section.level)
    return f"{json.dumps(asdict(settings), indent=2)}\n".encode()


def load_certificates(inventory: Inventory, section: LogShipping) -> ExternalCertificates:
    """Raises `CredentialsError`."""
    return load_external_certificates(inventory, section.ca, section.certificate, section.key)


@dataclass(frozen=True)
class Delivery:
    """`lag` is the seconds since the receiver last had everything."""

    lag: float
    error: str | None
    marker_age: float | None = None
    """Seconds since a marker was last delivered."""
    marker_wait: float | None = None
    """Seconds since the oldest undelivered marker was written."""


@dataclass(frozen=True)
class DeliveryFact(ContainerProbe[Delivery]):
    container = LOG_SHIPPER
    live = True
    script = f"docker exec {LOG_SHIPPER} cat {STATUS_FILE} && date '+ %s'"
    shortcut = f"cat \"$root{STATUS_FILE}\" && date '+ %s'"

    def parse(self, output: Output) -> Delivery:
        if not output.ok:
            raise NotKnown("the log shipper has not reported its status")
        document, now = output.stdout.rsplit(maxsplit=1)
        status = Status(**json.loads(document))

        def age(time: float | None) -> float | None:
            return None if time is None else max(float(now) - time, 0)

        lag = float(now) - status.delivered_until
        return Delivery(lag, status.error, age(status.marker_delivered_at), age(status.marker_pending_since))
