"""The inventory's `site` section: this cluster and a second one are a source and its standby (docs/sites.md)."""

from __future__ import annotations

from pydantic import Field

from kbpg.inventory.types import Duration, HostName, LocalPath, Section

SITE_SLOT = "kbpg_site"
"""The physical slot on the source through which the standby streams."""
SITE_KEY = "kbpg_site"
"""The key of Patroni's dynamic configuration that templates/patroni/node_site.py describes."""


class SiteSettings(Section):
    """One of two sites. The hosts record which is the source; empty hosts become the standby."""

    name: HostName = Field(description="name of this site")
    peer: LocalPath = Field(
        description="the other site's inventory, in another directory; its site.peer must name this file"
    )
    max_lag: Duration = Field(
        60, ge=10, le=86400, description="seconds by which the standby may lag before that is reported"
    )
