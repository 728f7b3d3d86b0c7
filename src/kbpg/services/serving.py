"""Which cluster serves clients while the db hosts form two."""

from __future__ import annotations

from kbpg.capabilities import CAPABILITIES
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts


def serving_context(context: Context, facts: Facts) -> Context:
    """Return the context of the cluster that serves clients. `facts` must include the hosts' state files."""
    for each in CAPABILITIES:
        context = each.serving_context(context, facts)
    return context
