"""Make a fenced or outdated site the standby with a new clone, and keep its data until the user discards it."""

from dataclasses import replace

from kbpg.capabilities.sites.cluster import TIMEOUT, SiteCluster
from kbpg.capabilities.sites.state import site_fact
from kbpg.cluster.clone_size import require_disk_space
from kbpg.cluster.replicas import DirectorySpaceFact, ReplicaState
from kbpg.common.errors import NotConverged, Refused
from kbpg.common.phases import Begins, Phase, Progress
from kbpg.engine.model import Runtime
from kbpg.engine.run import Run
from kbpg.inventory.topology import SiteRole
from kbpg.operations.reinit import await_streaming
from kbpg.operations.split_brain import DIVERGED_SUFFIX
from kbpg.operations.tablespaces import FILE_OPERATION_TIMEOUT, clear_tablespaces, read_tablespace_locations
from kbpg.services.docker import signal_container_command
from kbpg.services.files import directory_timestamp
from kbpg.services.layout import PATRONI, host_paths
from kbpg.services.missing_data import require_volumes_mounted
from kbpg.services.patroni import NodeFact
from kbpg.services.state_file import is_plain_name
from kbpg.steps import PATRONI as PATRONI_STEP
from kbpg.steps.selection import StageId, select_stages

_MOVE = '[ ! -e "$0" ] || { mv -T "$0" "$1" && sync -d "${1%/*}"; }'


class SiteRejoinPhase(Phase):
    """The site's consensus store holds the state: `rejoining`, then `cloning`."""

    STOP = Begins("stopping PostgreSQL at site {name}")
    MOVE_DATA = Begins()
    CLONE = Begins("cloning site {source}")
    CONFIRM = Begins()


def needs_clone(own: SiteCluster) -> bool:
    state = own.read_state()
    if state.role == SiteRole.SOURCE:
        raise Refused(
            f"site {own.name} is the source, and its data is never replaced",
            hint="if the other site was promoted, repair the network between them: this one then fences itself",
        )
    return state.fenced or not (state.streaming or state.cloning)


def check_source(own: SiteCluster, source: SiteCluster) -> str:
    """Return its primary. Raises `Refused` unless that accepts writes, and belongs to this cluster."""
    theirs = source.read_state()
    ours = own.read_state()
    if not theirs.writable or theirs.role != SiteRole.SOURCE:
        raise Refused(
            f"site {source.name} has no primary, so site {own.name} may have the best remaining data",
            hint=source.command("diagnose"),
        )
    if theirs.identifier != ours.identifier:
        raise Refused(
            f"the sites have different system identifiers: {ours.identifier} and {theirs.identifier}"
        )
    return source.await_writable()


def rejoin(own: SiteCluster, source: SiteCluster, *, may_clone: bool) -> str:
    """Return the standby leader. Repeating it after an interruption or a success is safe."""
    runtime = own.runtime
    primary = check_source(own, source)
    progress = Progress(runtime.report)
    if may_clone and needs_clone(own):
        first = _first_promotable(own)
        _require_ready(own)
        _require_disk_space(own, source, primary)
        _update_passwords(runtime)
        progress.begin(SiteRejoinPhase.STOP, name=own.name)
        recorded = own.read_state().rejoining
        stamp = recorded if is_plain_name(recorded) else directory_timestamp()
        own.record(rejoining=stamp)
        tablespaces = read_tablespace_locations(source.runtime, primary)
        for name in runtime.context.db_names_within_limit:
            progress.begin(SiteRejoinPhase.MOVE_DATA)
            _move_data_aside(runtime, name, stamp, tablespaces)
        progress.begin(SiteRejoinPhase.CLONE, source=source.name)
        cleared = dict.fromkeys(("rejoining", "superseded_by", "releasing", "expects"))
        own.patch(own.standby_patch(cloning=first, **cleared))
    progress.begin(SiteRejoinPhase.CONFIRM)
    leader = own.await_streaming()
    own.record(cloning=None)
    for name in (each for each in runtime.context.db_names_within_limit if each != leader):
        await_streaming(runtime, name)
    return leader


def _first_promotable(own: SiteCluster) -> str:
    """The inventory's first db host may be lost or, during an upgrade, belong to the other cluster."""
    context = own.runtime.context
    for name in context.topology.promotable:
        if name in context.scope:
            return name
    raise Refused(
        f"site {own.name} has lost every node that could become its leader",
        hint=f"give up its data with {own.command('destroy', '--with-data')}, then run {own.command('apply-all')}",
    )


