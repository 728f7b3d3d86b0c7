"""Move a db host to the cluster of another major version: by converting its data, or by cloning that cluster."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from kbpg.capabilities.migration.operations.sides import Sides, apply_stages, apply_step, await_primary
from kbpg.capabilities.migration.services import agent
from kbpg.capabilities.migration.services.state import UpgradePhase
from kbpg.cluster.consensus_members import read_consensus_and_disks
from kbpg.cluster.outage.permit import permit_for_new_cluster
from kbpg.cluster.patroni_change import require_quorum
from kbpg.cluster.replica_drain import draining_replica
from kbpg.common.errors import HostError, Refused
from kbpg.common.local import load_host_script
from kbpg.engine.context import Context
from kbpg.engine.model import CONTROLLER, Placed, Runtime, Stage, Step
from kbpg.engine.transport.host import Writer
from kbpg.on_host.migration.messages import ConversionSettings, Convert, Initialize
from kbpg.services.consensus import member_addresses
from kbpg.services.data_directory import DataFact, ownership_record_path
from kbpg.services.layout import (
    CONTAINER_DATA_PATH,
    OWNER,
    PATRONI,
    PATRONI_STOP_TIMEOUT,
    PGBACKREST,
    PGBACKREST_BACKUP,
    host_paths,
)
from kbpg.services.machine import read_system_info
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.node_package import NODE_ZIP, node_zip
from kbpg.services.node_roles import patroni_config_fact
from kbpg.services.patroni import STRICT_KEY, STRICT_SUSPENDED, UNCONFIRMED_PAUSE_KEY
from kbpg.services.saved_logs import remove_container_keeping_log
from kbpg.steps.images import patroni_image
from kbpg.steps.node import patroni_container_spec, render_patroni_config
from kbpg.steps.resources.container import ONE_OFF_OPTIONS, tmpfs_mount
from kbpg.steps.resources.first_primary import allow_first_primary
from kbpg.steps.resources.identity import claim_record
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.patroni import UNMANAGED_KEYS
from kbpg.steps.selection import StageId

CONVERTER = "kbpg-upgrade"
"""A container with the programs of both versions."""
STAGED = ".staged"
REMOVAL_TIMEOUT = 3600.0
_CONVERT = load_host_script("convert-node.sh")
_EXPORT_PROGRAMS = """
directory=$1 major=$2; shift 2
rm -rf "$directory" && install -d -m 755 "$directory" &&
"$@" tar -C / -c "usr/lib/postgresql/$major" "usr/share/postgresql/$major/." | tar -C "$directory" -x
"""
# The new directory has never been used unless it has replaced the old one. pg_upgrade renames the old pg_control if
# the two share their files; otherwise the old directory is kept
_TIDY_UP = """
if [ -e "$1.upgraded" ]; then [ -e "$1" ] || mv -T "$1.upgrading" "$1" || exit
  if [ -e "$1.upgraded/global/pg_control" ]; then mv -T "$1.upgraded" "$1.previous"; else rm -rf "$1.upgraded"; fi
elif [ -e "$1/global/pg_control.old" ]; then mv "$1/global/pg_control.old" "$1/global/pg_control"; fi
data=$1; shift
rm -rf "$data.upgrading" "$@" && { [ ! -d "${data%/*}" ] || sync -d "${data%/*}"; }
"""


def _programs_dir(context: Context) -> str:
    return f"{host_paths(context).state_dir}/upgrade-programs"


def _with_conversion_lock(context: Context, *argv: str) -> list[str]:
    """Return a command that waits for a conversion that an interrupted kbpg left running."""
    return ["flock", host_paths(context).data_mount, *argv]


def install_image(runtime: Runtime, hosts: Sequence[str]) -> None:
    """Give these hosts the image of this site's version. It is built if none of them has it."""
    images = Images(PATRONI, [patroni_image(runtime.context)], hosts)
    apply_step(
        runtime, Step(2, "patroni", "", lambda context: [Stage("image", (Placed(CONTROLLER, images),))])
    )


def stop_backup_agent(host: Writer) -> None:
    """Step 07 starts it again, with the image that fits the data."""
    host.run(["docker", "rm", "--force", PGBACKREST, PGBACKREST_BACKUP], check=False)


def new_dynamic_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the old cluster's dynamic configuration for a new one with a single node."""
    kept = {
        key: value for key, value in config.items() if key not in {*UNMANAGED_KEYS, UNCONFIRMED_PAUSE_KEY}
    }
    return kept | STRICT_SUSPENDED if kept.get(STRICT_KEY) else kept


