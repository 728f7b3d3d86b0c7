"""Keep a planned switchover from interrupting pg_rewind, which would leave its target unusable."""

from kbpg.cluster.node_progress import NodeProgress
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.services.layout import REWIND_USER
from kbpg.services.sql_facts import RowsFact

TIMEOUT = 60.0
"""Seconds without progress of pg_rewind."""
_CLIENTS = f"select distinct host(client_addr) from pg_stat_activity where usename = '{REWIND_USER}'"  # noqa: S608


def rewind_clients_fact(context: Context) -> RowsFact:
    return RowsFact(context.superuser_login(), "rewinds", _CLIENTS, live=True)


def await_rewinds(runtime: Runtime, primary: str) -> None:
    """Wait until no pg_rewind reads from `primary`. Raises `Refused` if one stalls."""
    fact = rewind_clients_fact(runtime.context)
    names = ""
    hosts = {str(host.address): host.name for host in runtime.context.inventory.db}
    progress = NodeProgress(runtime, runtime.context.db_names, TIMEOUT)
    for _ in runtime.poll(each=[primary], over=progress.has_stalled):
        rows = runtime.read(fact, primary)
        if not rows:
            return
        if not names:
            names = ", ".join(hosts.get(address, str(address)) for (address,) in rows)
            runtime.report(f"waiting for pg_rewind on {names}")
    raise Refused(
        f"pg_rewind on {names} is still reading from {primary}; if interrupted, the node needs a new base backup",
        hint="try again when kbpg status shows it streaming",
    )
