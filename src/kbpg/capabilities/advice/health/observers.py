"""The nodes that might use an index, beyond those of a survey: delayed replicas, and the other site."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial

from kbpg.capabilities.advice.health.model import Connection
from kbpg.capabilities.advice.health.nodes import connect_to_node
from kbpg.capabilities.advice.services.index_usage import FileAges
from kbpg.engine.model import Runtime
from kbpg.services.layout import PATRONI


@dataclass(frozen=True)
class Observers:
    """`read_file_ages` takes the primary's data directory and paths in it, and raises `HostError`.

    Each of `other_nodes` connects to a database. `unread` has the reason for each node or site not to try.
    `longest_delay` is the seconds after which a new index has reached all of them.
    """

    read_file_ages: Callable[[str, Sequence[str]], Mapping[str, int]]
    other_nodes: Mapping[str, Callable[[str], AbstractContextManager[Connection]]] = field(
        default_factory=dict
    )
    unread: dict[str, str] = field(default_factory=dict)
    longest_delay: int = 0


def locate_observers(runtime: Runtime, primary: str, other_site: Runtime | None) -> Observers:
    def read_file_ages(directory: str, paths: Sequence[str]) -> Mapping[str, int]:
        query = FileAges(["docker", "exec", "-i", PATRONI], directory, paths)
        return query.parse(runtime.hosts[primary].read([query])[query.key].stdout)

    context = runtime.context
    hosts = list(context.db_hosts)
    nodes = {name: partial(connect_to_node, runtime, name) for name in context.topology.delayed}
    unread = {}
    if context.sibling:
        unread = dict.fromkeys(sorted(context.sibling.hosts), "a major upgrade is in progress")
    if other_site:
        hosts += other_site.context.db_hosts
        for name in other_site.context.db_names:
            nodes[f"{name} (other site)"] = partial(connect_to_node, other_site, name)
    elif context.inventory.peer:
        unread["the other site"] = "its inventory or credentials are unusable"
    return Observers(read_file_ages, nodes, unread, longest_delay=max(host.delay or 0 for host in hosts))
