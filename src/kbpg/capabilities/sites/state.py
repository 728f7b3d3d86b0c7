"""What a node reports about its site. on_host/node/site.py explains the fields."""

from dataclasses import dataclass
from typing import Any

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown, RestFact
from kbpg.inventory.model import Inventory
from kbpg.inventory.topology import SiteRole


@dataclass(frozen=True)
class SiteReport:
    """`lag` and `streaming` describe the standby, whichever site reports them. `peer_seen` is in seconds ago."""

    identifier: str = ""
    paired: bool = True
    standby: bool = False
    fenced: bool = False
    leader: bool = False
    writable: bool = False
    lsn: int = 0
    streaming: bool = False
    lag: float | None = None
    epoch: int = 0
    superseded_by: int = 0
    expects: int = 0
    releasing: int = 0
    cancelled: int = 0
    rejoining: str = ""
    cloning: str = ""
    peer_epoch: int = 0
    peer_writable: bool = False
    peer_responding: int = 0
    peer_lsn: int = 0
    peer_seen: float | None = None

    @property
    def role(self) -> SiteRole:
        if self.fenced:
            return SiteRole.FENCED
        return SiteRole.STANDBY if self.standby else SiteRole.SOURCE

    @property
    def highest_epoch(self) -> int:
        return max(
            self.epoch, self.peer_epoch, self.superseded_by, self.expects, self.releasing, self.cancelled
        )


@dataclass(frozen=True)
class SiteFact(RestFact[SiteReport]):
    port: int
    path: str = "/site"
    live = True

    def parse(self, status: int, body: Any) -> SiteReport:
        if not isinstance(body, dict) or "epoch" not in body:
            raise NotKnown("Patroni does not report its site: run kbpg apply-all")
        return SiteReport(**{key: value for key, value in body.items() if key in SiteReport.__annotations__})


def site_fact(context: Context) -> SiteFact:
    return SiteFact(context.inventory.ports.patroni)


def site_reports(context: Context, facts: Facts) -> dict[str, SiteReport]:
    """Return those of the responding nodes: the leader's first, then the fenced ones. None without a second site."""
    names = context.db_names if context.inventory.site else ()
    found = [(name, report) for name in names if (report := facts.get_or_none(site_fact(context), name))]
    return dict(sorted(found, key=lambda each: (not each[1].leader, not each[1].fenced)))


def site_report(context: Context, facts: Facts) -> SiteReport | None:
    return next(iter(site_reports(context, facts).values()), None)


def site_name(inventory: Inventory) -> str:
    return inventory.site.name if inventory.site else ""


def peer_of(inventory: Inventory) -> Inventory:
    assert inventory.peer is not None  # noqa: S101 (only called with a second site)
    return inventory.peer
