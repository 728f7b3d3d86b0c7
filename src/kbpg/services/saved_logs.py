"""Save the log of a container that kbpg replaces or removes.

Docker deletes a log together with its container. So the old container is only renamed, which is instant while clients
wait for its replacement. Once that is running, a background job on the host compresses the log and removes the old
container. Until then the log is read from the renamed container, even if the host went down in between.
"""

import contextlib
from collections.abc import Iterator

from kbpg.common.errors import HostError
from kbpg.common.local import load_host_script
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.checkpointer import stop_patroni_container
from kbpg.services.docker_logs import DOCKER_LOGS_FUNCTION
from kbpg.services.layout import PATRONI, host_paths

MAX_TOTAL_BYTES = 100_000_000
"""Total bytes of saved logs per host; the oldest are deleted first. 100 MB of PostgreSQL log compress to 6 MB."""
MIN_FREE_BYTES = 1_000_000_000
"""Bytes that must be free for a log to be saved: PostgreSQL's data is on the same disk."""
MAX_LINES = 2_000_000
"""Lines saved per log. kbpg's own containers keep fewer, but an adopted one may have more."""
RETIRED_PREFIX = "kbpg-former-"  # also in templates/host/save-logs.sh and logs.sh, and the log shipper
"""A container whose log is waiting to be saved is named with this prefix, its old name and the time."""

# Docker must never restart it: two PostgreSQL servers must not share a data directory. A container that cannot be
# stopped or renamed is removed together with its log.
_STOP_AND_RENAME = f"""\
docker stop --time "$2" "$1" && docker update --restart=no "$1" &&
  docker rename "$1" "{RETIRED_PREFIX}$1-$(date -u +%Y%m%dT%H%M%S.%N | cut -c-19)Z" && exit
docker rm --force "$1"
"""
_SAVE_LOGS = DOCKER_LOGS_FUNCTION + load_host_script("save-logs.sh")
_RUN_IN_BACKGROUND = """\
setsid timeout 900 nice -n 19 sh -c "$@" >/dev/null 2>&1 </dev/null &
"""


@contextlib.contextmanager
def remove_container_keeping_log(runtime: Runtime, container: str, seconds: int) -> Iterator[None]:
    """Stop and rename a container before the block, and save its log afterwards, even if the block raises.

    The container gets `seconds` to stop cleanly, Patroni's also the time for its checkpoint. Its data is kept.
    Raises `HostError` if it could not be removed.
    """
    if container == PATRONI and seconds:
        stop_patroni_container(runtime, runtime.place, check=False)
    script = ["sh", "-c", _STOP_AND_RENAME, "kbpg-take-away", container, str(seconds)]
    runtime.host.run(script, timeout=seconds + 30)
    try:
        yield
    finally:
        # An unreachable host is reported elsewhere
        with contextlib.suppress(HostError):
            words = (
                host_paths(runtime.context).saved_logs_dir,
                str(MAX_TOTAL_BYTES),
                str(MIN_FREE_BYTES),
                str(MAX_LINES),
            )
            runtime.host.run(
                ["sh", "-c", _RUN_IN_BACKGROUND, "kbpg-pack-logs", _SAVE_LOGS, "kbpg-pack-logs", *words],
                check=False,
            )


def remove_retired_containers(host: Writer) -> None:
    """Remove the renamed containers whose logs have not been saved yet, together with their logs."""
    argv = ["docker", "ps", "--all", "--quiet", "--filter", f"name={RETIRED_PREFIX}"]
    if found := host.run(argv, check=False).stdout.split():
        # Docker refuses if the background job is already removing one
        host.run(["docker", "rm", "--force", "--volumes", *found], check=False)
