"""What a switchover would lose because it is not replicated: unlogged data, and settings made with ALTER SYSTEM."""

from collections import Counter

from kbpg.cluster import unlogged
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.services.alter_system import describe_overrides, overrides_fact, parse_overrides


def switchover_warnings(runtime: Runtime) -> list[str]:
    return [*unlogged.switchover_warning(runtime), *_override_warning(runtime)]


def _override_warning(runtime: Runtime) -> list[str]:
    """A setting that all candidates have stays in effect, unless the other site takes over."""
    context = runtime.context
    nodes = context.topology.promotable
    fact = overrides_fact(context)
    facts = runtime.refresh_facts(dict.fromkeys(nodes, (fact,)))
    overrides = [each for name in nodes for each in parse_overrides(name, facts.get_or_none(fact, name))]
    if not context.inventory.site:
        copies = Counter((each.name, each.value) for each in overrides)
        overrides = [each for each in overrides if copies[each.name, each.value] < len(nodes)]
    if not overrides:
        return []
    lines = describe_overrides(overrides, format_kbpg_command(context.inventory.path))
    return [
        "warning: ALTER SYSTEM affects only one node, so a switchover can change these settings:",
        *(f"  {line}" for line in lines),
    ]
