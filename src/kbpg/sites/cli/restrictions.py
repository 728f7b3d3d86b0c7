"""Refuse, before any change, the commands that do not fit a site's role."""

from __future__ import annotations

from kbpg.cli.session_setup import peer_options
from kbpg.errors import Refused
from kbpg.health.batch import query_hosts
from kbpg.local import format_kbpg_command
from kbpg.resources.identity import initialization_facts, is_cluster_initialized
from kbpg.services.patroni import NodeFact
from kbpg.session import READ_FOR_DIAGNOSIS, open_session
from kbpg.sites.cli.new_roles import COMMANDS_THAT_CREATE_ROLES, require_rules_at_standby
from kbpg.sites.services.state import SiteReport, peer_of, site_fact, site_name, site_report
from kbpg.workflow import OpeningSession

ALWAYS_ALLOWED = (
    "site",
    "destroy",
    "consensus",
    "pause",
    "resume",
    "reconnect",
    "images load",
    "upgrade",
    "access",
)
"""A fenced site's PgBouncers still admit clients, so they must learn of a revocation."""
NEED_SOURCE = ("backup", "restore", "import", "slots", "drill", "validate", "failover")
INSTALLING = ("apply-all", "step")


def check_command(opening: OpeningSession, doing: str) -> None:
    if doing.startswith(ALWAYS_ALLOWED):
        return
    context, inventory = opening.context, opening.context.inventory
    name, peer = site_name(inventory), peer_of(inventory)
    wanted = {host: [site_fact(context)] for host in context.db_names if host in opening.hosts}
    state = site_report(context, query_hosts(opening.hosts, wanted, patient=False))
    if not (state and state.paired):
        _check_new_pair(opening, doing)
    elif state.fenced:
        raise Refused(f"site {name} is fenced", hint=format_kbpg_command(inventory.path, "site", "rejoin"))
    elif state.standby and doing.startswith(NEED_SOURCE):
        raise Refused(
            f"site {name} is the standby", hint=f"run kbpg {doing} on the source, with -i {peer.path}"
        )
    elif not state.standby and doing.startswith(COMMANDS_THAT_CREATE_ROLES):
        require_rules_at_standby(opening)
    elif doing == "restore":
        command = format_kbpg_command(peer.path, "site", "rejoin")
        opening.say(f"notice: after a restore of the whole cluster or its undo, the standby needs {command}")


def _check_new_pair(opening: OpeningSession, doing: str) -> None:
    """Empty hosts need a source to clone, and an existing cluster must not be paired with an unrelated one."""
    context, peer = opening.context, peer_of(opening.context.inventory)
    node = NodeFact(context.inventory.ports.patroni)
    wanted = (node, *dict.fromkeys(fact for _, fact in initialization_facts(context)))
    facts = opening.make_site().refresh_facts(dict.fromkeys(context.db_names, wanted))
    empty, installing = not is_cluster_initialized(context, facts), doing.startswith(INSTALLING)
    theirs, identifiers, errors = _read_peer(opening) if installing else (None, set[str](), [])
    if empty and not (theirs and theirs.writable and theirs.paired):
        raise Refused(
            f"empty hosts with `site:` can only become the standby, and site {site_name(peer)} must be ready for it",
            detail=errors,
            hint=f"run {format_kbpg_command(peer.path, 'apply-all')} first; "
            "to install or recover the first site, remove `site:`",
        )
    identifiers |= {
        found.system_identifier for name in context.db_names if (found := facts.get_or_none(node, name))
    }
    if len(identifiers - {""}) > 1:
        raise Refused(
            f"site {site_name(peer)} runs another cluster: the system identifiers differ",
            hint="a standby must be installed on empty hosts",
        )


def _read_peer(opening: OpeningSession) -> tuple[SiteReport | None, set[str], list[str]]:
    """Return its report, its nodes' system identifiers, and why hosts are unreachable."""
    inventory = opening.context.inventory
    names, node = [host.name for host in peer_of(inventory).db], NodeFact(peer_of(inventory).ports.patroni)
    with open_session(
        peer_options(opening.options, peer_of(inventory)), "site", READ_FOR_DIAGNOSIS, only=names
    ) as session:
        facts = query_hosts(session.hosts, dict.fromkeys(session.hosts, (node, site_fact(session.context))))
    identifiers = {found.system_identifier for name in names if (found := facts.get_or_none(node, name))}
    return (
        site_report(session.context, facts),
        identifiers,
        [error.message for error in session.unreachable.values()],
    )
