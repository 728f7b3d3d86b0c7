"""Before a planned disruption, verify the promises that it relies on."""

from collections.abc import Collection

from kbpg.cluster.assessment.host_promises import Service, list_services
from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.cluster.assessment.verifications import describe_failure
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.facts import merge_facts
from kbpg.engine.model import Runtime
from kbpg.services.layout import HAPROXY, PATRONI, PGBOUNCER
from kbpg.services.patroni import read_nodes

PROXY_SERVICES = (HAPROXY, PGBOUNCER)


def require_node_returns(runtime: Runtime, host: str, *, ignored_probe: str | None = None) -> None:
    """Raise `Refused` unless the node would start and stream again, and all could follow a new primary."""
    services = list_services(runtime.context)
    stopping = [each for each in services if each.host == host and each.container not in PROXY_SERVICES]
    _refuse(runtime, host, [each for each in find_failures(runtime, stopping) if each.probe != ignored_probe])


def require_proxy_returns(runtime: Runtime, host: str) -> None:
    _refuse(runtime, host, find_failures(runtime, [Service(host, name) for name in PROXY_SERVICES]))


def require_remaining_nodes_connect(runtime: Runtime, primary: str, remaining: Collection[str]) -> None:
    """For a primary that leaves the cluster, perhaps because it is damaged."""
    failures = find_failures(runtime, [Service(primary, PATRONI)])
    _refuse(
        runtime, primary, [each for each in failures if each.host in remaining and each.peer in remaining]
    )


def find_failures(runtime: Runtime, stopping: Collection[Service]) -> list[Verification]:
    """Run the probes now, and report those that could not run.

    A node that does not work is left out: stopping it loses nothing, and may be its repair.
    """
    context = runtime.context
    statuses = read_nodes(runtime, context.db_names)
    working = [name for name, status in statuses.items() if status.is_primary or status.receiving]
    primary = next((name for name in working if statuses[name].is_primary), None)

    services = [each for each in stopping if each.host in working or each.container in PROXY_SERVICES]
    if primary and Service(primary, PATRONI) in stopping:
        services += [Service(name, PATRONI) for name in working if Service(name, PATRONI) not in stopping]
    queries = [{each.host: [each.new_probes(context, working)]} for each in services]
    facts = runtime.refresh_facts(merge_facts(*queries))

    needed = [
        result
        for service in services
        for result in service.verifications(context, facts, primary)
        if result.peer in working or (result.promise is Promise.RESTART and service in stopping)
    ]
    failures = [each for each in needed if each.outcome is Outcome.FAILED]
    unknown = [each for each in needed if each.outcome is Outcome.UNKNOWN]
    if unknown and not failures:
        runtime.report(f"not verified: {unknown[0].subject} on {unknown[0].host}: {unknown[0].detail}")
    return failures


def _refuse(runtime: Runtime, host: str, failures: list[Verification]) -> None:
    if failures:
        raise Refused(
            f"the cluster would not recover from stopping {host}",
            detail=[str(describe_failure(each)) for each in failures],
            hint=f"{format_kbpg_command(runtime.context.inventory.path, 'diagnose')} shows the fix",
        )
