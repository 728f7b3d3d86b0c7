"""The inventory's `log_shipping` section."""

from typing import Literal

from pydantic import Field

from kbpg.inventory.types import Endpoint, LocalPath, Section


class LogShipping(Section):
    """Every host sends the logs of its services to a syslog receiver, over TLS."""

    receiver: Endpoint = Field(
        description="the receiver's DNS name or address, which its certificate must name"
    )
    port: int = Field(6514, ge=1, le=65535, description="its port for syslog over TLS")
    ca: LocalPath = Field(description="file on the controller with the certificate of the receiver's root CA")
    certificate: LocalPath | None = Field(
        None, description="file on the controller with a client certificate for all hosts (null: none)"
    )
    key: LocalPath | None = Field(None, description="file on the controller with that certificate's key")
    level: Literal["debug", "info", "warning", "error", "critical"] = Field(
        "info", description="the lowest level that is sent"
    )
