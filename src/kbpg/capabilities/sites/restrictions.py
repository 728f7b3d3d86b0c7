"""Refuse, before any change, the commands that do not fit a site's role."""

from dataclasses import dataclass

from kbpg.capabilities.sites.new_roles import require_rules_at_standby
from kbpg.capabilities.sites.state import peer_of, site_fact, site_name, site_report
from kbpg.cli.session import open_session
from kbpg.cli.session_setup import peer_options
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.needs import ANY_SITE, READ_RESPONSIVE_HOSTS, Effect, Needs, Situation
from kbpg.health.batch import query_hosts
from kbpg.services.patroni import NodeFact
from kbpg.steps.resources.identity import initialization_facts, is_cluster_initialized


def check_command(opening: OpeningSession, needs: Needs) -> None:
    depends_on_role = needs.effects & {Effect.INSTALLS_SITE, Effect.CREATES_ROLES, Effect.REWINDS_DATA}
    if not depends_on_role and not any(map(needs.is_refused_by, ANY_SITE)):
        return  # without waiting for nodes that may hang
    context = opening.context
    queries = {host: [site_fact(context)] for host in context.db_names if host in opening.hosts}
    state = site_report(context, query_hosts(opening.hosts, queries, retry_all=False))
    if not (state and state.paired):
        _check_new_pair(opening, needs)
    elif state.fenced:
        _check_at_fenced_site(opening, needs)
    elif state.standby:
        _check_at_standby(opening, needs)
    else:
        _check_at_source(opening, needs)


def _check_at_fenced_site(opening: OpeningSession, needs: Needs) -> None:
    inventory = opening.context.inventory
    if needs.is_refused_by(Situation.FENCED_SITE):
        raise Refused(
            f"site {site_name(inventory)} is fenced",
            hint=format_kbpg_command(inventory.path, "site", "rejoin"),
        )


def _check_at_standby(opening: OpeningSession, needs: Needs) -> None:
    inventory = opening.context.inventory
    if needs.is_refused_by(Situation.STANDBY_SITE):
        raise Refused(
            f"site {site_name(inventory)} is the standby",
            hint=f"run kbpg {opening.command} on the source, with -i {peer_of(inventory).path}",
        )


def _check_at_source(opening: OpeningSession, needs: Needs) -> None:
    if Effect.CREATES_ROLES in needs.effects:
        require_rules_at_standby(opening)
    if Effect.REWINDS_DATA in needs.effects:
        command = format_kbpg_command(peer_of(opening.context.inventory).path, "site", "rejoin")
        opening.report(
            f"notice: after a restore of the whole cluster or its undo, the standby needs {command}"
        )


@dataclass(frozen=True)
class _PeerState:
    """The defaults describe a site that was not queried."""

    can_be_cloned: bool = False
    system_identifiers: frozenset[str] = frozenset()
    connection_errors: tuple[str, ...] = ()


def _check_new_pair(opening: OpeningSession, needs: Needs) -> None:
    """Empty hosts need a source to clone, and an existing cluster must not be paired with an unrelated one."""
    context = opening.context
    peer = peer_of(context.inventory)
    node = NodeFact(context.inventory.ports.patroni)
    queries = (node, *dict.fromkeys(fact for _, fact in initialization_facts(context)))
    facts = opening.make_runtime().refresh_facts(dict.fromkeys(context.db_names, queries))
    is_empty = not is_cluster_initialized(context, facts)
    peer_state = _read_peer(opening) if Effect.INSTALLS_SITE in needs.effects else _PeerState()
    if is_empty and not peer_state.can_be_cloned and needs.is_refused_by(Situation.EMPTY_SITE):
        raise Refused(
            f"empty hosts with `site:` can only become the standby, and site {site_name(peer)} must be ready for it",
            detail=peer_state.connection_errors,
            hint=f"run {format_kbpg_command(peer.path, 'apply-all')} first; "
            "to install or recover the first site, remove `site:`",
        )
    if len(_system_identifiers(context, facts) | peer_state.system_identifiers) > 1:
        raise Refused(
            f"site {site_name(peer)} runs another cluster: the system identifiers differ",
            hint="a standby must be installed on empty hosts",
        )


def _read_peer(opening: OpeningSession) -> _PeerState:
    peer = peer_of(opening.context.inventory)
    names = [host.name for host in peer.db]
    with open_session(
        peer_options(opening.options, peer), "site", READ_RESPONSIVE_HOSTS, only=names
    ) as session:
        queries = (NodeFact(peer.ports.patroni), site_fact(session.context))
        facts = query_hosts(session.hosts, dict.fromkeys(session.hosts, queries))
    report = site_report(session.context, facts)
    return _PeerState(
        can_be_cloned=report is not None and report.writable and report.paired,
        system_identifiers=_system_identifiers(session.context, facts),
        connection_errors=tuple(error.message for error in session.unreachable.values()),
    )


def _system_identifiers(context: Context, facts: Facts) -> frozenset[str]:
    fact = NodeFact(context.inventory.ports.patroni)
    nodes = (facts.get_or_none(fact, name) for name in context.db_names)
    return frozenset(node.system_identifier for node in nodes if node and node.system_identifier)
