"""Whom the inventory admits that the hosts do not, and whom a run would admit only on its way there."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Network
from itertools import combinations
from typing import Literal

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import Requirement
from kbpg.engine.transport.trust import TlsState
from kbpg.inventory import access_rules
from kbpg.inventory.admissions import (
    UNNAMED,
    Admission,
    Case,
    LoginRole,
    Pooler,
    Route,
    Rules,
    Selection,
    find_admissions,
)
from kbpg.inventory.hba import ALL, EVERYWHERE, SCRAM, HbaRecord, read_records
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.types import LOOPBACK
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths
from kbpg.services.locked_roles import rule_file_facts
from kbpg.services.patroni import NodeFact, primary_from_facts
from kbpg.services.sql_facts import RolesFact
from kbpg.services.templates import sql_literal
from kbpg.steps.resources import firewall
from kbpg.steps.resources.access import PgHbaFact
from kbpg.steps.resources.roles import auth_function_fact, role_attributes_fact

DB_HOSTS, PROXIES = "db hosts", "proxies"
Networks = tuple[IPv4Network, ...] | None
Roles = Mapping[str, LoginRole]
RulePart = Literal["server", "pooler", "roles"]
"""The fields of `Rules` that the steps after 01 change."""


@dataclass(frozen=True)
class Transition:
    """One route's rules on the hosts, and in the inventory.

    Clients connect to `host`, which has the firewall and PgBouncer. `nodes` are the db hosts with `old.server`.
    """

    old: Rules
    new: Rules
    host: str
    nodes: Sequence[str]

    def intermediate_rules(self, *, in_order: bool) -> Iterator[Rules]:
        """Yield the rules that may hold meanwhile. The firewall changes first, and the roles last.

        PgBouncer usually follows PostgreSQL, but precedes it in a single step, and at a standby site.
        """
        old, new = self.old, self.new
        for networks in (new.firewall,) if in_order else (new.firewall, old.firewall):
            for server in (old.server, new.server):
                for pooler in (old.pooler, new.pooler):
                    yield replace(old, firewall=networks, server=server, pooler=pooler)

    def partly_applied_rules(self, parts: Collection[RulePart]) -> Iterator[Rules]:
        """Yield the rules that may hold during and after a run that changes only these parts, in any order."""
        for count in range(1, len(parts) + 1):
            for applied in combinations(parts, count):
                yield replace(self.old, **{part: getattr(self.new, part) for part in applied})


class NoAccidentalAdmission(Requirement):
    """Between its steps, the run admits nobody whom both the hosts and the inventory reject.

    A host whose rules cannot be read is left out: this must not keep a damaged cluster from being repaired.
    """

    id = "admitted logins"
    cause = "the firewall, PostgreSQL, PgBouncer and the roles change one after the other, and would meanwhile admit"
    hint = (
        "use two runs: first add the new restriction, then remove the old one. If they exclude each other, "
        "give the role login: false in the first run"
    )

    def __init__(self, context: Context, *, adopting: bool = False) -> None:
        paths = host_paths(context)
        self._context = context
        self._adopting = adopting
        self._firewall = firewall.RulesFact()
        self._pg_hba = PgHbaFact(f"{paths.pgdata}/pg_hba.conf")
        self._ini = FileFact(f"{paths.pgbouncer_dir}/pgbouncer.ini")
        self._pooler_hba = FileFact(f"{paths.pgbouncer_dir}/hba.conf")
        self._node = NodeFact(context.inventory.ports.patroni)
        self._roles = RolesFact(context.superuser_login())
        self._attributes = role_attributes_fact(context)
        self._lookup = auth_function_fact(context)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        of_roles = (self._node, self._roles, self._attributes, self._lookup)
        on_nodes = (self._firewall, self._pg_hba, *rule_file_facts(context), *of_roles)
        on_proxies = (self._firewall, self._ini, self._pooler_hba)
        yield from ((name, fact) for name in context.db_names for fact in on_nodes)
        yield from ((name, fact) for name in context.proxy_names for fact in on_proxies)

    def admissions(self, facts: Facts) -> Sequence[Admission]:
        """A known proxy may itself connect to the db hosts as its clients may, which is not worth a second entry."""
        transitions = list(self._transitions(facts))
        found = find_admissions(Case(each.new, (each.old,)) for each in transitions)
        admitted = {
            record.network for each in transitions for record in each.old.server if ALL in record.roles
        }
        proxies = access_rules.admitted_proxies(self._context.inventory).values()
        known = Selection.of_networks(IPv4Network(each) for each in proxies if f"{each}/32" in admitted)
        return [each for each in found if (each.route.hosts, each.networks) != (DB_HOSTS, known)]

    def problem(self, facts: Facts) -> list[str]:
        if self._adopting:  # another tool's configuration is understood only in part
            return []
        cases = [
            Case(between, (each.old, each.new))
            for each in self._transitions(facts)
            if each.old != each.new
            for between in self._rules_meanwhile(each, facts)
        ]
        own = {LOOPBACK, *(host.address for site in self._context.inventory.sites for host in site.hosts)}
        found = find_admissions(cases, ignored_addresses=own, tls_only=True)
        if not found:
            return []
        return [self.cause, *(f"  {each}" for each in found), f"hint: {self.hint}"]

    def _rules_meanwhile(self, transition: Transition, facts: Facts) -> Iterator[Rules]:
        return transition.intermediate_rules(in_order=not self._context.scope.is_limited)

    # --- Routes ---

    def _transitions(self, facts: Facts) -> Iterator[Transition]:
        inventory = self._context.inventory
        ports = self._context.inventory.ports
        old_roles, new_roles = self._read_roles(facts)
        tls = TlsState(inventory.tls.mode)
        desired = _as_read(access_rules.pg_hba_records(inventory, tls.hba_record_type))

        desired_pooler = _desired_pooler(inventory)
        servers: dict[str, tuple[HbaRecord, ...]] = {}

        def transition(
            host: Host, route: Route, server: tuple[HbaRecord, ...], proxy: str | None
        ) -> Transition:
            port = route.ports[0]
            nodes = [name for name in servers if servers[name] == server] if proxy else [host.name]
            return Transition(
                Rules(route, self._read_firewall(facts, host, port), server, old_roles, proxy),
                Rules(route, _desired_firewall(inventory, host, port), desired, new_roles, proxy),
                host.name,
                nodes,
            )

        for node in self._context.db_hosts:
            if file := facts.get_or_none(self._pg_hba, node.name):
                servers[node.name] = read_records(file.text or "")
                yield transition(node, Route(DB_HOSTS, (ports.postgresql,)), servers[node.name], None)
        for host in inventory.proxies:
            if (pooler := self._read_pooler(facts, host)) is None:
                continue
            for server in dict.fromkeys(servers.values()):
                yield transition(host, Route(PROXIES, (ports.primary, ports.replicas)), server, host.address)
                pooled = transition(host, Route(PROXIES, (ports.pgbouncer,)), server, host.address)
                old = replace(pooled.old, pooler=pooler)
                new = replace(pooled.new, pooler=desired_pooler)
                yield replace(pooled, old=old, new=new)

    def _read_firewall(self, facts: Facts, host: Host, port: int) -> Networks:
        found = facts.get_or_none(self._firewall, host.name)
        if found is None or (found.error and self._context.inventory.prepare.firewall == "managed"):
            return _desired_firewall(self._context.inventory, host, port)
        networks = found.admitted_networks(port)
        return None if networks is None else _ipv4_only(networks)

    def _read_pooler(self, facts: Facts, host: Host) -> Pooler | None:
        ini, hba = (facts.get_or_none(fact, host.name) for fact in (self._ini, self._pooler_hba))
        if ini is None:
            return None
        settings = dict(re.findall(r"^(\w+) *= *(.*)$", ini.text or "", re.MULTILINE))
        records: tuple[HbaRecord, ...] = (HbaRecord("host", (ALL,), (ALL,), EVERYWHERE, SCRAM),)
        if settings.get("auth_type") == "hba":
            records = read_records((hba and hba.text) or "")
        return _pooler(records, settings.get("client_tls_sslmode"), settings.get("server_tls_sslmode"))

    # --- Roles ---

    def _read_roles(self, facts: Facts) -> tuple[Roles, Roles]:
        """Return the present and the desired ones. Without a primary, only the inventory's are compared."""
        inventory = self._context.inventory
        try:
            primary = primary_from_facts(facts, self._node, self._context.db_names)
            found = facts.get(self._roles, primary)
            groups = {row[0]: tuple(row[6]) for row in facts.get(self._attributes, primary)}
            lookup = facts.get(self._lookup, primary)
        except NotKnown:
            named = [name for record in access_rules.custom_records(inventory) for name in record.roles]
            names = {inventory.cluster.app_user, *inventory.access.locked_roles, *named} - {ALL}
            assumed = _desired_roles(inventory, {name: LoginRole() for name in names if name[0] != "+"}, {})
            return assumed, assumed
        superuser = inventory.cluster.superuser
        serves_superuser = any(sql_literal(superuser) in row[0] for row in lookup)
        present = {UNNAMED: LoginRole()}
        for name, role in found.items():
            if role["login"] and role["valid"]:
                privileged = role["superuser"] or role["replication"]
                pooled = serves_superuser if name == superuser else not privileged
                present[name] = LoginRole(access_rules.all_groups(groups, name), pooled, privileged)
        return present, _desired_roles(inventory, present, groups)


