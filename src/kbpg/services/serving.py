"""Which cluster serves clients while the db hosts form two."""

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.services.consensus_record import record_facts, with_installed_store
from kbpg.services.hooks import ServiceHooks
from kbpg.services.locked_roles import with_locked_roles
from kbpg.services.state_file import UPGRADE_STATE


def serving_context(context: Context, facts: Facts) -> Context:
    """Return the context of the cluster that serves clients. `facts` must include the hosts' state files."""
    for hooks in context.capabilities.hooks(ServiceHooks):
        context = hooks.serving_context(context, facts)
    return context


def effective_context_facts(context: Context) -> tuple[Fact[object], ...]:
    return (*record_facts(context), UPGRADE_STATE.fact(context))


def effective_context(context: Context, facts: Facts) -> Context:
    """Return the serving cluster's context, with its consensus store and locked roles; the same object if it has."""
    context = with_installed_store(with_locked_roles(context, facts), facts)
    return context if context.sibling else serving_context(context, facts)