def prepare_conversion(
    old: Runtime, new: Runtime, name: str, config: Mapping[str, Any], *, replica: bool
) -> Callable[[], str]:
    """Do all that is possible while the node is running, and return the function that converts it.

    That returns the LSN up to which a replica has the primary's changes. Both raise `HostError`.
    """
    host = old.hosts[name]
    context = new.context
    paths = host_paths(context)
    programs = _programs_dir(context)
    major = old.context.inventory.versions.postgresql
    once = ["docker", "run", "--pull", "never", *ONE_OFF_OPTIONS]
    in_old_image = [*once, patroni_image(old.context).name]
    host.run(["sh", "-c", _EXPORT_PROGRAMS, "export", programs, str(major), *in_old_image], timeout=600)
    mounts = [
        f"{paths.data_mount}:{CONTAINER_DATA_PATH}:rw",
        *(
            f"{programs}/usr/{part}/postgresql/{major}:/usr/{part}/postgresql/{major}:ro"
            for part in ("lib", "share")
        ),
    ]
    scratch = ["--shm-size=1g", "--tmpfs", tmpfs_mount("/tmp", 256, "1777")]  # noqa: S108 (inside the container)
    volumes = [f"--volume={each}" for each in mounts]
    idle = [patroni_image(context).name, "sleep", "infinity"]
    host.run([*once, "--detach", "--name", CONVERTER, *scratch, *volumes, *idle])
    settings = ConversionSettings(
        old=major,
        new=context.inventory.versions.postgresql,
        superuser=context.credentials.superuser,
        config=new_dynamic_config(config),
        link=context.inventory.has_failover,  # otherwise the old data is the only way back
    )
    agent.call_agent(host, Initialize(settings), CONVERTER)
    record = ownership_record_path(paths.base)
    member = context.inventory.host(name)
    host.write(
        patroni_config_fact(context).path + STAGED,
        render_patroni_config(context, member).encode(),
        owner=OWNER,
        mode=0o600,
    )
    host.write(record + STAGED, claim_record(context), owner="0:0", mode=0o600)
    # The new container needs this file, which a cluster from an earlier kbpg lacks
    host.write(f"{paths.patroni_dir}/{NODE_ZIP}", node_zip(), owner=OWNER, mode=0o600)
    allow_first_primary(new, permit_for_new_cluster(name))
    client = agent.install_agent(host, CONVERTER)
    request = Convert(settings, replica)
    convert = client.command_line(request)
    start = patroni_container_spec(context, member).docker_run_command(read_system_info(new.for_place(name)))
    words = [paths.pgdata, STAGED, patroni_config_fact(context).path, record, shlex.join(convert), *start]
    stop_backup_agent(host)

    def run() -> str:
        argv = ["setsid", "--wait", *_with_conversion_lock(context, "sh", "-c", _CONVERT, "convert", *words)]
        output = host.run(argv, timeout=request.timeout, check=False)
        return client.read_reply(request, output)

    return run


def end_conversion(runtime: Runtime, name: str) -> int:
    """Leave a usable data directory after a conversion, complete or not. Return its major version, or 0."""
    host = runtime.hosts[name]
    context = runtime.context
    paths = host_paths(context)
    host.run(
        _with_conversion_lock(context, "docker", "rm", "--force", "--volumes", CONVERTER),
        timeout=Convert.timeout,
        check=False,
    )
    staged = (patroni_config_fact(context).path + STAGED, ownership_record_path(paths.base) + STAGED)
    host.run(
        ["sh", "-c", _TIDY_UP, "tidy-up", paths.pgdata, _programs_dir(context), *staged],
        timeout=REMOVAL_TIMEOUT,
    )
    fact = DataFact(paths.data_mount)
    return int(fact.parse(host.read([fact])[fact.key]).version or 0)


_PUT_BACK_PREVIOUS = '{ [ ! -e "$1" ] || mv -T "$1" "$2"; } && mv -T "$1.previous" "$1" && sync -d "${1%/*}"'
_SET_ASIDE = '[ ! -e "$1" ] || { mv -T "$1" "$2" && sync -d "${1%/*}"; }'


def return_to_previous_data(runtime: Runtime, name: str, stamp: str) -> None:
    """Start the only db host on its data from before the upgrade, and keep the converted data. Safe to repeat."""
    host = runtime.hosts[name]
    pgdata = host_paths(runtime.context).pgdata
    if host.run(["test", "-e", f"{pgdata}.previous"], check=False).ok:
        stop_backup_agent(host)
        with remove_container_keeping_log(runtime.for_place(name), PATRONI, PATRONI_STOP_TIMEOUT):
            claim_host(runtime, name)
            host.run(["sh", "-c", _PUT_BACK_PREVIOUS, "put-back", pgdata, f"{pgdata}.undone-{stamp}"])
        runtime.report(f"{name}: the converted data is kept in {pgdata}.undone-{stamp}")
    apply_stages(runtime, 2, (StageId.IMAGE, StageId.FILES, StageId.NODES), [name])


