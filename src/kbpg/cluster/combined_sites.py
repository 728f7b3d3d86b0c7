"""Operations that span a source and its standby."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kbpg.cluster.replicas import find_primary
from kbpg.engine.gather import make_cluster_site
from kbpg.engine.model import Site
from kbpg.errors import NotConverged
from kbpg.services.sql_facts import RowsFact

REPLAY_TIMEOUT = 30.0
"""Seconds for a standby to replay what the source has written. One that streams takes milliseconds."""
_POSITION = (
    "select (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end"
    " - '0/0')::bigint"
)


def combine_sites(first: Site, *others: Site) -> Site:
    """Return the hosts of all sites as one cluster, to pause and resume all proxies together."""
    inventory, hosts = first.context.inventory, dict(first.hosts)
    for other in others:
        theirs = other.context.inventory
        inventory = inventory.model_copy(
            update={"db": inventory.db + theirs.db, "proxies": inventory.proxies + theirs.proxies}
        )
        hosts |= other.hosts
    context = replace(first.context, inventory=inventory)
    return make_cluster_site(context, hosts, first.controller, lambda _, text: first.say(text))


def await_replay(source: Site, sites: Sequence[Site], seconds: float = REPLAY_TIMEOUT) -> None:
    """Wait until the nodes of `sites` that serve clients have replayed the source's WAL. Raises `NotConverged`."""
    if not sites:
        return
    primary = find_primary(source)
    rows = source.read(_position_fact(source), primary)
    if not rows:
        raise NotConverged(f"could not read the WAL position of {primary}", hint="kbpg diagnose")
    for site in sites:
        _await_position(site, rows[0][0], seconds)


def _position_fact(site: Site) -> RowsFact:
    return RowsFact(site.context.superuser_login(), "WAL position", _POSITION, live=True)


def _await_position(site: Site, position: int, seconds: float) -> None:
    fact = _position_fact(site)
    behind = site.context.topology.serving_clients
    for _ in site.poll(seconds):
        facts = site.refresh_facts(dict.fromkeys(behind, (fact,)))
        behind = [name for name in behind if (facts.get_or_none(fact, name) or [[0]])[0][0] < position]
        if not behind:
            return
    raise NotConverged(
        f"timed out after {seconds:g} s waiting for {', '.join(behind)} to replay the primary's WAL",
        hint="kbpg diagnose",
    )
