"""Tell `kbpg destroy` which site it is about to remove."""

from collections.abc import Collection

from kbpg.capabilities.sites.state import SiteReport, site_fact, site_name
from kbpg.engine.model import Runtime
from kbpg.inventory.model import Inventory
from kbpg.inventory.topology import SiteRole
from kbpg.operations.hooks import OperationHooks, SiteIdentity

UNKNOWN = "unknown"


def read_identity(runtime: Runtime) -> SiteIdentity | None:
    """The nodes are asked even without `site:`, which may have been removed from the wrong file."""
    context = runtime.context
    fact = site_fact(runtime.context)
    facts = runtime.refresh_facts({name: (fact,) for name in context.db_names if name in runtime.hosts})
    reports = [report for name in context.db_names if (report := facts.get_or_none(fact, name))]
    return identify(context.inventory, reports)


def identify(inventory: Inventory, reports: Collection[SiteReport]) -> SiteIdentity | None:
    if not (inventory.site or any(each.paired for each in reports)):
        return None
    roles = {each.role for each in reports}
    role = next(
        (each for each in (SiteRole.SOURCE, SiteRole.FENCED, SiteRole.STANDBY) if each in roles), UNKNOWN
    )
    other_is_writable = any(each.peer_writable for each in reports)
    name = site_name(inventory) or "unnamed"
    if role == SiteRole.SOURCE:
        return SiteIdentity(name, role, "it has the current data, which the other site only copies", False)
    if role == UNKNOWN:
        return SiteIdentity(name, role, "none of its nodes responds, so it may be the source", False)
    if not other_is_writable:
        return SiteIdentity(
            name, role, "it sees no primary at the other site, so it may have the last copy", False
        )
    if role == SiteRole.FENCED:
        return SiteIdentity(
            name, role, "the other site was promoted, and may lack this one's last commits", True
        )
    return SiteIdentity(name, role, "the other site accepts writes", True)


HOOKS = OperationHooks(site_identity=read_identity)
