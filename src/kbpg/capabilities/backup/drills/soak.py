"""The soak test's backups, restores and repository outage."""

from random import Random

from psycopg.sql import SQL

from kbpg.capabilities.backup.drills.backups import repository_ports
from kbpg.drills import host_faults
from kbpg.drills.soak import checks, cluster
from kbpg.drills.soak.faults import stop_container
from kbpg.drills.soak.ledger import Cutover, format_timestamp
from kbpg.drills.soak.state import Event, Soak
from kbpg.drills.undo import UndoStep
from kbpg.drills.workloads.impact import Impact
from kbpg.engine.transport.host import BackgroundProcess, Writer
from kbpg.inventory.model import Inventory
from kbpg.services.layout import repository_path, repository_server_name

REACH_REPOSITORY, START_REPOSITORY = "reach-repository", "start-repository"
"""Types of undo step."""
MAX_OUTAGE_SECONDS = 120.0
"""Seconds that an outage is expected to last at most; `host_faults.block_outgoing_ports` adds its own margin."""
MIN_DELAY = 60
"""Seconds. A replica with less could pass the target before the restore has paused it."""


def _stop_repository(soak: Soak, random: Random) -> str:
    """Stop the repository server on its proxy, and drop the db hosts' packets to external repositories."""
    context = soak.drill_cluster.context
    inventory = soak.drill_cluster.context.inventory
    server = inventory.repository_host
    ports = [port for port in repository_ports(inventory) if not server or port != inventory.ports.backup]

    def stop_server(host: Writer) -> BackgroundProcess:
        return stop_container(host, repository_server_name(context), seconds=1)

    def drop_packets(host: Writer) -> None:
        host_faults.block_outgoing_ports(host, ports, MAX_OUTAGE_SECONDS)

    stopped = {UndoStep(START_REPOSITORY, server.name): stop_server} if server else {}
    blocked = {UndoStep(REACH_REPOSITORY, name): drop_packets for name in context.db_names if ports}
    soak.faults.begin_outage({**stopped, **blocked})
    return ""


def _start_repository(soak: Soak, random: Random) -> str:
    soak.outage_end = soak.server_time_after_commits()
    soak.faults.end_outage()
    return ""


def _needs_server(inventory: Inventory, lab: bool) -> str:
    return "" if repository_ports(inventory) else "the repository is a directory, which has no server to stop"


def _lose_info_files(soak: Soak, random: Random) -> str:
    """Delete an info file and its copy, which `backup repair` must restore from the db hosts."""
    context = soak.drill_cluster.context
    server = next(host for host in context.hosts if host == context.inventory.repository_host)
    kind = random.choice(("archive", "backup"))
    # An undone upgrade has left a stanza of its own, of whose files the db hosts have no copy
    ((identifier,),) = cluster.query(
        soak.drill_cluster, SQL("select system_identifier from pg_control_system()")
    )
    stanza = f"{context.inventory.cluster.name}-{identifier}"
    erase = ["sh", "-c", 'rm "$1"*', "kbpg-drill", f"{repository_path(context)}/{kind}/{stanza}/{kind}.info"]
    soak.drill_cluster.links.call_on_host(server.name, lambda host: host.run(erase))
    soak.kbpg("backup", "repair")
    checks.check_recovery_window(soak)
    return f"{kind}.info"


def _needs_own_repository_in_a_lab(inventory: Inventory, lab: bool) -> str:
    if not inventory.repository_host:
        return "no repository is on a host of the cluster"
    return "" if lab else "an interruption would leave the repository unusable"


def _backup(soak: Soak, random: Random) -> str:
    return str(soak.kbpg("backup", *(["--full"] if random.random() < 0.25 else []))["backup"])


def _restore(soak: Soak, random: Random) -> str:
    """Restore a table from each delayed replica, then the cluster to a point before the last password rotation."""
    for host in (each for each in soak.drill_cluster.context.db_hosts if (each.delay or 0) >= MIN_DELAY):
        checks.check_restore(soak, soak.server_time_after_commits(), "--from-replica", host.name)
    if soak.cutovers:
        soak.kbpg("restore", "discard")  # a long test would fill the disks
    checks.check_recovery_window(soak)
    until = soak.revoked[-1][0] if soak.revoked else soak.server_time_after_commits()
    target = soak.ledger().random_target(random, soak.start, until)
    _cut_over(soak, target)
    return f"to {format_timestamp(target)}"


def _undo_restore(soak: Soak, random: Random) -> str:
    detail = ""
    if (
        soak.drill_cluster.current_primary() == soak.undo_host
    ):  # `restore undo` requires that host to be a replica
        detail = f"after a switchover to {soak.kbpg('switchover')['leader']}"
        cluster.await_healthy(soak.drill_cluster)
    _cut_over(soak, None)
    return detail


def _cut_over(soak: Soak, target: float | None) -> None:
    before = soak.clients.await_commits()
    primary = soak.drill_cluster.current_primary()
    result = soak.kbpg("restore", *(["undo"] if target is None else ["--to", format_timestamp(target)]))
    for name, problem in result.get("problems", {}).items():
        soak.drill_cluster.report(f"the cutover reported: {name}: {problem}")
    checks.check_passwords(soak, soak.cutovers[-1].started if target is None else target)
    soak.cutovers.append(Cutover(before.at, before.timeline, target))
    soak.undo_host = primary
    checks.check_live_rows(soak)


EVENTS = (
    Event("repository-down", _stop_repository, unavailable=_needs_server, before="password-rotation"),
    Event("repository-up", _start_repository, unavailable=_needs_server, before="password-rotation"),
    Event("backup", _backup, count=2, needs_repository=True, before="password-rotation"),
    Event.without_faults(
        "info-file-loss", _lose_info_files, _needs_own_repository_in_a_lab, before="consensus-migration"
    ),
    Event.without_faults("restore", _restore, before="consensus-migration", impact=Impact.OUTAGE),
    Event.without_faults("undo", _undo_restore, before="consensus-migration", impact=Impact.OUTAGE),
)
