"""The limit on direct clients, which keeps connections free for PgBouncer, Patroni and the administrator."""

import math
import re
from dataclasses import dataclass
from ipaddress import IPv4Address

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import Change, Impact, Runtime
from kbpg.engine.transport.host import Output
from kbpg.inventory.types import LOOPBACK
from kbpg.services import postgres
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import HAPROXY, OWNER, host_paths
from kbpg.services.patroni import ConfigFact, parameters_of
from kbpg.steps.resources.files import File

HEADROOM = 1.2
"""Applied to the connections in use, if they determine the limit."""


@dataclass(frozen=True)
class DirectClientsFact(ShellFact[tuple[int, ...]]):
    """The connections to each of `ports`, except from `poolers`. An older HAProxy does not count them."""

    ports: tuple[int, ...]
    poolers: tuple[str, ...]

    @property
    def script(self) -> str:
        ports = "|".join(f"{port:04X}" for port in self.ports)
        established = f'$4 == "01" && $2 ~ /:({ports})$/'
        return f"awk '{established} {{ print substr($2, 10), substr($3, 1, 8) }}' /proc/net/tcp"

    def parse(self, output: Output) -> tuple[int, ...]:
        if not output.ok:
            raise NotKnown(f"could not count HAProxy's clients: {output.stderr.strip()}")
        poolers = {IPv4Address(each).packed[::-1].hex().upper() for each in self.poolers}
        rows = [line.split() for line in output.stdout.splitlines()]
        found = [int(port, 16) for port, client in rows if client not in poolers]
        return tuple(found.count(port) for port in self.ports)


@dataclass(frozen=True)
class Limit:
    """`budget` follows from the inventory; `limit` is higher if more connections were in use. 0 is no limit."""

    limit: int
    budget: int


def _limit_path(context: Context) -> str:
    return f"{host_paths(context).haproxy_dir}/direct.limit"


def _parse_limit(file: FileState | None) -> Limit | None:
    numbers = re.fullmatch(r"limit (\d+)\nbudget (\d+)\n", (file and file.text) or "")
    return Limit(*map(int, numbers.groups())) if numbers else None


def read_direct_limit(runtime: Runtime) -> int | None:
    """Return the lowest limit that a proxy has now; None if none is known to have one."""
    proxies = runtime.context.proxy_names
    fact = FileFact(_limit_path(runtime.context))
    facts = runtime.refresh_facts(dict.fromkeys(proxies, (fact,)))
    found = (_parse_limit(facts.get_or_none(fact, name)) for name in proxies)
    return min((each.limit for each in found if each and each.limit), default=None)


def choose_limit(budget: int, in_use: int, present: Limit | None, *, explicit: bool) -> Limit:
    """A limit that was raised does not follow the load: it stays until the budget changes, or is set and suffices."""
    suffices = not budget or in_use <= budget
    if present and present.budget == budget and not (explicit and suffices):
        return present
    return Limit(budget if suffices else math.ceil(in_use * HEADROOM), budget)


def configured_max_connections(context: Context, facts: Facts) -> int | None:
    """Return the value in Patroni's dynamic configuration; None if no node reports one."""
    config = ConfigFact(context.inventory.ports.patroni)
    for name in context.db_names:
        parameters = parameters_of(facts.get_or_none(config, name) or {})
        if (value := str(parameters.get("max_connections"))).isdecimal():
            return int(value)
    return None


class DirectLimit(File):
    """The file that templates/haproxy/direct.lua reads."""

    def __init__(self, context: Context) -> None:
        self._context = context
        paths = host_paths(context)
        ports = context.inventory.ports
        poolers = (LOOPBACK, *(host.address for host in context.inventory.proxies))
        self._clients = DirectClientsFact((ports.primary, ports.replicas), poolers)
        self._config = ConfigFact(ports.patroni)
        super().__init__(
            _limit_path(context),
            lambda facts: "limit {0.limit}\nbudget {0.budget}\n".format(self._desired(facts)).encode(),
            owner=OWNER,
            mode=0o600,
            marker=paths.loaded_config_marker(HAPROXY),
            impact=Impact.RELOAD,
            sources=[
                *((name, self._clients) for name in context.proxy_names),
                *((name, self._config) for name in context.db_names),
            ],
        )

    def _desired(self, facts: Facts) -> Limit:
        inventory = self._context.inventory
        present = _parse_limit(facts.get_or_none(self._fact))
        explicit = inventory.haproxy.max_direct_connections
        connections = configured_max_connections(self._context, facts)
        if present and explicit is None and connections is None:
            return present
        budget = postgres.direct_connections(inventory, connections) if explicit is None else explicit
        return choose_limit(budget, self._in_use(facts), present, explicit=explicit is not None)

    def _in_use(self, facts: Facts) -> int:
        """Count the clients of all proxies, since they move to one if the others fail."""
        found = filter(None, (facts.get_or_none(self._clients, name) for name in self._context.proxy_names))
        return max(map(sum, zip(*found, strict=True)), default=0)

    def diff(self, change: Change, facts: Facts) -> list[str]:
        if "content" not in change.changed_keys():
            return change.diff_lines()
        found = self._desired(facts)
        in_use = self._in_use(facts)
        limit = f"at most {found.limit}" if found.limit else "no limit"
        lines = [
            f"direct connections through this proxy: {limit} (haproxy.max_direct_connections); {in_use} in use"
        ]
        if found.limit > found.budget:
            lines.append(f"raised from {found.budget} for the connections in use, so PgBouncer may run short")
        return lines
