"""What acceptance checks examine: a snapshot of the cluster, the connected hosts and a temporary table."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from kbpg.cluster.assessment.problem import ProblemKind
from kbpg.common.errors import HostError
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, NotKnown, ShellFact, merge_facts
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.sql import Login
from kbpg.health.acceptance.attempts import AttemptFailed, attempt_each
from kbpg.health.acceptance.trial_table import TrialTable
from kbpg.health.check import CheckFunction
from kbpg.health.collect import take_snapshot
from kbpg.health.diagnose import run_checks_with_logs
from kbpg.health.production import production_facts
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.access_rules import application_needs_pooler
from kbpg.inventory.types import read_only_database_name
from kbpg.services import pgbouncer
from kbpg.services.consensus import consensus_store
from kbpg.services.layout import HAPROXY
from kbpg.services.pgbouncer import PoolerConfigFact


@dataclass(frozen=True)
class HaproxyVersionFact(ShellFact[str]):
    """HAProxy's version, from the binary because its statistics do not include it."""

    script = f"docker exec {HAPROXY} haproxy -v 2>/dev/null"

    def parse(self, output: Output) -> str:
        """Return the third word of `HAProxy version 3.0.11-1 2025/…`."""
        words = output.stdout.split()
        if not output.ok or len(words) < 3:
            raise NotKnown("could not determine the HAProxy version")
        return words[2]


@dataclass(frozen=True)
class Place:
    """A port of a host, and the user to connect as."""

    host: str
    port: int
    user: str = ""

    def __str__(self) -> str:
        return f"{self.host} port {self.port}" + (f", {self.user}" if self.user else "")


@dataclass
class AcceptanceSubject:
    """The input of every check. `found` is the credentials file; `hosts` are the connected hosts."""

    context: Context
    found: ParsedCredentialsFile | None
    hosts: Mapping[str, Reader]
    snapshot: Snapshot
    trial: TrialTable = field(init=False)

    def __post_init__(self) -> None:
        self.trial = TrialTable(self.context, self.hosts)

    @cached_property
    def title_variables(self) -> dict[str, Any]:
        inventory = self.context.inventory
        return {
            "nodes": len(self.context.db_names),
            "store": consensus_store(self.context).title,
            "proxies": len(inventory.proxies),
            "ports": inventory.ports,
            "cluster": inventory.cluster,
            "reads": read_only_database_name(inventory.cluster.database),
            "versions": inventory.versions,
            "app": self.context.credentials.app_user,
            "admin": self.context.credentials.superuser,
        }

    @property
    def first_connected_proxy(self) -> str:
        """Return the first connected proxy, for tests that use only one. Raises `AttemptFailed`."""
        for name in self.context.proxy_names:
            if name in self.hosts:
                return name
        raise AttemptFailed("no proxy is reachable")

    def problems(self, *kinds: ProblemKind) -> list[str]:
        return [str(problem) for problem in self.snapshot.health.of_kind(*kinds)]

    def observations(self, names: Sequence[str], *checks: CheckFunction) -> list[str]:
        """Return what health checks find on these hosts. They skip unknown facts; `get_fact_on_hosts` does not."""
        found = (each for check in checks for each in check(self.snapshot) if each.host in (CLUSTER, *names))
        return [each.seen if each.host == CLUSTER else f"{each.host}: {each.seen}" for each in found]

    def get_fact_on_hosts[T](self, fact: Fact[T], names: Iterable[str]) -> tuple[dict[str, T], list[str]]:
        """Return the fact's values by host, and a problem for each host without one."""
        values: dict[str, T] = {}
        problems = []
        for name in names:
            value, reason = self.get_fact_or_error(fact, name)
            if value is None:
                problems.append(f"{name}: {reason}")
            else:
                values[name] = value
        return values, problems

    def get_fact_or_error[T](self, fact: Fact[T], host: str) -> tuple[T | None, str]:
        """Return the fact's value from the snapshot and "", or None and the reason why it is unknown."""
        lost = self.snapshot.unreachable.get(host)
        if lost:
            return None, lost.reason
        reason = self.snapshot.query_error(fact, host)
        return (None, reason) if reason else (self.snapshot.facts.get(fact, host), "")

    def rejects_application(self, port: int) -> bool:
        inventory = self.context.inventory
        return port != inventory.ports.pgbouncer and application_needs_pooler(inventory)

    def rejects_superuser(self, port: int) -> bool:
        inventory = self.context.inventory
        return port == inventory.ports.pgbouncer and not inventory.pgbouncer.superuser_access

    def login_for_port(self, port: int, *, admin: bool = False, database: str | None = None) -> Login:
        """Return the application's login, or the superuser's if `admin` or if `port` rejects the former."""
        own = self.context.credentials
        name = database or self.context.inventory.cluster.database
        if admin or self.rejects_application(port):
            return self.context.make_login(own.superuser, "superuser_password", name, port)
        return self.context.make_login(own.app_user, "app_password", name, port)

    def try_on_hosts[T](
        self, names: Sequence[str], work: Callable[[str], T]
    ) -> tuple[dict[str, T], list[str]]:
        """Run `work` for each host at once. Return the results by host, and a problem for each host without one."""
        found, reasons = attempt_each([name for name in names if name in self.hosts], work)
        return found, [f"{name}: {why}" for name, why in (self.unreachable_among(names) | reasons).items()]

    def try_on_ports[T](
        self, places: Sequence[Place], work: Callable[[Place], T]
    ) -> tuple[dict[Place, T], list[str]]:
        """Like `try_on_hosts`."""
        found, reasons = attempt_each([place for place in places if place.host in self.hosts], work)
        lost = self.unreachable_among(place.host for place in places)
        return found, [f"{where}: {why}" for where, why in (*lost.items(), *reasons.items())]

    def unreachable_among(self, names: Iterable[str]) -> dict[str, str]:
        """Return those of `names` that are not connected, with the reason."""
        lost = self.snapshot.unreachable
        unreachable = [name for name in names if name not in self.hosts]
        return {name: lost[name].reason if name in lost else "not connected" for name in unreachable}


def make_pgbouncer_config_fact(context: Context) -> PoolerConfigFact:
    return PoolerConfigFact(pgbouncer.console_login(context))


def collect_check_inputs(
    context: Context,
    found: ParsedCredentialsFile | None,
    hosts: Mapping[str, Reader],
    unreachable: Mapping[str, HostError],
) -> AcceptanceSubject:
    """Take a snapshot of all hosts, as `kbpg diagnose` does, and return the input for the checks."""
    more = dict.fromkeys(context.proxy_names, (make_pgbouncer_config_fact(context), HaproxyVersionFact()))
    snapshot = take_snapshot(context, hosts, unreachable, more=merge_facts(more, production_facts(context)))
    return AcceptanceSubject(
        snapshot.context, found, hosts, run_checks_with_logs(snapshot, hosts).snapshot or snapshot
    )
