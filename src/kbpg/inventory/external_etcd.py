"""The inventory's `external_etcd` section: an etcd that kbpg uses, but does not manage."""

import re
from typing import Annotated, Any, Final, NamedTuple

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema

from kbpg.inventory.document import format_value, validate_endpoint
from kbpg.inventory.types import LocalPath, Section, Text

EXTERNAL_ETCD: Final = "external-etcd"
"""The value of `consensus` that selects it."""
_URL = re.compile(r"(https?)://([^\s/:@]+)(?::([0-9]{1,5}))?/?")
DEFAULT_PORT = 2379


class EtcdEndpoint(NamedTuple):
    scheme: str
    host: str
    port: int

    @classmethod
    def parse(cls, url: str) -> EtcdEndpoint:
        """Raises `ValueError`."""
        if "@" in url:
            raise ValueError("a URL must not contain a login: use external_etcd.user")
        found = _URL.fullmatch(url)
        if found is None or not 0 < int(found[3] or DEFAULT_PORT) <= 65535:
            raise ValueError(f"expected a URL such as https://10.0.0.31:2379, got {format_value(url)}")
        return cls(found[1], validate_endpoint(found[2]), int(found[3] or DEFAULT_PORT))

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"


def _split_at_commas(value: Any) -> Any:
    """Accept the format of etcdctl's --endpoints."""
    return [each.strip() for each in value.split(",")] if isinstance(value, str) else value


def _validate_urls(urls: tuple[str, ...]) -> tuple[str, ...]:
    if not urls:
        raise ValueError("expected at least one URL")
    if len({EtcdEndpoint.parse(url).scheme for url in urls}) > 1:
        raise ValueError("expected either https or http in all URLs")
    return urls


Urls = Annotated[
    tuple[str, ...],
    Field(strict=False),
    BeforeValidator(_split_at_commas),
    AfterValidator(_validate_urls),
    WithJsonSchema(
        {"anyOf": [{"type": "string"}, {"type": "array", "minItems": 1, "items": {"type": "string"}}]}
    ),
]


class ExternalEtcd(Section):
    """How Patroni connects to an etcd that kbpg does not manage."""

    endpoints: Urls = Field(
        description="the client URLs of its members as the db hosts reach them, such as [https://10.0.0.31:2379]"
    )
    ca: LocalPath | None = Field(
        None, description="file on the controller with the certificate of etcd's CA; required for https"
    )
    certificate: LocalPath | None = Field(
        None, description="file on the controller with Patroni's client certificate (null: none)"
    )
    key: LocalPath | None = Field(None, description="file on the controller with that certificate's key")
    user: Text | None = Field(
        None,
        description="Patroni's user in etcd; its password is ETCD_PASS in the credentials file (null: no login)",
    )

    @property
    def members(self) -> tuple[EtcdEndpoint, ...]:
        """The distinct endpoints, sorted: their order in the inventory must not cause a restart."""
        return tuple(sorted(set(map(EtcdEndpoint.parse, self.endpoints))))

    @property
    def uses_tls(self) -> bool:
        return self.members[0].scheme == "https"
