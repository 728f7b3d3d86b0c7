"""Permanently remove a stale Raft member, which counts towards the quorum but never votes."""

from __future__ import annotations

import time

from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Site
from kbpg.errors import NotConverged, Refused
from kbpg.services.raft import Consensus, consensus, member_fact, tell, why_not_remove

DEADLINE = 20.0
"""Seconds for all members to drop the removed one; measured: under 1 s."""
ASK_RAFT_EVERY = 0.5
"""Seconds between polls. The removal is requested again each time, because a member rejects it while another
membership change, or the first entry of a new leader, is uncommitted (`__changeCluster`)."""


def look(site: Site) -> Consensus:
    """Query the Raft member on every connected db host."""
    context = site.context
    return consensus(site.look(dict.fromkeys(context.db_names, (member_fact(context),))), context)


def remove_member(site: Site, address: str) -> Consensus:
    """Remove `address` ("address:port") and return the members' status afterwards.

    Raises `Refused` if it must not be removed, and `NotConverged` if a member still lists it at the timeout.
    """
    ends, seen, said = time.monotonic() + DEADLINE, look(site), "nothing"
    if why := why_not_remove(seen, address):
        raise Refused(
            f"cannot remove {address}: {why}", hint="kbpg raft status shows all members side by side"
        )
    while address in _counted(seen):
        if time.monotonic() > ends:
            raise NotConverged(
                f"{address} is still listed as a Raft member by "
                f"{', '.join(seen.ghosts.get(address, _counted(seen)[address]))}",
                detail=[f"last response to the removal request: {said}"],
            )
        said = _ask(site, seen, address)
        time.sleep(ASK_RAFT_EVERY)
        seen = look(site)
    return seen


def _ask(site: Site, seen: Consensus, address: str) -> str:
    """Send the removal to a member with a quorum, preferably the Raft leader, and return its response."""
    leaders = [name for name in seen.with_quorum if seen.answering[name].state == "leader"]
    names = leaders or seen.with_quorum
    if not names:
        return "no member has a quorum"
    try:
        return str(tell(site.context, site.hosts[names[0]], ["remove", address]))
    except NotKnown as silence:
        return silence.reason


def _counted(seen: Consensus) -> dict[str, list[str]]:
    """Return, for each member's address, the other hosts that list it as a partner."""
    found: dict[str, list[str]] = {}
    for name, status in seen.answering.items():
        for partner in status.partners:
            found.setdefault(partner, []).append(name)
    return found
