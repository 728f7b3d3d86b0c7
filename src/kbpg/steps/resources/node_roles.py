"""The check that a host runs in its role."""

from __future__ import annotations

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Requirement
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.layout import PATRONI
from kbpg.services.node_roles import is_configured_as_voter, patroni_config_fact


class NoVote(Requirement):
    """A replica-only host does not run as a voter. `operations/host_removal.py` sees to that before the steps."""

    id = "patroni:replica only"

    def __init__(self, context: Context) -> None:
        self._config = patroni_config_fact(context)
        self.facts = (self._config, DB_CONTAINERS)

    def problem(self, facts: Facts) -> list[str]:
        if not is_configured_as_voter(facts.get(self._config)) or PATRONI not in facts.get(DB_CONTAINERS):
            return []
        return [
            "this host still has a vote, which only kbpg apply-all without --host takes away",
            "hint: if the cluster is down or being upgraded, keep the host's role for now",
        ]
