"""Stop PostgreSQL behind the back of a paused Patroni, set its data aside, and keep a troubled node out."""

import shlex
from contextlib import suppress

from kbpg.capabilities.backup.services.restore_state import Cutover
from kbpg.cluster.patroni_change import wake_patroni
from kbpg.common.errors import HostError
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.checkpointer import stop_patroni_container
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, POSTGRES_RUNNING_TEST, host_paths
from kbpg.services.patroni import read_node


def stop_postgres_command(mode: str) -> list[str]:
    return [
        *("docker", "exec", PATRONI, "sh", "-c"),
        f'({POSTGRES_RUNNING_TEST}) || {{ echo "PostgreSQL is not running" >&2; exit 1; }}; '
        f"exec pg_ctl stop --mode={mode} --wait --timeout={PATRONI_STOP_TIMEOUT}",
    ]


def stop_postgres(host: Writer, mode: str, *, check: bool = False) -> bool:
    return host.run(stop_postgres_command(mode), timeout=PATRONI_STOP_TIMEOUT + 30, check=check).ok


def stop_replica(runtime: Runtime, name: str) -> None:
    """Stop a replica so that its data directory can be moved. Raises `HostError`.

    Even a paused Patroni restarts a replica that it finds shutting down, because it cannot read primary_conninfo
    (`Ha.follow`). So the shutdown is immediate, and counts only once Patroni reports `stopped`.
    """
    host = runtime.hosts[name]
    for _ in runtime.poll(PATRONI_STOP_TIMEOUT, each=[name]):
        stop_postgres(host, "immediate")
        with suppress(HostError):
            wake_patroni(runtime.context, host)
        if (status := read_node(runtime, name)) and status.state == "stopped":
            return
    raise HostError(name, "PostgreSQL did not stop", hint=f"kbpg logs --host {name} patroni")


def stop_patroni(runtime: Runtime, name: str) -> bool:
    """Stop Patroni, so that resuming the others leaves this node's data alone. Return whether it worked."""
    if name in runtime.hosts:
        with suppress(HostError):
            stop_patroni_container(runtime, name)
            runtime.report(
                f"{name}: stopped Patroni to protect its data, until kbpg apply-all finishes the restore"
            )
            return True
    return False


_POSTGRES_STATE_COMMAND = f"{POSTGRES_RUNNING_TEST} && echo runs || echo stopped"
_SET_ASIDE = f"""\
[ -e "$2" ] && exit 0
if [ -e "$1/postmaster.pid" ] && [ "$(docker inspect -f '{{{{.State.Running}}}}' {PATRONI} 2>&1)" != false ]; then
    said=$(docker exec {PATRONI} sh -c {shlex.quote(_POSTGRES_STATE_COMMAND)}) || exit
    [ "$said" = stopped ] || {{ echo "PostgreSQL is still running" >&2; exit 1; }}
fi
mv -T "$1" "$2" && sync -d "${{2%/*}}"
"""


def move_data_aside_command(pgdata: str, stamp: str) -> list[str]:
    """Return the idempotent command that moves the data of a stopped primary aside, unchanged.

    Clients are waiting, so the host's shell does it: the backup agent would take 0.3 s to start.
    """
    return ["sh", "-c", _SET_ASIDE, "set-aside", pgdata, f"{pgdata}.before-{stamp}"]


def is_old_data_set_aside(runtime: Runtime, change: Cutover) -> bool:
    aside = f"{host_paths(runtime.context).pgdata}.before-{change.stamp}"
    return runtime.hosts[change.leaving].run(["test", "-e", aside], check=False).ok
