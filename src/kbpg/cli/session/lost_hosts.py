"""Let an operation finish without a lost host, which can be installed only afterwards."""

from collections.abc import Mapping
from dataclasses import replace

from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import HostError
from kbpg.engine.context import Scope
from kbpg.engine.transport.connect import raise_if_unreachable
from kbpg.services.installed_certificates import certificate_facts, empty_hosts


def without_lost_hosts(opening: OpeningSession, unreachable: Mapping[str, HostError]) -> OpeningSession:
    """Leave out the hosts that are empty, and the unreachable ones that `--without` names.

    Raises `KbpgError` for any other unreachable host, which may still be running, and would be cut off.
    """
    context = opening.context
    given_up = opening.options.without if any(map(context.inventory.is_db, opening.hosts)) else ()
    required = {name: error for name, error in unreachable.items() if name not in given_up}
    options = " ".join(f"--without {name}" for name in required)
    raise_if_unreachable(required, frozenset(), lambda: [f"if it is lost, continue with {options}"])

    facts = opening.make_runtime().refresh_facts(certificate_facts(context))
    empty = empty_hosts(context, facts)
    remaining = {name: host for name, host in opening.hosts.items() if name not in empty}
    lost = frozenset((*unreachable, *empty))
    if not (lost and remaining):
        return opening
    for name in empty:
        opening.report(f"{name} is not installed, and is left out")
    scope = Scope(frozenset(remaining), lost=lost)
    return replace(opening, context=replace(context, scope=scope), hosts=remaining)
