"""The input and the result of a preflight check, which is a pure function of the gathered facts."""

from collections.abc import Mapping
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    BACKUP_SERVER_CONTAINER,
    DB_EXPORTERS,
    ETCD_CONTAINER,
    PROMETHEUS_CONTAINERS,
    PROXY_EXPORTERS,
    ContainersFact,
)
from kbpg.services.layout import HOST_METRICS, RAFT_VOTER
from kbpg.steps.resources.preflight.ports import RequiredPort


@dataclass(frozen=True)
class PreflightProblem:
    """What is wrong and how to fix it; `detail` holds additional lines."""

    text: str
    hint: str
    detail: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostRequirements:
    """What a host needs for its role: ports, open files per service, directories with free space, and mounts."""

    containers: ContainersFact
    ports: tuple[RequiredPort, ...]
    open_files: Mapping[str, int]
    directories: tuple[str, ...]
    mounts: tuple[str, ...] = ()
    repository: tuple[str, ...] = ()
    """A backup repository's directory, which kbpg creates."""

    @property
    def paths(self) -> tuple[str, ...]:
        return (*self.directories, *self.mounts, *self.repository)

    @property
    def containers_facts(self) -> tuple[ContainersFact, ...]:
        holders = {name for need in self.ports for name in (need.container, need.alias)}
        holders.discard(HOST_METRICS)  # it comes with the exporters of either role
        others = (
            BACKUP_CONTAINER,
            BACKUP_SERVER_CONTAINER,
            ETCD_CONTAINER,
            ContainersFact((RAFT_VOTER,)),
            DB_EXPORTERS,
            PROXY_EXPORTERS,
            PROMETHEUS_CONTAINERS,
        )
        return (self.containers, *(fact for fact in others if holders.intersection(fact.names)))


@dataclass(frozen=True)
class PreflightSubject:
    """A host, its requirements and the gathered facts."""

    inventory: Inventory
    host: Host
    needs: HostRequirements
    facts: Facts
    context: Context
    adopting: bool = False

    def get_fact[T](self, fact: Fact[T]) -> T:
        """Return the fact's value on this host. Raises `NotKnown`."""
        return self.facts.get(fact, self.host.name)

    def is_excluded(self, name: str) -> bool:
        """Return whether a host belongs to the other cluster of an upgrade."""
        return bool(self.context.sibling and name in self.context.sibling.hosts)

    def get_fact_by_host[T](self, fact: Fact[T], *, db: bool = False) -> dict[str, T]:
        """Return the fact's value by host name, for all hosts (or db hosts) on which it is known."""
        hosts = self.inventory.db if db else self.inventory.hosts
        found = {
            host.name: self.facts.get_or_none(fact, host.name)
            for host in hosts
            if not (db and self.is_excluded(host.name))
        }
        return {name: answer for name, answer in found.items() if answer is not None}