class NoAdmissionByPartialRun(NoAccidentalAdmission):
    """The same for a run of only some steps, such as one that would create a role without its rule."""

    id = "logins admitted by a partial run"
    cause = "this command would apply only some of the inventory's access changes, and so admit"
    hint = "run kbpg apply-all first"

    def __init__(self, context: Context, parts: Collection[RulePart], *, lists_admissions: bool) -> None:
        super().__init__(context)
        self._parts = parts
        self._lists_admissions = lists_admissions

    def admissions(self, facts: Facts) -> Sequence[Admission]:
        return super().admissions(facts) if self._lists_admissions else ()

    def _rules_meanwhile(self, transition: Transition, facts: Facts) -> Iterator[Rules]:
        return transition.partly_applied_rules(self._parts)


class NoAdmissionOutsideLimit(NoAccidentalAdmission):
    """The same for the end of a run with --host: the roles change on all hosts, but their rules only on some.

    A host outside the limit that cannot be read is assumed to have the rules that the others have now.
    """

    id = "logins admitted outside the limit"
    cause = "roles change on all hosts, but those outside --host keep their access rules, and so would admit"
    hint = "run kbpg apply-all without --host, or postpone the change to this role until that is possible"

    def admissions(self, facts: Facts) -> Sequence[Admission]:
        return ()  # step 01 lists them

    def _rules_meanwhile(self, transition: Transition, facts: Facts) -> Iterator[Rules]:
        unread_nodes = self._unread_outside_limit(facts, self._pg_hba, self._context.db_names)
        unread_proxies = self._unread_outside_limit(facts, self._ini, self._context.proxy_names)

        def rules_on(name: str) -> Rules:
            return transition.new if name in self._context.scope else transition.old

        for node in (*transition.nodes, *unread_nodes):
            entrances = (transition.host, *unread_proxies) if transition.old.proxy else (node,)
            for entrance in entrances:
                yield replace(rules_on(entrance), server=rules_on(node).server, roles=transition.new.roles)

    def _unread_outside_limit(self, facts: Facts, fact: Fact[object], names: Iterable[str]) -> list[str]:
        return [name for name in names if name not in self._context.scope and facts.get_error(fact, name)]


