"""The inventory's keys for change data capture: publications and logical replication slots."""

import re
from typing import Annotated

from pydantic import AfterValidator, Field

from kbpg.inventory.document import format_value, validate_printable
from kbpg.inventory.types import STRING_SCHEMA, EmptyList, Identifier, Section, Text, matching


def _validate_table_name(value: str) -> str:
    parts = validate_printable(value).split(".")
    if len(parts) != 2 or '"' in value or not all(0 < len(part.encode()) <= 63 for part in parts):
        raise ValueError(
            f"expected SCHEMA.TABLE without quotes, such as public.orders, got {format_value(value)}"
        )
    return value


TableName = Annotated[Text, AfterValidator(_validate_table_name), STRING_SCHEMA]
PluginName = Annotated[
    Text, matching(r"[a-z][a-z0-9_]{0,62}", "the name of an output plugin such as pgoutput"), STRING_SCHEMA
]


class Publication(Section):
    """A publication, which selects the tables whose changes consumers receive."""

    name: Identifier = Field(description="publication name")
    tables: Annotated[tuple[TableName, ...], Field(strict=False), EmptyList] = Field(
        (), description="tables to publish, such as [public.orders]; names are case-sensitive"
    )
    schemas: Annotated[tuple[Identifier, ...], Field(strict=False), EmptyList] = Field(
        (), description="schemas whose present and future tables are published"
    )
    all_tables: bool = Field(
        False, description="whether to publish all present and future tables of the database"
    )


class Slot(Section):
    """A logical replication slot, which keeps one consumer's position, also after a failover."""

    name: Identifier = Field(description="slot name, unique in the cluster")
    plugin: PluginName = Field("pgoutput", description="output plugin")


def member_slot_name(member: str) -> str:
    """Return a member's replication slot name (slot_name_from_member_name in patroni/dcs/__init__.py)."""

    def escape_char(found: re.Match[str]) -> str:
        char = found[0]
        return "_" if char in "-." else f"u{ord(char):04d}"

    return re.sub("[^a-z0-9_]", escape_char, member.lower())[:63]