def remove_previous_data(runtime: Runtime, name: str) -> None:
    runtime.hosts[name].run(
        ["rm", "-rf", f"{host_paths(runtime.context).pgdata}.previous"], timeout=REMOVAL_TIMEOUT
    )


def start_node(runtime: Runtime, name: str) -> None:
    """Give the host this cluster's files and containers, and wait until it is the primary or streams from it."""
    stages = (StageId.IMAGE, StageId.FILES, StageId.NODES, StageId.CLUSTER_HEALTHY, StageId.IDENTITY)
    apply_stages(runtime, 2, stages, [name])
    if runtime.context.inventory.backup:
        apply_stages(runtime, 7, [StageId.BACKUP_AGENTS], [name])


def claim_host(runtime: Runtime, name: str) -> None:
    """Record that the host's data belongs to this cluster; step 02 adds the system identifier."""
    path = ownership_record_path(runtime.context.inventory.cluster.base_dir)
    runtime.hosts[name].write(path, claim_record(runtime.context), owner="0:0", mode=0o600)


def require_quorum_without(runtime: Runtime, name: str) -> None:
    """Raise `Refused` if stopping Patroni on this host would cost the quorum, and so stop the primary."""
    primary = await_primary(runtime)
    if runtime.context.inventory.topology.is_replica_only(name):
        return
    require_quorum(runtime)
    for _ in runtime.poll(20.0):
        members = read_consensus_and_disks(runtime).responding_members
        status = members.get(primary)
        if status and status.keeps_quorum_without(member_addresses(runtime.context)[name], members.values()):
            return
    raise Refused(f"the quorum would be lost without {name}", hint="bring the other db hosts back first")


def empty_host(runtime: Runtime, name: str, stamp: str, *, keep_data: bool = False) -> None:
    """Stop the host's node, remove its data, and claim it for this cluster. Safe to repeat."""
    host = runtime.hosts[name]
    paths = host_paths(runtime.context)
    stop_backup_agent(host)
    with remove_container_keeping_log(runtime.for_place(name), PATRONI, PATRONI_STOP_TIMEOUT):
        aside = f"{paths.pgdata}.{'undone' if keep_data else 'moved'}-{stamp}"
        host.run(["sh", "-c", _SET_ASIDE, "set-aside", paths.pgdata, aside])
        if keep_data and host.run(["test", "-e", aside], check=False).ok:
            runtime.report(f"{name}: its data is kept in {aside}")
        # Data from before a restore, and the backup agent's state, belong to the version that is left
        stale = 'rm -rf "$1".moved-* "$1".before-* "$1".replica-* "$2"/state/*.json'
        host.run(
            ["sh", "-c", stale, "remove", paths.pgdata, paths.backup_config_dir], timeout=REMOVAL_TIMEOUT
        )
    claim_host(runtime, name)


def move_host(sides: Sides, name: str, major: int, *, keep_data: bool = False) -> None:
    """Replace the host's data with a clone of the cluster of this version. Safe to repeat. Raises `KbpgError`."""
    if name not in sides.hosts:
        raise HostError(name, "is unreachable", hint="bring it back, and run the same command again")
    runtime = sides.runtime(major)
    require_volumes_mounted(runtime, [name], "replace the node's data", "data of the other version")
    install_image(runtime, [name, *runtime.context.db_names])
    found = end_conversion(runtime, name)
    if found != major and (found or name not in runtime.context.db_names):
        await_primary(runtime)
        require_quorum_without(sides.serving, name)
        sides.begin(UpgradePhase.REMOVE_DATA, host=name, major=major)
        # A host that has moved already has such data only if its volume was missing then
        has_reappeared = sides.state.lossy and name in runtime.context.db_names
        with (
            draining_replica(sides.serving, name) if name in sides.serving.context.db_names else nullcontext()
        ):
            empty_host(runtime, name, sides.state.stamp, keep_data=keep_data or has_reappeared)
        sides.begin(UpgradePhase.CLONE)
    if name not in runtime.context.db_names:
        sides.record(sides.state.with_host(name, major))
    sides.update_subscriptions()
    start_node(sides.runtime(major), name)
