"""Explain why PostgreSQL does not start, and which command removes the cause."""

import re
import shlex
from collections.abc import Mapping

from kbpg.engine.model import CLUSTER, Change
from kbpg.health.check import Observation
from kbpg.health.checks.damaged_files import with_stopped_file_remedy
from kbpg.health.finding import step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.services.layout import PATRONI
from kbpg.services.startup_log import startup_error
from kbpg.steps.resources.parameter_recovery import StartupParameters, unapplied_parameters_fact

_PARAMETERS_BY_TOPIC = {
    "shared memory": "huge_pages huge_page_size shared_buffers shared_memory_type",
    "could not access file": "shared_preload_libraries",
    "cipher": "ssl_ciphers",
}
"""For errors that do not name their parameter."""
_BAD_OVERRIDE = re.compile(r'postgresql[.]auto[.]conf" line (\d+)')
"""Patroni does not rewrite this file, and ALTER SYSTEM needs a running server."""


def observe_start_failure(snapshot: Snapshot, host: str) -> Observation | None:
    error = startup_error(snapshot.container_log(host, PATRONI))
    if not error:
        return None
    remedy = f"{{kbpg}} logs --host {host} patroni"
    repair = None
    names = _suspected_parameters(snapshot, " ".join(error).lower())
    changes = [found.change for _, found in snapshot.drifted_resources(StartupParameters) if found.change]
    if lines := sorted(set(_BAD_OVERRIDE.findall(" ".join(error)))):
        edits = ";".join(f"{number}s/^/#/" for number in lines)
        file = shlex.quote(f"{snapshot.paths.pgdata}/postgresql.auto.conf")
        remedy = snapshot.format_ssh_command(host, f'sed -i "{edits}" {file}')
    elif any(not names or {*names} & {*change.changed_keys()} or _removes_any(change) for change in changes):
        remedy = "{kbpg} apply-all"
        will, risk = "set the inventory's parameters", "the other nodes may be restarted, one at a time"
        repair = step_repair("02", CLUSTER, will, risk)
    elif names:
        remedy = f"{{kbpg}} config unset {shlex.join(names)}"
    seen = Observation(host, f"PostgreSQL does not start: {error[0]}", tuple(error), remedy, repair=repair)
    return with_stopped_file_remedy(snapshot, seen, " ".join(error))


def _removes_any(change: Change) -> bool:
    return isinstance(change.want, Mapping) and any(name not in change.want for name in change.changed_keys())


def _suspected_parameters(snapshot: Snapshot, error: str) -> list[str]:
    """Return the inventory's parameters that no running node has applied, or else those that the error points to."""
    own = snapshot.inventory.postgresql.parameters
    fact = unapplied_parameters_fact(snapshot.context)
    rows = [
        row for name in snapshot.connected_db_hosts for row in snapshot.facts.get_or_none(fact, name) or ()
    ]
    related = " ".join(names for topic, names in _PARAMETERS_BY_TOPIC.items() if topic in error)
    unapplied = [name for name in own if any(row[0] == name for row in rows)]
    return unapplied or [name for name in own if name in (related or error)]
