"""The soak event that moves the data between the two file systems of each lab host."""

from functools import partial
from random import Random

from kbpg.common.errors import KbpgError
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.state import Soak
from kbpg.engine.transport.host import Writer
from kbpg.operations.data_copy import remove_copier
from kbpg.services.layout import host_paths

ROOT_VOLUME = "/"
SPARE_VOLUME = "/var/lib/docker"
"""A lab host ignores /etc/fstab when it boots. Only these two are mounted again after a power loss."""

# `move-data` accepts only a volume that is listed
_LIST_IN_FSTAB_SCRIPT = (
    'entry="$1 $1 none bind,nofail"; grep -qsxF "$entry" /etc/fstab || echo "$entry" >>/etc/fstab'
)
_REMOVE_UNUSED_COPIES_SCRIPT = """
set -e
data=$1
test -s "$data/pgdata/PG_VERSION" || { echo "$data has no data, so its copies are kept" >&2; exit 1; }
for copy in "$data".old-* "${2%/}"/kbpg-data-* "${3%/}"/kbpg-data-*; do
  [ "$copy" -ef "$data" ] || rm -rf "$copy"
done
"""


def move_to_other_volume(soak: Soak, random: Random) -> str:
    """The data stays there for the next events. An interrupted move may have left the hosts on different volumes."""
    names = soak.drill_cluster.context.db_names
    volume = SPARE_VOLUME if _read_data_volume(soak, names[0]) == ROOT_VOLUME else ROOT_VOLUME
    _remove_unused_copies(soak)
    list_in_fstab = ["sh", "-c", _LIST_IN_FSTAB_SCRIPT, "kbpg-drill", volume]
    for name in names:
        soak.drill_cluster.links.call_on_host(name, lambda host: host.run(list_in_fstab))
    soak.kbpg("move-data", "--to", volume)
    if unmoved := [name for name in names if _read_data_volume(soak, name) != volume]:
        raise KbpgError(f"move-data succeeded, but the data of {', '.join(unmoved)} is not on {volume}")
    cluster.await_healthy(soak.drill_cluster)
    checks.check_live_rows(soak)
    _remove_unused_copies(soak)
    return f"to {volume}"


def _read_data_volume(soak: Soak, name: str) -> str:
    resolve = ["realpath", host_paths(soak.drill_cluster.context).data_mount]
    path = soak.drill_cluster.links.call_on_host(name, lambda host: host.run(resolve)).stdout
    return SPARE_VOLUME if path.startswith(f"{SPARE_VOLUME}/") else ROOT_VOLUME


def _remove_unused_copies(soak: Soak) -> None:
    """Call this only while the cluster is healthy."""
    context = soak.drill_cluster.context
    remove = partial(_remove_unused_copies_on_host, host_paths(context).data_mount)
    for name in context.db_names:
        soak.drill_cluster.links.call_on_host(name, remove)


def _remove_unused_copies_on_host(data: str, host: Writer) -> None:
    remove_copier(host)  # that of a killed move may still be writing
    host.run(["sh", "-c", _REMOVE_UNUSED_COPIES_SCRIPT, "kbpg-drill", data, ROOT_VOLUME, SPARE_VOLUME])
