"""The inventory's additional apt sources."""

import re
from typing import Annotated

from pydantic import AfterValidator, Field

from kbpg.inventory.types import STRING_SCHEMA, HostName, LocalPath, Section, Text

_WORD = r"[\w.~+%:/-]+"
_URL = rf"https?://[\w.-]+(:\d+)?(/|/{_WORD})?"


def _validate_source_line(value: str) -> str:
    """The messages omit the value, which may have a password."""
    if "@" in value or "?" in value:
        raise ValueError("expected a URL without a login or a query: the image and the hosts would record it")
    if not re.fullmatch(rf"{_URL}( {_WORD})+", value, re.ASCII):
        raise ValueError("expected a URL, a suite and components, such as https://apt.example CODENAME main")
    return value


class AptSource(Section):
    """A signed [apt source](extensions.md#other-apt-sources) for the Patroni image."""

    name: HostName = Field(description="a name of your choice")
    deb: Annotated[Text, AfterValidator(_validate_source_line), STRING_SCHEMA] = Field(
        description="URL, suite and components as in sources.list; CODENAME is the base image's Debian release, and "
        "MAJOR is PostgreSQL's major version"
    )
    key: LocalPath = Field(description="file on the controller with the source's public OpenPGP key")

    @property
    def host(self) -> str:
        return re.split("[:/ ]+", self.deb)[1]
