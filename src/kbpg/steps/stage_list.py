"""Helpers for writing a step: collect the stages that it yields, and place their resources on hosts."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import wraps

from kbpg.engine.context import Context
from kbpg.engine.model import CLUSTER, CONTROLLER, Placed, Resource, Stage
from kbpg.inventory.hosts import Host


def stage_list[**P](generate: Callable[P, Iterator[Stage]]) -> Callable[P, Sequence[Stage]]:
    """Collect the stages that a function yields, so that callers can read them more than once."""

    @wraps(generate)
    def collect(*args: P.args, **kwargs: P.kwargs) -> Sequence[Stage]:
        return tuple(generate(*args, **kwargs))

    return collect


def on_host(name: str, *resources: Resource) -> tuple[Placed, ...]:
    return tuple(Placed(name, resource) for resource in resources)


def on_cluster(*resources: Resource) -> tuple[Placed, ...]:
    return on_host(CLUSTER, *resources)


def on_controller(*resources: Resource) -> tuple[Placed, ...]:
    return on_host(CONTROLLER, *resources)


def per_host[H: Host](
    context: Context, hosts: Iterable[H], resources_of: Callable[[Context, H], Iterable[Resource]]
) -> tuple[Placed, ...]:
    return tuple(Placed(host.name, resource) for host in hosts for resource in resources_of(context, host))


def probes(
    context: Context, names: Iterable[str], probe_of: Callable[[Context, str], Resource]
) -> tuple[Placed, ...]:
    return tuple(Placed(name, probe_of(context, name)) for name in names)
