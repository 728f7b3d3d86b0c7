"""Inspect the data directory of a db host, read-only and without PostgreSQL, and check which cluster owns it."""

import json
import shlex
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import Output
from kbpg.inventory.model import Inventory
from kbpg.services.files import FileFact
from kbpg.services.layout import Layout

# --- The ownership record ---


def ownership_record_path(base_dir: str) -> str:
    return f"{Layout(base_dir).state_dir}/cluster.json"


def cluster_record_fact(inventory: Inventory) -> FileFact:
    return FileFact(ownership_record_path(inventory.cluster.base_dir))


def parse_json_object(text: str | None) -> dict[str, Any]:
    """Parse a JSON object; return {} if it is missing or invalid."""
    try:
        found = json.loads(text or "{}")
    except ValueError, RecursionError:
        return {}
    return found if isinstance(found, dict) else {}


# --- The data directory ---


@dataclass(frozen=True)
class DataState:
    """The data directory at `path`.

    `present` is whether it contains anything. `version` comes from PG_VERSION, "" without one. `system_identifier` is
    decimal, "" without a pg_control (a clone has none until it finishes). `readable` is False if pg_control contains
    no identifier. `modified` is its modification time in Unix seconds.
    """

    path: str
    present: bool
    version: str = ""
    system_identifier: str = ""
    readable: bool = True
    modified: int = 0

    @property
    def is_placeholder(self) -> bool:
        """Return whether the directory holds only a placeholder (`backup.agent.datadirs`)."""
        return bool(self.system_identifier) and not self.version


@dataclass(frozen=True)
class DataFact(ShellFact[DataState]):
    """The data in `mount`/pgdata, or directly in `mount`, where kbpg never puts any.

    The system identifier is the first 8 bytes of global/pg_control (PostgreSQL's catalog/pg_control.h,
    `ControlFileData`), an unsigned integer in the byte order of this host, which wrote it.
    """

    mount: str

    @property
    def script(self) -> str:
        """Print path, PG_VERSION, identifier and modification time, one per line; nothing if there is no data.

        A directory that cannot be listed, as after an I/O error, is a failure, and not empty.
        """
        return (
            f"m={shlex.quote(self.mount)}; p=$m/pgdata; "
            '[ -e "$m/PG_VERSION" ] || [ -e "$m/global/pg_control" ] && p=$m; '
            'if ! l=$(LC_ALL=C ls -A "$p" 2>&1); then '
            'case $l in *"No such file or directory"*|*"Not a directory"*) exit 0;; esac; '
            'printf "%s\\n" "$l" >&2; exit 1; fi; '
            '[ -n "$l" ] || exit 0; '
            'v=; [ -r "$p/PG_VERSION" ] && read -r v <"$p/PG_VERSION"; '
            'c=$p/global/pg_control; i=missing; t=$p; [ -e "$c" ] && t=$c && i=$(od -An -tu8 -N8 "$c" 2>/dev/null); '
            'printf "%s\\n" "$p" "$v" "$i" "$(stat -c %Y "$t")"'
        )

    def parse(self, output: Output) -> DataState:
        lines = output.stdout.splitlines()
        if output.ok and not lines:
            return DataState(f"{self.mount}/pgdata", present=False)
        if len(lines) < 4:
            raise NotKnown(f"could not read {self.mount}: {output.stderr.strip() or output.stdout.strip()}")
        path, version, control, modified = (line.strip() for line in lines[:4])
        identifier = control if control.isdigit() and int(control) else ""
        readable = bool(identifier) or control == "missing"
        return DataState(path, True, version, identifier, readable, int(modified or 0))


def data_directory_fact(inventory: Inventory) -> DataFact:
    return DataFact(Layout(inventory.cluster.base_dir).data_mount)


@dataclass(frozen=True)
class Ownership:
    """The cluster that a host belongs to according to its ownership record. Both are empty without a record."""

    cluster: str = ""
    system_identifier: str = ""

    @classmethod
    def from_record(cls, text: str | None) -> Ownership:
        record = parse_json_object(text)
        return cls(str(record.get("cluster") or ""), str(record.get("system_identifier") or ""))


def check_data_ownership(data: DataState, record: Ownership, cluster: str, major: int) -> str | None:
    """Return why the data does not belong to `cluster`, or None if it does.

    A record without an identifier is a claim, made while there was no data: whatever appeared afterwards is ours.
    """
    if record.cluster and record.cluster != cluster:
        return (
            f"according to its ownership record, this host belongs to cluster {record.cluster}, not {cluster}; "
            "cluster.name cannot be changed after the cluster is created"
        )
    if not data.present:
        return None
    what = describe_data_directory(data)
    if not data.path.endswith("/pgdata"):
        return f"{what}, where kbpg never stores data"
    if not record.cluster:
        return f"{what}, and kbpg has no record of it"
    if not data.readable:
        return f"{what}, and its global/pg_control cannot be read"
    if record.system_identifier and data.system_identifier not in ("", record.system_identifier):
        return f"{what}, but this host's ownership record has system identifier {record.system_identifier}"
    if data.version and data.version != str(major):
        return f"{what}, but the inventory specifies PostgreSQL {major}"
    return None


def is_own_data_with_bad_pg_control(data: DataState, record: Ownership, cluster: str, major: int) -> bool:
    """Return whether the data belongs to `cluster` according to the record, but its pg_control is unreadable.

    The record must have a system identifier: a mere claim does not establish who owns the data.
    """
    if not data.present or data.readable or not record.system_identifier:
        return False
    return check_data_ownership(replace(data, readable=True), record, cluster, major) is None


def describe_data_directory(data: DataState) -> str:
    version = f"PostgreSQL {data.version} data" if data.version else "files without a PG_VERSION"
    identifier = f"system identifier {data.system_identifier or 'unknown'}"
    written = datetime.fromtimestamp(data.modified, UTC).strftime("%Y-%m-%d %H:%M UTC")
    return f"{version} in {data.path} ({identifier}, last modified {written})"


def inspection_commands(data: DataState, image: str) -> tuple[str, ...]:
    """Return read-only commands that the user can run on the host to inspect the data."""
    if not data.present:
        return ()
    path = shlex.quote(data.path)
    return (
        f"sudo ls -la {path}",
        f"sudo docker run --rm --network none --user 0 -v {path}:/data:ro --entrypoint pg_controldata "
        f"{image} /data",
    )


def describe_identifier_mismatch(here: str, identifiers: dict[str, frozenset[str]]) -> str | None:
    """Describe how the system identifiers of host `here` differ from the majority's, or return None.

    `identifiers` has, per host, those in its data and in its record. Without a majority every host is reported.
    """
    mine = identifiers.get(here, frozenset())
    votes = {
        i: sum(i in each for each in identifiers.values()) for each in identifiers.values() for i in each
    }
    if not mine or len(votes) <= 1:
        return None
    best = [identifier for identifier, count in votes.items() if count == max(votes.values())]
    if mine == frozenset(best):
        return None
    others = ", ".join(
        f"{'/'.join(sorted(each))} on {name}" for name, each in identifiers.items() if each and name != here
    )
    return f"system identifier {'/'.join(sorted(mine))} here" + (f", {others}" if others else "")
