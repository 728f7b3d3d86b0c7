"""State files on hosts, in which resumable operations record their progress."""

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Protocol

from kbpg.common.errors import HostError, Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, NotKnown
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.files import FileFact
from kbpg.services.layout import host_paths


class _HasSerial(Protocol):
    @property
    def serial(self) -> float: ...


class DamagedState(Refused):
    def __init__(self, hosts: list[str], path: str, intact: dict[str, Any]) -> None:
        super().__init__(f"{', '.join(hosts)}: {path} is damaged", hint="copy it from another db host")
        self.hosts = hosts
        self.intact = intact
        """What `StateFile.copies` has found on the other hosts."""


@dataclass(frozen=True)
class StateFile:
    """A file in kbpg's directory on the db hosts, or on the proxies. Any controller can resume from it."""

    name: str
    on_proxies: bool = False

    def path(self, context: Context) -> str:
        return f"{host_paths(context).state_dir}/{self.name}"

    def fact(self, context: Context) -> FileFact:
        return FileFact(self.path(context))

    def facts_by_host(self, context: Context) -> FactsByHost:
        return dict.fromkeys(
            context.proxy_names if self.on_proxies else context.db_names, (self.fact(context),)
        )

    def read_all(self, runtime: Runtime) -> Facts:
        """Read the file on every connected host that may have it."""
        queries = self.facts_by_host(runtime.context)
        return runtime.refresh_facts({name: queries[name] for name in queries if name in runtime.hosts})

    def hosts_having(self, context: Context, facts: Facts) -> list[str]:
        return [name for name in self.facts_by_host(context) if facts.get_or_none(self.fact(context), name)]

    def copies[State](
        self, context: Context, facts: Facts, hosts: Iterable[str], parse: Callable[[str], State]
    ) -> dict[str, State | None]:
        """Return the state on each host that responded, None where it is absent. Raises `DamagedState`."""
        found = dict[str, State | None]()
        damaged = []
        for name in hosts:
            try:
                file = facts.get(self.fact(context), name)
                found[name] = parse(file.text or "") if file else None
            except NotKnown:
                continue
            except KeyError, TypeError, ValueError, RecursionError:
                damaged.append(name)
        if damaged:
            raise DamagedState(damaged, self.path(context), found)
        return found

    def write(self, context: Context, host: Writer, text: str) -> None:
        """Replace the file atomically and durably. Raises `HostError`."""
        host.write(self.path(context), text.encode(), owner="0:0", mode=0o600)

    def remove(self, context: Context, host: Writer) -> None:
        host.run(["rm", "-f", self.path(context)])

    def save(
        self,
        runtime: Runtime,
        names: Iterable[str],
        state: Mapping[str, object],
        *,
        optional: Collection[str] = (),
    ) -> list[HostError]:
        """Write JSON on these hosts, in order. Raises `HostError`, but returns the errors of `optional` hosts."""
        errors = []
        for name in names:
            try:
                self.write(runtime.context, _connected_host(runtime, name), json.dumps(state) + "\n")
            except HostError as error:
                if name not in optional:
                    raise
                errors.append(error)
        return errors

    def clear(self, runtime: Runtime, names: Iterable[str], *, optional: Collection[str] = ()) -> None:
        """Remove the file from these hosts, in order. Raises `HostError`, except for the `optional` hosts."""
        for name in names:
            with suppress(HostError) if name in optional else nullcontext():
                self.remove(runtime.context, _connected_host(runtime, name))


def newest_of[Copy: _HasSerial](copies: Iterable[Copy | None]) -> Copy | None:
    """Return the first copy with the highest `serial`: a host that was down has missed the later writes."""
    return max(filter(None, copies), key=lambda copy: copy.serial, default=None)


def is_plain_name(value: object) -> bool:
    """Return whether a value from one host can be part of a path, a shell command or SQL on another."""
    return isinstance(value, str) and bool(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", value))


def _connected_host(runtime: Runtime, name: str) -> Writer:
    if name not in runtime.hosts:
        raise HostError(name, "is unreachable")
    return runtime.hosts[name]


RESTORE_STATE = StateFile("restore.json")
"""JSON: the stage and hosts of a restore (`capabilities/backup/services/restore_state.py`)."""
RAFT_REBUILD_STATE = StateFile("raft-rebuild.json")
"""JSON: `id` is the rebuild's start time, in UTC."""
CONSENSUS_STATE = StateFile("consensus.json")
"""JSON: see `services/consensus_record.py`."""
UPGRADE_STATE = StateFile("upgrade.json")
IMPORT_STATE = StateFile("import.json")
"""JSON: see `capabilities/migration/services/state.py`."""
PAUSE_STATE = StateFile("pause", on_proxies=True)
"""Timestamped lines that the pause guard writes (`cluster/pooler_pause.py`)."""
