"""Read a node's WAL position from its data directory, whether or not PostgreSQL is running."""

import re

from kbpg.cluster.outage.reader import UNREACHABLE
from kbpg.cluster.outage.state import WalPosition
from kbpg.common.errors import KbpgError
from kbpg.common.local import load_host_script
from kbpg.common.parallel import parallel_map
from kbpg.common.wal import DEFAULT_SEGMENT_SIZE, History, parse_lsn, segment_number, timeline_of
from kbpg.engine.context import Context
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.data_directory import data_directory_fact
from kbpg.services.layout import OWNER, host_paths, patroni_image_name
from kbpg.services.missing_data import MissingData, find_missing_data, missing_data_facts
from kbpg.steps.resources.container import ONE_OFF_OPTIONS

NO_DATA = "holds no data"
"""The result for a node that has never had data, because the cluster is still being installed."""
TIMEOUT = 300.0
"""Seconds to read all WAL since the last checkpoint; pg_waldump reads about 100 MB per second."""

_PRIMARY_STATES = ("in production", "shutting down", "shut down", "in crash recovery")
_SCRIPT = load_host_script("wal-position.sh")


NodePosition = WalPosition | MissingData | str
"""A node's WAL position, or why it has none. Unless that is `NO_DATA`, the node may be the most advanced."""


def parse_wal_position(text: str) -> WalPosition:
    """Return the position from the script's output. Raises `ValueError` if it is incomplete."""
    parts = [line.partition(":") for line in text.splitlines()]
    values = {name.strip(): value.strip() for name, _, value in parts}
    segments = re.search(r"^kbpg-segments (\w+) (\w+)$", text, re.MULTILINE)
    if "Database system identifier" not in values or segments is None:
        raise ValueError("pg_controldata reported no system identifier")
    found = [
        (int(values["Latest checkpoint's TimeLineID"]), parse_lsn(values["Latest checkpoint location"])),
        (
            int(values["Min recovery ending loc's timeline"]),
            parse_lsn(values["Minimum recovery ending location"]),
        ),
    ]
    if segments[1] != "none":
        size = int(values.get("Bytes per WAL segment", DEFAULT_SEGMENT_SIZE))
        found.append((timeline_of(segments[1]), _end_of_valid_wal(text, segments[1], segments[2], size)))
    timeline, lsn = max(found)
    was_primary = values.get("Database cluster state") in _PRIMARY_STATES
    forks = re.findall(rf"^kbpg-history {timeline:08X} (.*)$", text, re.MULTILINE)
    history = History.parse(timeline, "\n".join(forks)) if forks else None
    return WalPosition(timeline, lsn, values["Database system identifier"], was_primary, history)


def _end_of_valid_wal(text: str, first: str, last: str, size: int) -> int:
    """Return where the valid WAL of these segments ends: the last record that pg_waldump could read."""
    stopped = re.search(r"error in WAL record at ([0-9A-F]+/[0-9A-F]+)", text)
    if stopped:
        return parse_lsn(stopped[1])
    if re.search(r"could not find a valid record", text):
        return segment_number(first, size) * size
    if missing := re.search(r'could not find file "([0-9A-F]{24})"', text):
        return segment_number(missing[1], size) * size
    if failure := re.search(r"^pg_waldump: (error|fatal): .*", text, re.MULTILINE):
        raise ValueError(failure[0])
    return (segment_number(last, size) + 1) * size


def read_wal_position(context: Context, host: Writer) -> WalPosition | str:
    """Return the WAL position on `host`, or why it is unknown. Changes nothing.

    A temporary container without network reads it from a read-only mount, as the data's owner.
    """
    mount = f"{host_paths(context).data_mount}:/data:ro"
    image = patroni_image_name(context.inventory.versions.postgresql)
    argv = ["docker", "run", *ONE_OFF_OPTIONS, "--user", OWNER, "--volume", mount]
    try:
        output = host.run([*argv, "--entrypoint", "sh", image, "-c", _SCRIPT], timeout=TIMEOUT)
        return parse_wal_position(output.stdout)
    except (KbpgError, ValueError, KeyError) as error:
        return f"could not read its WAL position: {str(error).splitlines()[0]}"


def read_hosts_without_data(runtime: Runtime) -> dict[str, MissingData | str]:
    """Return the db hosts that have no data directory to read, each with `MissingData` or `NO_DATA`."""
    context = runtime.context
    facts = runtime.refresh_facts(missing_data_facts(context))
    data = data_directory_fact(context.inventory)
    empty = [
        name for name in context.db_names if (found := facts.get_or_none(data, name)) and not found.present
    ]
    return {**dict.fromkeys(empty, NO_DATA), **find_missing_data(context, facts)}


def read_wal_positions(runtime: Runtime) -> dict[str, NodePosition]:
    """Return each node's WAL position, or why it is unknown. May take minutes (`TIMEOUT`)."""
    without_data = read_hosts_without_data(runtime)

    def read_host_position(name: str) -> NodePosition:
        if name not in runtime.hosts:
            return UNREACHABLE
        return without_data.get(name) or read_wal_position(runtime.context, runtime.hosts[name])

    names = runtime.context.db_names
    return dict(zip(names, parallel_map(read_host_position, names), strict=True))
