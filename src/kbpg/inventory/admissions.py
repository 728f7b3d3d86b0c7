"""Compare sets of access rules: which logins does one admit that the others do not?"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, collapse_addresses, summarize_address_range
from itertools import pairwise

from kbpg.inventory.access_rules import admits_pooler, is_for_pooler
from kbpg.inventory.hba import (
    ALL,
    CERT,
    LDAP,
    OWN_CERTIFICATE,
    REJECT,
    REPLICATION,
    SCRAM,
    Connection,
    HbaRecord,
    first_match,
)

UNNAMED = "*"
"""Stands for a role that is created later, or for a database that no record names."""
TRUST = "trust"
_ADDRESS_COUNT = 1 << 32
_METHOD_WORDS = {SCRAM: "a password", CERT: "a client certificate", LDAP: "LDAP", TRUST: "no password"}


# --- The result ---


@dataclass(frozen=True)
class Selection:
    """These `items`, or with `inverted` everything else."""

    items: tuple[str, ...]
    inverted: bool = False

    @staticmethod
    def of_networks(networks: Iterable[IPv4Network]) -> Selection:
        """Return the networks, or the others if that list is shorter."""
        chosen = list(collapse_addresses(networks))
        starts = [0, *(int(each.broadcast_address) + 1 for each in chosen)]
        ends = [*(int(each.network_address) for each in chosen), _ADDRESS_COUNT]
        gaps = [(IPv4Address(a), IPv4Address(b - 1)) for a, b in zip(starts, ends, strict=True) if a < b]
        others = [network for first, last in gaps for network in summarize_address_range(first, last)]
        inverted = len(others) < len(chosen)
        return Selection(tuple(map(str, others if inverted else chosen)), inverted)

    def describe(self, noun: str) -> str:
        listed = ", ".join(self.items)
        if not self.inverted:
            return f"{noun} {listed}"
        return f"any {noun} except {listed}" if listed else f"any {noun}"


@dataclass(frozen=True)
class Route:
    """`hosts` is "proxies" or "db hosts"."""

    hosts: str
    ports: tuple[int, ...]


@dataclass(frozen=True)
class Admission:
    """Logins that a set of rules admits. `options` are those of the method in pg_hba.conf."""

    roles: Selection
    databases: Selection
    networks: Selection
    route: Route
    method: str
    options: str
    without_tls: bool

    def __str__(self) -> str:
        ports = f"port{'s' if len(self.route.ports) > 1 else ''} {', '.join(map(str, self.route.ports))}"
        method = _METHOD_WORDS.get(self.method, self.method) + (f" ({self.options})" if self.options else "")
        return (
            f"{self.roles.describe('role')} to {self.databases.describe('database')} "
            f"from {self.networks.describe('network')}, on {ports} of the {self.route.hosts}, with {method}"
            + (", without TLS" if self.without_tls else "")
        )


# --- The rules on one route ---


@dataclass(frozen=True)
class LoginRole:
    """A role that can log in. `pooled`: PgBouncer serves it."""

    groups: frozenset[str] = frozenset()
    pooled: bool = True
    replication: bool = False


@dataclass(frozen=True)
class Pooler:
    """PgBouncer's records, and whether it connects to PostgreSQL with TLS."""

    records: tuple[HbaRecord, ...]
    uses_tls: bool


@dataclass(frozen=True)
class Method:
    name: str
    options: str = ""

    def includes(self, other: Method) -> bool:
        """Return whether this admits everyone whom `other` admits."""
        stricter = Method(self.name, f"{self.options} {OWN_CERTIFICATE}".strip())
        return self.name == TRUST or other in (self, stricter)


@dataclass(frozen=True)
class Rules:
    """Everything that a login has to pass on a route.

    `firewall` has the admitted networks (None: all). `proxy` is the address that PostgreSQL sees for every client.
    """

    route: Route
    firewall: tuple[IPv4Network, ...] | None
    server: tuple[HbaRecord, ...]
    roles: Mapping[str, LoginRole] = field(hash=False)
    proxy: str | None = None
    pooler: Pooler | None = None

    @property
    def records(self) -> tuple[HbaRecord, ...]:
        return (*self.server, *(self.pooler.records if self.pooler else ()))

    def only_for(self, name: str) -> Rules:
        """Return the part that concerns this role."""
        roles = {name: self.roles[name]} if name in self.roles else {}
        groups = roles[name].groups if roles else frozenset()

        def matching(records: Iterable[HbaRecord]) -> tuple[HbaRecord, ...]:
            return tuple(record for record in records if record.matches_role(name, groups))

        pooler = self.pooler and replace(self.pooler, records=matching(self.pooler.records))
        return replace(self, server=matching(self.server), pooler=pooler, roles=roles)

    def method_for(self, login: Connection) -> Method | None:
        """Return how the client must authenticate; None if it is rejected."""
        role = self.roles.get(login.role)
        address = IPv4Address(login.address)
        if role is None or not (self.firewall is None or any(address in each for each in self.firewall)):
            return None
        if login.database == REPLICATION and (self.pooler or not role.replication):
            return None
        login = replace(login, groups=role.groups)
        onward = replace(login, address=self.proxy or login.address)
        if self.pooler is None:
            record = first_match(self.server, onward)
        elif role.pooled and admits_pooler(
            first_match(self.server, replace(onward, tls=self.pooler.uses_tls))
        ):
            record = first_match(self.pooler.records, login)
        else:
            return None
        if record is None or record.method == REJECT or is_for_pooler(record):
            return None
        return Method(record.method, record.options)


