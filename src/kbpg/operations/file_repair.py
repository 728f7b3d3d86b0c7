"""Repair one damaged file of a data directory, instead of replacing the node's data."""

lazy from psycopg.sql import SQL, Composed, Literal

from kbpg.cluster.assessment.promises import Outcome
from kbpg.cluster.replicas import find_primary
from kbpg.common.errors import HostError, NotConverged, Refused
from kbpg.common.local import load_host_script
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.engine.transport import sql
from kbpg.engine.transport.host import Output
from kbpg.services.damaged_files import BASE_CONF, find_repairable_file, slot_of
from kbpg.services.files import directory_timestamp
from kbpg.services.host_probes import DataProbeFact
from kbpg.services.layout import CONTAINER_DATA_PATH, OWNER, PATRONI, host_paths
from kbpg.services.patroni import NodeFact
from kbpg.services.sql_facts import RowsFact

PGDATA = f"{CONTAINER_DATA_PATH}/pgdata"
IN_CONTAINER = ("docker", "exec", "--interactive", "--user", OWNER, PATRONI)
NOT_APPLICABLE = 44
COPY_REJECTED = 45
"""Exit statuses of the scripts."""
CHECKPOINT_TIMEOUT = 900.0
REPLAY_TIMEOUT = 30.0
REWRITE_TIMEOUT = 20.0
REWRITE_INTERVAL = 10.0
"""A slot that is in use is written only after its consumer has reported progress, by default every 10 s."""
STOPPED_TIMEOUT = 15.0
"""Seconds to wait for a pause between Patroni's attempts to start PostgreSQL."""
_SLOT_DATABASES = "select slot_name, database from pg_catalog.pg_replication_slots"


def restore_base_conf(runtime: Runtime, host: str) -> str:
    """Install the first copy that PostgreSQL accepts, and return a summary. Raises `Refused` or `HostError`.

    Patroni copies the file after each start, also after one that has failed. The other nodes' files were cloned from
    the same original, but may have been edited in an adopted cluster, so the node's own copy comes first.
    """
    node = NodeFact(runtime.context.inventory.ports.patroni)
    others = [name for name in runtime.context.db_names if name != host and name in runtime.hosts]
    statuses = {name: status for name in others if (status := runtime.read(node, name)) and status.is_running}
    running = sorted(statuses, key=lambda name: not statuses[name].is_primary)
    kept = f"{BASE_CONF}.damaged-{directory_timestamp()}"
    for source, file in ((host, f"{BASE_CONF}.backup"), *((name, BASE_CONF) for name in running)):
        content = _read_file(runtime, source, file)
        result = _run_script(runtime, host, "restore-base-conf.sh", kept, stdin=content)
        if result.status == NOT_APPLICABLE:
            return f"PostgreSQL accepts {BASE_CONF} on {host}, so it was not changed"
        if result.ok:
            return f"{BASE_CONF} on {host} was restored from {file} on {source}"
    raise Refused(
        f"could not restore {BASE_CONF} on {host}: no node has a copy that PostgreSQL accepts",
        hint=f"correct {host_paths(runtime.context).pgdata}/{BASE_CONF} there; PostgreSQL also starts with an empty "
        "file, but then uses its defaults for the parameters that the inventory does not set",
    )


def _read_file(runtime: Runtime, host: str, file: str) -> bytes:
    """Return nothing if it cannot be read; the script rejects that."""
    try:
        return b"".join(runtime.hosts[host].stream([*IN_CONTAINER, "cat", f"{PGDATA}/{file}"]))
    except HostError as error:
        runtime.report(f"{host}: could not read {file}: {error.reason}")
        return b""


def set_slot_aside(runtime: Runtime, host: str, slot: str) -> str:
    """Move a slot out of a stopped node's data, and return a summary. Raises `Refused` or `HostError`."""
    kept = f"slot-{slot}.damaged-{directory_timestamp()}"
    for _ in runtime.poll(STOPPED_TIMEOUT, each=[host]):
        if _run_script(runtime, host, "set-slot-aside.sh", kept, slot).ok:
            return f"slot {slot} on {host} was moved to {host_paths(runtime.context).data_mount}/{kept}"
    raise Refused(f"refusing to move slot {slot} on {host}: PostgreSQL is running", hint="kbpg diagnose")


