"""`node.zip verify`: would this node start again, and could it follow each of the others?

It is a process of its own, and so reads every file as a start would. services/host_probes.py parses its output.
"""

from __future__ import annotations

import socket
import sys
import zipfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from kbpg.on_host.node import start_check
from kbpg.on_host.node.adapter import sessions
from kbpg.on_host.node.adapter.stored_configuration import (
    DatabaseError,
    InvalidConfiguration,
    StoredConfiguration,
)

OK = "ok"
FAILED = "failed"
UNKNOWN = "unknown"
TCP_TIMEOUT = 4.0
INCONCLUSIVE_ERRORS = ("timeout expired", "the database system is")


class Result(NamedTuple):
    probe: str
    outcome: str
    peer: str = ""
    detail: str = ""

    def __str__(self) -> str:
        return "\t".join(" ".join(field.split()) for field in self)


def print_results(directory: str, peers: Sequence[str]) -> None:
    sessions.install()
    for result in _run_probes(directory, peers):
        print(result, flush=True)


def _run_probes(directory: str, peers: Sequence[str]) -> Iterator[Result]:
    try:
        _require_intact_package()
        configuration = StoredConfiguration(directory)
    except InvalidConfiguration as error:
        yield Result("configuration", FAILED, detail=str(error))
        return
    yield Result("configuration", OK)
    with ThreadPoolExecutor() as pool:
        by_peer = pool.map(partial(_probe_peer, configuration), peers)
        yield from _probe_start(configuration)
        for results in by_peer:
            yield from results


def _require_intact_package() -> None:
    with zipfile.ZipFile(sys.argv[0]) as package:
        if package.testzip():
            raise InvalidConfiguration("node.zip is damaged")


def _probe_start(configuration: StoredConfiguration) -> Iterator[Result]:
    """Stop at the first fault, which the later probes would repeat with the wrong remedy."""
    data = configuration.data_directory
    probes: dict[str, Callable[[], Iterator[str]]] = {
        "permissions": partial(start_check.find_access_faults, data),
        "data": partial(start_check.find_data_faults, data, configuration.programs),
        "parameters": partial(start_check.find_parameter_faults, data, configuration.programs),
    }
    for name, find_faults in probes.items():
        # A checkpoint replaces and removes files, so a fault counts only if it is still there
        fault = _first_fault(find_faults) and _first_fault(find_faults)
        if not fault:
            yield Result(name, OK)
            continue
        # A clone, a rewind or a restore may be at work while PostgreSQL is down
        is_certain = name == "permissions" or start_check.is_accepting_connections(data)
        yield Result(name, FAILED if is_certain else UNKNOWN, detail=fault)
        return


def _first_fault(find_faults: Callable[[], Iterator[str]]) -> str | None:
    try:
        return next(find_faults(), None)
    except OSError as error:
        return str(error)


def _probe_peer(configuration: StoredConfiguration, peer: str) -> list[Result]:
    """The kernel accepts a connection even on a busy host, so only this timeout is a failure."""
    try:
        socket.create_connection((peer, configuration.port), TCP_TIMEOUT).close()
    except OSError as error:
        return [Result("replication", FAILED, peer, f"port {configuration.port}: {error.strerror or error}")]
    is_reachable = configuration.reaches_patroni(peer, TCP_TIMEOUT)
    return [
        Result("Patroni", OK, peer)
        if is_reachable
        else Result("Patroni", FAILED, peer, "its port is blocked"),
        _probe_login("replication", configuration.try_replication, peer),
        _probe_login("rewind", configuration.try_rewind, peer),
    ]


def _probe_login(name: str, log_in: Callable[[str], None], peer: str) -> Result:
    try:
        log_in(peer)
    except DatabaseError as error:
        reason = str(error).partition("\n")[0].rpartition("failed: ")[2].removeprefix("FATAL:")
        is_inconclusive = any(text in reason for text in INCONCLUSIVE_ERRORS)
        return Result(name, UNKNOWN if is_inconclusive else FAILED, peer, reason)
    return Result(name, OK, peer)
