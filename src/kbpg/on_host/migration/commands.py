"""The functions that answer the requests of `messages`."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from contextlib import suppress

import psycopg

from kbpg.on_host.migration import (
    UPGRADE,
    comparison_progress,
    cutover,
    ddl_block,
    fence,
    messages,
    obstacles,
    replication,
    resync,
    schema,
    search_path,
    sequences,
    verify,
)
from kbpg.on_host.migration.catalog import list_databases, list_relations
from kbpg.on_host.migration.importing import STAGING, Import
from kbpg.on_host.migration.pg_upgrade import Conversion
from kbpg.on_host.migration.replication import Link
from kbpg.on_host.migration.server import Server
from kbpg.on_host.own_sessions import (
    format_options,
    own_settings,
)
from kbpg.on_host.protocol import AgentError, await_signal, by_command, dispatch


def _exclusive(parameters: messages.Parameters) -> Server:
    server = Server(parameters)
    server.stop_earlier_agents()
    return server


def _upgrade_link(link: messages.UpgradeLink) -> Link:
    databases = {name: name for name in link.databases}
    return Link(UPGRADE, _exclusive(link.source), _exclusive(link.target), databases)


def _analyze(server: Server, database: str, jobs: int = 2) -> None:
    argv = ["vacuumdb", "--analyze-only", f"--jobs={jobs}", f"--dbname={server.conninfo(database)}"]
    done = subprocess.run(
        ["env", f"PGOPTIONS={format_options(own_settings(server.main.major))}", *argv],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise AgentError(f"could not analyze database {database}", done.stderr.splitlines()[-8:])


# --- Upgrade ---


def check_upgrade(request: messages.CheckUpgrade) -> list[messages.Obstacle]:
    primary = Server(request.server)
    return list(obstacles.upgrade_obstacles(primary, request.mode, request.hosts, request.image))


def system_identifier(request: messages.ReadSystemIdentifier) -> str:
    signed = Server(request.server).main.value("select system_identifier from pg_control_system()")
    return str(signed % (1 << 64))


def publish(request: messages.Publish) -> list[str]:
    primary = _exclusive(request.server)
    databases = list_databases(primary)
    for name in databases:
        session = primary.database(name)
        # A database that was restored from the time of an earlier upgrade still has these
        replication.unpublish(session, UPGRADE)
        ddl_block.allow_ddl(session)
        ddl_block.block_ddl(session)
        replication.publish(session, UPGRADE, list_relations(session))
        schema.record_expressions(session, UPGRADE, schema.list_expressions(session, UPGRADE))
    return databases


def initialize(request: messages.Initialize) -> None:
    Conversion(request.settings).initialize()


def convert(request: messages.Convert) -> str:
    conversion = Conversion(request.settings)
    position = ""
    if request.replica:
        _await_patroni_exit()
        position = conversion.promote_replica()
        conversion.upgrade()
    else:
        conversion.upgrade()  # clients are waiting, so this runs while Patroni shuts down
        _await_patroni_exit()
    conversion.replace_data_directory()
    return position


def _await_patroni_exit() -> None:
    """Until it exits, Patroni may write the old cluster's configuration, with its pause, to the data directory.

    Standard input is the output of `docker stop`, which prints the container's name on success (convert-node.sh).
    """
    if not sys.stdin.read():
        raise AgentError("could not stop Patroni")


def subscribe(request: messages.Subscribe) -> None:
    source = Server(request.source)
    target = _exclusive(request.server)
    for name, slot in request.slots.items():
        replication.set_publishing(target.database(name), UPGRADE, not fence.is_fenced(target))
        replication.subscribe(target.database(name), UPGRADE, source.conninfo(name), slot, request.start)


def analyze(request: messages.Analyze) -> None:
    primary = Server(request.server)
    for name in list_databases(primary):
        if primary.database(name).rows("select from pg_extension where extname = 'pg_stat_statements'"):
            primary.database(name).run("alter extension pg_stat_statements update")
        if schema.has_recorded_expressions(session := primary.database(name), UPGRADE):
            schema.record_expressions(session, UPGRADE, schema.list_expressions(session, UPGRADE))
    for name in list_databases(primary):
        _analyze(primary, name)


def verify_upgrade(request: messages.VerifyUpgrade) -> messages.Verified:
    link = _upgrade_link(request.link)
    for pair in link.pairs:
        search_path.copy_to_functions(*pair)
    # A role that still owns objects on the target cannot be dropped there; `verify` names them
    with suppress(psycopg.errors.DependentObjectsStillExist):
        cutover.require_everything_replicated(link)
    return verify.verify(link, skip_checksums=request.skip_checksums)


def stop_following(request: messages.StopFollowing) -> None:
    link = _upgrade_link(request.link)
    if not fence.is_fenced(link.target):
        raise AgentError("the other cluster is open to clients, so its rows are not overwritten")
    for pair in link.pairs:
        search_path.copy_to_functions(*pair)
    verify.require_same_schema(link)
    for _, target in link.pairs:
        replication.set_publishing(target, UPGRADE, False)
        replication.disable(target, UPGRADE)


def resync_upgrade(request: messages.Resync) -> int:
    return resync.resync(_upgrade_link(request.link))


def cut_over(request: messages.CutOver) -> bool:
    return cutover.cut_over(_upgrade_link(request.link), request.seal, await_signal)


def is_open(request: messages.IsOpen) -> bool:
    return not fence.is_fenced(_exclusive(request.server))


def open_cluster(request: messages.OpenCluster) -> None:
    primary = _exclusive(request.server)
    for name in list_databases(primary) if request.skip_sequence_values else ():
        replication.unsubscribe(primary.database(name), UPGRADE)
        sequences.skip_used_values(primary.database(name))
    for name in list_databases(primary):
        replication.set_publishing(primary.database(name), UPGRADE, True)
    fence.unfence(primary)


def close_cluster(request: messages.CloseCluster) -> None:
    primary = _exclusive(request.server)
    fence.fence(primary)
    fence.disconnect_clients(primary, list_databases(primary))


def clean_up(request: messages.CleanUp) -> None:
    """`postgres` comes last, because kbpg looks for leftovers there."""
    primary = _exclusive(request.server)
    fence.unfence(primary)
    for name in reversed(list_databases(primary)):
        session = primary.database(name)
        replication.unsubscribe(session, UPGRADE)
        replication.unpublish(session, UPGRADE)
        ddl_block.allow_ddl(session)


# --- Import ---


def _import(link: messages.ImportLink) -> Import:
    source = Server(link.source, is_external=True)
    return Import(source, Server(link.target), link.into, link.slot, link.keep_roles)


def check_import(request: messages.CheckImport) -> messages.ImportCheck:
    with tempfile.TemporaryDirectory() as directory:
        paths = {}
        for parameter, content in request.files.items():
            with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=directory, delete=False) as file:
                file.write(content)
            paths[parameter] = file.name
        source = Server({**request.source, **paths})
        target = Server(request.target)
        image = messages.Image(target.main.major, request.image_files)
        found = obstacles.import_obstacles(
            source, target, request.into, request.mode, image, keep_roles=request.keep_roles
        )
        return messages.ImportCheck(
            obstacles=list(found),
            size=source.main.value("select pg_database_size(current_database())"),
            read_only=fence.database_settings(source.main, fence.READ_ONLY).get(request.source["dbname"]),
        )


def copy(request: messages.CopyDatabase) -> None:
    work = _import(request.link)
    work.copy(request.jobs, skip_checksums=request.skip_checksums)
    if work.slot:
        _analyze(work.target, STAGING, request.jobs)


def verify_import(request: messages.VerifyImport) -> messages.Verified:
    work = _import(request.link)
    work.target.stop_earlier_agents()
    return work.verify(skip_checksums=request.skip_checksums)


def close_source(request: messages.CloseSource) -> float:
    return _import(request.link).close_source(request.seal, request.read_only)


def reopen_source(request: messages.ReopenSource) -> None:
    work = _import(request.link)
    work.source.stop_earlier_agents()
    work.source.main.run(fence.set_read_only(work.database, request.read_only))


def replace_target(request: messages.ReplaceTarget) -> None:
    work = _import(request.link)
    work.target.stop_earlier_agents()
    if not work.has_no_copy():
        work.replace_target()


def discard_copy(request: messages.DiscardCopy) -> None:
    work = _import(request.link)
    work.target.stop_earlier_agents()
    work.discard_copy()


def clean_source(request: messages.CleanSource) -> None:
    work = _import(request.link)
    work.source.stop_earlier_agents()
    work.clean_source()


HANDLERS = by_command(
    messages.AwaitComparison.handled_by(lambda _: comparison_progress.await_earlier_agent()),
    messages.ForgetComparison.handled_by(lambda _: comparison_progress.forget()),
    messages.CheckUpgrade.handled_by(check_upgrade),
    messages.ReadSystemIdentifier.handled_by(system_identifier),
    messages.Publish.handled_by(publish),
    messages.Initialize.handled_by(initialize),
    messages.Convert.handled_by(convert),
    messages.Subscribe.handled_by(subscribe),
    messages.Analyze.handled_by(analyze),
    messages.VerifyUpgrade.handled_by(verify_upgrade),
    messages.StopFollowing.handled_by(stop_following),
    messages.Resync.handled_by(resync_upgrade),
    messages.CutOver.handled_by(cut_over),
    messages.IsOpen.handled_by(is_open),
    messages.OpenCluster.handled_by(open_cluster),
    messages.CloseCluster.handled_by(close_cluster),
    messages.CleanUp.handled_by(clean_up),
    messages.CheckImport.handled_by(check_import),
    messages.CopyDatabase.handled_by(copy),
    messages.VerifyImport.handled_by(verify_import),
    messages.CloseSource.handled_by(close_source),
    messages.ReopenSource.handled_by(reopen_source),
    messages.ReplaceTarget.handled_by(replace_target),
    messages.DiscardCopy.handled_by(discard_copy),
    messages.CleanSource.handled_by(clean_source),
)


def main() -> int:
    return dispatch(HANDLERS, expected_errors=(psycopg.Error,))