def _run_script(
    runtime: Runtime, host: str, script: str, kept: str, *more: str, stdin: bytes = b""
) -> Output:
    """What is `kept` goes next to the data directory, so that it is not cloned or backed up."""
    programs = f"/usr/lib/postgresql/{runtime.context.inventory.versions.postgresql}/bin"
    arguments = (PGDATA, programs, f"{CONTAINER_DATA_PATH}/{kept}", *more)
    argv = [*IN_CONTAINER, "sh", "-c", load_host_script(script), "kbpg", *arguments]
    result = runtime.hosts[host].run(argv, stdin=stdin, check=False)
    if result.status not in (0, NOT_APPLICABLE, COPY_REJECTED):
        raise HostError(host, f"{script} failed: {result.stderr.strip()}")
    return result


def rewrite_state_file(runtime: Runtime, host: str, file: str) -> str:
    """Make the running server write a file again from its memory, and return a summary. Raises `KbpgError`."""
    for _ in Poll(REWRITE_TIMEOUT, REWRITE_INTERVAL):
        _write_state_files(runtime, host, slot_of(file))
        result = runtime.refresh_facts({host: (DataProbeFact(),)}).require(DataProbeFact(), host)
        if result.outcome != Outcome.UNKNOWN and find_repairable_file(result.detail) != file:
            return f"after a checkpoint, the restart probe on {host} no longer reports {file}"
    raise NotConverged(
        f"PostgreSQL on {host} has not written {file} again",
        hint="do not restart it. A slot that is in use is written when its consumer advances, and a replica "
        "writes the file only after it has replayed a new checkpoint; then run kbpg diagnose repair again",
    )


def _write_state_files(runtime: Runtime, host: str, slot: str | None) -> None:
    """A replica's CHECKPOINT does nothing until it has replayed a new one of the primary."""
    login = runtime.context.superuser_login()
    primary = find_primary(runtime)
    sql.execute(runtime.hosts[primary], login, SQL("CHECKPOINT"), seconds=CHECKPOINT_TIMEOUT)
    node = NodeFact(runtime.context.inventory.ports.patroni)
    written = runtime.refresh_facts({primary: (node,)}).require(node, primary).current_lsn
    runtime.wait_for(node, host, REPLAY_TIMEOUT, lambda status: status.current_lsn >= written)
    if slot:
        slot_login = runtime.context.superuser_login(_database_of_slot(runtime, host, slot))
        safe_path = SQL("SET search_path = pg_catalog, pg_temp")
        sql.execute(runtime.hosts[host], slot_login, safe_path, mark_slot_dirty(slot))
    sql.execute(runtime.hosts[host], login, SQL("CHECKPOINT"), seconds=CHECKPOINT_TIMEOUT)


def _database_of_slot(runtime: Runtime, host: str, slot: str) -> str:
    """PostgreSQL 16 advances a logical slot only in its own database."""
    slots = RowsFact(runtime.context.superuser_login(), "slot databases", _SLOT_DATABASES, live=True)
    databases = dict(runtime.refresh_facts({host: (slots,)}).require(slots, host))
    return databases.get(slot) or "postgres"


def mark_slot_dirty(slot: str) -> Composed:
    """Return a statement after which a checkpoint writes an unused slot. Its consumer misses nothing.

    A logical slot is advanced to where it is. A physical one must move, but retains whole WAL segments.
    """
    return SQL(
        "SELECT pg_catalog.pg_replication_slot_advance(slot_name, coalesce(confirmed_flush_lsn, restart_lsn + 1))"
        " FROM pg_catalog.pg_replication_slots WHERE slot_name = {} AND NOT active"
    ).format(Literal(slot))
