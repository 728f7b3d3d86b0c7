"""A role reaches the standby by replication, but its access rule does not. The rule must be there first."""

from collections.abc import Collection, Iterable

from kbpg.capabilities.sites.state import peer_of, site_fact, site_name, site_report
from kbpg.cli.session import open_session
from kbpg.cli.session_setup import peer_options
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.needs import READ_RESPONSIVE_HOSTS
from kbpg.health.batch import query_hosts
from kbpg.inventory import access_rules
from kbpg.inventory.hba import SCRAM, HbaRecord, read_records
from kbpg.inventory.model import Inventory
from kbpg.services.layout import host_paths
from kbpg.services.site_changes import APPLY_TO_ALL_SITES
from kbpg.services.sql_facts import RolesFact
from kbpg.steps.resources.access import PgHbaFact


def require_rules_at_standby(opening: OpeningSession) -> None:
    """At the source: raise `Refused` if the standby's nodes would admit a new role that the inventory limits."""
    inventory = opening.context.inventory
    if not (roles := _new_limited_roles(opening)):
        return
    peer = peer_of(inventory)
    apply_both = format_kbpg_command(inventory.path, *APPLY_TO_ALL_SITES)
    names = [host.name for host in peer.db]
    with open_session(
        peer_options(opening.options, peer), "site", READ_RESPONSIVE_HOSTS, only=names
    ) as session:
        pg_hba = PgHbaFact(f"{host_paths(session.context).pgdata}/pg_hba.conf")
        facts = query_hosts(session.hosts, dict.fromkeys(session.hosts, (pg_hba, site_fact(session.context))))
    state = site_report(session.context, facts)
    if state and state.fenced:  # a rejoin updates its rules before PostgreSQL starts
        return
    files = filter(None, (facts.get_or_none(pg_hba, name) for name in names))
    exposed = {
        role for file in files for role in roles_without_rules(peer, roles, read_records(file.text or ""))
    }
    if exposed:
        raise Refused(
            f"site {site_name(peer)} would admit {', '.join(sorted(exposed))} without the access rules, "
            "which it does not have yet; nothing was changed",
            hint=f"run {apply_both}; if you also add hosts or change the consensus store, apply that first",
        )
    if unreachable := [name for name in names if name not in session.hosts]:
        opening.report(
            f"warning: {', '.join(unreachable)} may admit {', '.join(roles)} without the access rules "
            f"until you run {apply_both}"
        )


def _new_limited_roles(opening: OpeningSession) -> list[str]:
    context = opening.context
    if not (limited := [name for name in context.inventory.login_roles if _limits(context.inventory, name)]):
        return []
    fact = RolesFact(context.superuser_login())
    facts = query_hosts(opening.hosts, {name: (fact,) for name in context.db_names if name in opening.hosts})
    answers = filter(None, (facts.get_or_none(fact, name) for name in context.db_names))
    existing = {name for found in answers for name, role in found.items() if role["login"]}
    return [name for name in limited if name not in existing]


def roles_without_rules(
    standby: Inventory, roles: Iterable[str], present: Collection[HbaRecord]
) -> list[str]:
    lines = set(map(str, present))
    return [name for name in roles if not lines.issuperset(map(str, _limits(standby, name)))]


def _limits(inventory: Inventory, role: str) -> list[HbaRecord]:
    """Return the inventory's own lines that keep the role from logging in with only its password."""
    groups = access_rules.groups_of(inventory, role)
    return [
        record
        for record in access_rules.pg_hba_records(inventory, "hostssl")
        if record.origin != "built-in" and record.matches_role(role, groups)
        if (record.method, record.options) != (SCRAM, "")
    ]