@dataclass(frozen=True)
class Case:
    """The logins of interest are those that `rules` admits, and none of the `baselines`."""

    rules: Rules
    baselines: tuple[Rules, ...]

    def only_for(self, role: str) -> Case:
        return Case(self.rules.only_for(role), tuple(each.only_for(role) for each in self.baselines))

    @property
    def is_empty(self) -> bool:
        return self.rules in self.baselines or not self.rules.roles

    def new_method_for(self, login: Connection) -> Method | None:
        method = self.rules.method_for(login)
        others = (each.method_for(login) for each in self.baselines)
        return None if method is None or any(each and each.includes(method) for each in others) else method


# --- Comparing ---


def find_admissions(
    cases: Iterable[Case], *, ignored_addresses: Collection[str] = (), tls_only: bool = False
) -> list[Admission]:
    """Return the logins of interest in all cases, merged into as few entries as is easy."""
    relevant = [case for case in dict.fromkeys(cases) if not case.is_empty]
    names = sorted({name for case in relevant for name in case.rules.roles})
    roles_by_admission = defaultdict[Admission, list[str]](list)
    for name in names:
        own = [each for case in relevant if not (each := case.only_for(name)).is_empty]
        for admission in _merge_ports(_admissions_of_role(name, own, ignored_addresses, tls_only=tls_only)):
            roles_by_admission[admission].append(name)
    return [replace(each, roles=_select(roles, names)) for each, roles in roles_by_admission.items()]


@dataclass(frozen=True)
class _Entrance:
    route: Route
    method: Method
    without_tls: bool


def _admissions_of_role(
    role: str, cases: Sequence[Case], ignored: Collection[str], *, tls_only: bool
) -> Iterator[Admission]:
    """Yield admissions whose `roles` is still empty."""
    databases = _distinct_databases(role, cases)
    found = defaultdict[_Entrance, dict[str, list[IPv4Network]]](lambda: defaultdict(list))
    for case in cases:
        for first, last in _distinct_address_ranges(case, ignored):
            for database in (*databases, REPLICATION):
                login = Connection(role, database, str(first), tls=True)
                for entrance in _new_entrances(case, login, tls_only=tls_only):
                    found[entrance][database] += summarize_address_range(first, last)
    for entrance, networks_by_database in found.items():
        method = entrance.method
        for selected, networks in _merge_databases(networks_by_database, databases):
            yield Admission(
                Selection(()),
                selected,
                networks,
                entrance.route,
                method.name,
                method.options,
                entrance.without_tls,
            )


def _new_entrances(case: Case, login: Connection, *, tls_only: bool) -> Iterator[_Entrance]:
    """A login that is new with and without TLS is reported once, as the latter."""
    plain = None if tls_only else case.new_method_for(replace(login, tls=False))
    if plain:
        yield _Entrance(case.rules.route, plain, without_tls=True)
    if (encrypted := case.new_method_for(login)) and encrypted != plain:
        yield _Entrance(case.rules.route, encrypted, without_tls=False)


def _distinct_databases(role: str, cases: Iterable[Case]) -> list[str]:
    every = (rules for case in cases for rules in (case.rules, *case.baselines))
    named = {name for rules in every for record in rules.server for name in record.databases}
    own = {role} if "sameuser" in named else set()
    return sorted((named - {ALL, REPLICATION, "sameuser"}) | own | {UNNAMED})


def _distinct_address_ranges(
    case: Case, ignored: Collection[str]
) -> Iterator[tuple[IPv4Address, IPv4Address]]:
    """Yield the first and last address of each range within which the rules make no difference."""
    networks = [IPv4Network(address) for address in ignored]
    for rules in (case.rules, *case.baselines):
        networks += [*(rules.firewall or ()), *(IPv4Network(record.network) for record in rules.records)]
    starts = {0, _ADDRESS_COUNT}
    for network in networks:
        starts |= {int(network.network_address), int(network.broadcast_address) + 1}
    for start, end in pairwise(sorted(starts)):
        if str(IPv4Address(start)) not in ignored:
            yield IPv4Address(start), IPv4Address(end - 1)


# --- Merging ---


def _select(chosen: Collection[str], candidates: Iterable[str]) -> Selection:
    if UNNAMED in chosen:
        return Selection(tuple(name for name in candidates if name not in chosen), inverted=True)
    return Selection(tuple(chosen))


def _merge_databases(
    networks_by_database: Mapping[str, Sequence[IPv4Network]], candidates: Sequence[str]
) -> Iterator[tuple[Selection, Selection]]:
    """Yield databases and their networks. As in pg_hba.conf, "any database" does not include replication."""
    databases_by_networks = defaultdict[Selection, list[str]](list)
    for database, networks in sorted(networks_by_database.items()):
        if database == REPLICATION:
            yield Selection((REPLICATION,)), Selection.of_networks(networks)
        else:
            databases_by_networks[Selection.of_networks(networks)].append(database)
    for selected, databases in databases_by_networks.items():
        yield _select(databases, candidates), selected


def _merge_ports(admissions: Iterable[Admission]) -> Iterator[Admission]:
    ports_by_admission = defaultdict[Admission, set[int]](set)
    for each in admissions:
        ports_by_admission[replace(each, route=Route(each.route.hosts, ()))] |= set(each.route.ports)
    for each, ports in ports_by_admission.items():
        yield replace(each, route=Route(each.route.hosts, tuple(sorted(ports))))
