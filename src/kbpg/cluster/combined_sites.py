"""Operations that span a source and its standby."""

from collections.abc import Sequence
from dataclasses import replace

from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import NotConverged
from kbpg.engine.gather import make_cluster_runtime
from kbpg.engine.model import Runtime
from kbpg.services.sql_facts import RowsFact

REPLAY_TIMEOUT = 30.0
"""Seconds for a standby to replay what the source has written. One that streams takes milliseconds."""
_POSITION = (
    "select (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end"
    " - '0/0')::bigint"
)


def combine_sites(first: Runtime, *others: Runtime) -> Runtime:
    """Return the hosts of all sites as one cluster, to pause and resume all proxies together."""
    inventory = first.context.inventory
    hosts = dict(first.hosts)
    for other in others:
        theirs = other.context.inventory
        inventory = inventory.model_copy(
            update={"db": inventory.db + theirs.db, "proxies": inventory.proxies + theirs.proxies}
        )
        hosts |= other.hosts
    context = replace(first.context, inventory=inventory)
    return make_cluster_runtime(context, hosts, first.controller, lambda _, text: first.report(text))


def await_source_position(
    source: Runtime, runtimes: Sequence[Runtime], seconds: float = REPLAY_TIMEOUT
) -> None:
    """Wait until the nodes of `runtimes` that serve clients have replayed the source's WAL. Raises `NotConverged`."""
    if not runtimes:
        return
    primary = find_primary(source)
    rows = source.read(_position_fact(source), primary)
    if not rows:
        raise NotConverged(f"could not read the WAL position of {primary}", hint="kbpg diagnose")
    for runtime in runtimes:
        _await_position(runtime, rows[0][0], seconds)


def _position_fact(runtime: Runtime) -> RowsFact:
    return RowsFact(runtime.context.superuser_login(), "WAL position", _POSITION, live=True)


def _await_position(runtime: Runtime, position: int, seconds: float) -> None:
    fact = _position_fact(runtime)
    context = runtime.context
    behind = [name for name in context.topology.serving_clients if name not in context.scope.lost]
    for _ in runtime.poll(seconds):
        facts = runtime.refresh_facts(dict.fromkeys(behind, (fact,)))
        behind = [name for name in behind if (facts.get_or_none(fact, name) or [[0]])[0][0] < position]
        if not behind:
            return
    raise NotConverged(
        f"timed out after {seconds:g} s waiting for {', '.join(behind)} to replay the primary's WAL",
        hint="kbpg diagnose",
    )