def _desired_roles(inventory: Inventory, present: Roles, groups: Mapping[str, Sequence[str]]) -> Roles:
    """Return the roles after step 05, which leaves alone those that the inventory does not list."""
    desired = {**present, UNNAMED: LoginRole()}
    groups = dict(groups)
    for role in inventory.roles:
        desired.pop(role.name, None)
        if role.login:
            desired[role.name] = LoginRole(pooled=not role.replication, replication=role.replication)
        if role.name != inventory.cluster.app_user or "member_of" in role.model_fields_set:
            groups[role.name] = role.member_of
    superuser = LoginRole(pooled=inventory.pgbouncer.superuser_access, replication=True)
    desired[inventory.cluster.superuser] = superuser
    return {
        name: replace(role, groups=access_rules.all_groups(groups, name)) for name, role in desired.items()
    }


def _as_read(records: Iterable[HbaRecord]) -> tuple[HbaRecord, ...]:
    """Return the records as they would be read from their file, so that equal rules compare equal."""
    return read_records("\n".join(map(str, records)))


def _desired_pooler(inventory: Inventory) -> Pooler:
    tls = TlsState(inventory.tls.mode)
    records = _as_read(access_rules.pgbouncer_records(inventory))
    return _pooler(records, tls.pgbouncer_client_sslmode, tls.pgbouncer_server_sslmode)


def _pooler(records: Iterable[HbaRecord], client_sslmode: str | None, server_sslmode: str | None) -> Pooler:
    kind = "hostssl" if client_sslmode == "require" else "host"
    return Pooler(tuple(replace(each, type=kind) for each in records), uses_tls=server_sslmode != "disable")


def _desired_firewall(inventory: Inventory, host: Host, port: int) -> Networks:
    if inventory.prepare.firewall != "managed":
        return None
    sources = next(rule.sources for rule in firewall.port_rules(inventory, host) if rule.port == port)
    return None if sources is None else _ipv4_only(sources)


def _ipv4_only(networks: Iterable[firewall.Network]) -> tuple[IPv4Network, ...]:
    """The services listen only on IPv4 addresses."""
    return tuple(each for each in networks if isinstance(each, IPv4Network))
