"""The inventory's `query_history` section."""

from pydantic import Field

from kbpg.common.units import DAY
from kbpg.inventory.types import Duration, Section, Size


class QueryHistory(Section):
    """A collector on each db host records statement statistics and wait events."""

    keep: Duration = Field(
        30 * DAY, ge=DAY, le=400 * DAY, description="seconds for which the history is retained, such as 30d"
    )
    max_size: Size = Field(
        1 << 30,
        ge=32 << 20,
        description="bytes that the history may use on each db host; at this size, old details are deleted early",
    )