def _require_ready(own: SiteCluster) -> None:
    """A node that is left out would be rewound later, and lose the data that is to be kept."""
    own.require_not_paused()
    reports = own.reports()
    for name in own.runtime.context.db_names_within_limit:
        if name not in reports:
            raise Refused(f"Patroni on {name} is not responding", hint=own.command("diagnose"))
    require_volumes_mounted(
        own.runtime, own.runtime.context.db_names_within_limit, "rejoin", "commits that the other site lacks"
    )
    own.runtime.poll(TIMEOUT / 10).until(lambda: own.read_state().peer_writable)
    if not own.read_state().peer_writable:
        raise Refused(
            f"site {own.name} cannot reach the other site's primary", hint="check the network between them"
        )


def _require_disk_space(own: SiteCluster, source: SiteCluster, primary: str) -> None:
    def used_and_free(runtime: Runtime, host: str) -> tuple[int, int]:
        paths = host_paths(runtime.context)
        fact = DirectorySpaceFact(paths.data_mount, paths.pgdata)
        return runtime.refresh_facts({host: (fact,)}).get(fact, host)

    size, _ = used_and_free(source.runtime, primary)
    then = f"run this again; or give up this site's data: {own.command('destroy', '--with-data')}, then apply-all"
    for name in own.runtime.context.db_names_within_limit:
        seen = ReplicaState(name, (primary,), leader_size=size, free=used_and_free(own.runtime, name)[1])
        require_disk_space(own.runtime, seen, keep=True, then=then, source=source.runtime)


def _update_passwords(runtime: Runtime) -> None:
    """They may have been rotated while this site was down."""
    step = replace(
        PATRONI_STEP, stages=lambda context: select_stages(PATRONI_STEP.stages(context), [StageId.FILES])
    )
    if Run(runtime.context, runtime.hosts, runtime.controller, watched=False).apply([step]).has_failures:
        raise NotConverged("could not update Patroni's configuration files", hint="kbpg diagnose")
    for name in runtime.context.db_names_within_limit:
        runtime.hosts[name].run(signal_container_command(PATRONI, "HUP"))


def _move_data_aside(runtime: Runtime, name: str, stamp: str, tablespaces: list[str]) -> None:
    inventory = runtime.context.inventory
    host = runtime.hosts[name]
    path = host_paths(runtime.context).pgdata
    if not (
        runtime.wait_for(site_fact(runtime.context), name, TIMEOUT, lambda report: report.rejoining == stamp)
        and runtime.wait_for(
            NodeFact(inventory.ports.patroni), name, TIMEOUT, lambda node: node.state == "stopped"
        )
    ):
        raise NotConverged(f"PostgreSQL on {name} has not stopped", hint="run the same command again")
    aside = f"{path}{DIVERGED_SUFFIX}{stamp}"
    host.run(["sh", "-c", _MOVE, path, aside])
    clear_tablespaces(
        host,
        aside,
        tablespaces,
        inventory.postgresql.mounts,
        version=inventory.versions.postgresql,
        keep=True,
    )


def list_kept_data(runtime: Runtime) -> dict[str, list[str]]:
    """Return the kept data directories by host, each after its kept tablespaces."""
    kept = {}
    for name in runtime.context.db_names_within_limit:
        host = runtime.hosts[name]
        mount = host_paths(runtime.context).data_mount
        found = host.run(
            ["find", f"{mount}/", "-maxdepth", "1", "-name", f"pgdata{DIVERGED_SUFFIX}*", "-print0"]
        )
        if directories := sorted(found.stdout.split("\0")[:-1]):
            links = [f"{each}/pg_tblspc" for each in directories]
            found = host.run(
                ["find", *links, "-maxdepth", "1", "-lname", f"/*{DIVERGED_SUFFIX}*", "-printf", "%l\\0"],
                check=False,
            )
            kept[name] = [*found.stdout.split("\0")[:-1], *directories]
    return kept


def discard(runtime: Runtime, kept: dict[str, list[str]]) -> None:
    for name, paths in kept.items():
        runtime.hosts[name].run(["rm", "-rf", "--", *paths], timeout=FILE_OPERATION_TIMEOUT)
