"""Stop PostgreSQL behind the back of a paused Patroni, and keep a troubled node out of a cutover."""

from __future__ import annotations

from contextlib import suppress

from kbpg.cluster.patroni_change import wake_patroni
from kbpg.engine.model import Site
from kbpg.errors import HostError
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT
from kbpg.services.patroni import NodeFact

# After a power loss postmaster.pid is stale, and its pid may now belong to a Patroni thread
POSTGRES_RUNNING_TEST = (
    'exec 2>/dev/null; [ "$(cat "/proc/$(head -n 1 "$PGDATA/postmaster.pid")/comm")" = postgres ]'
)


def stop_postgres_command(mode: str) -> list[str]:
    return [
        *("docker", "exec", PATRONI, "sh", "-c"),
        f'({POSTGRES_RUNNING_TEST}) || {{ echo "PostgreSQL is not running" >&2; exit 1; }}; '
        f"exec pg_ctl stop --mode={mode} --wait --timeout={PATRONI_STOP_TIMEOUT}",
    ]


def stop_replica(site: Site, name: str) -> None:
    """Stop a replica so that its data directory can be moved. Raises `HostError`.

    Even a paused Patroni restarts a replica that it finds shutting down, because it cannot read primary_conninfo
    (`Ha.follow`). So the shutdown is immediate, and counts only once Patroni reports `stopped`.
    """
    host, node = site.hosts[name], NodeFact(site.context.inventory.ports.patroni)
    for _ in site.poll(PATRONI_STOP_TIMEOUT, each=[name]):
        host.run(stop_postgres_command("immediate"), timeout=PATRONI_STOP_TIMEOUT + 30, check=False)
        with suppress(HostError):
            wake_patroni(site.context, host)
        if (
            status := site.refresh_facts({name: (node,)}).get_or_none(node, name)
        ) and status.state == "stopped":
            return
    raise HostError(name, "PostgreSQL did not stop", hint=f"kbpg logs {name} patroni")


def stop_patroni(site: Site, name: str) -> bool:
    """Stop Patroni, so that resuming the others leaves this node's data alone. Return whether it worked."""
    if name in site.hosts:
        with suppress(HostError):
            argv = ["docker", "stop", "--time", str(PATRONI_STOP_TIMEOUT), PATRONI]
            site.hosts[name].run(argv, timeout=PATRONI_STOP_TIMEOUT + 60)
            site.say(
                f"{name}: stopped Patroni to protect its data, until kbpg apply-all finishes the restore"
            )
            return True
    return False
