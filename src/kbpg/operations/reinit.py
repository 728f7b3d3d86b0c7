"""Reinitialize a replica from the primary, either through Patroni or by moving its old data aside."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from kbpg.cluster.patroni_change import change_by_rest
from kbpg.cluster.replicas import (
    CLONE_RATE,
    ReplicaQuestions,
    ReplicaState,
    needed,
    why_no_room,
    why_not_away,
    why_not_replace,
)
from kbpg.cluster.restart import await_rewind
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Site
from kbpg.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.hosts.host import ssh_command
from kbpg.resources.container import log_lines
from kbpg.services.docker import DB_CONTAINERS, ContainersFact
from kbpg.services.layout import PATRONI, PATRONI_STOP, layout
from kbpg.services.patroni import NodeFact, streaming_of
from kbpg.services.raft import addresses, refuse_amid_rebuild

CLONE_START = 180.0
"""Seconds for Patroni to start, clone and catch up, in addition to the time that depends on the data size."""


def reinitialize(site: Site, host: str) -> str:
    """Replace the data of the replica `host` with a clone of the primary, and return a summary.

    If Patroni responds, it does the work and removes the old data. Otherwise the old data is moved aside and kept.
    Raises `Refused`, `HostError`, or `NotConverged` if the replica does not start streaming.
    """
    watch = ReplicaQuestions(site.context, host)
    seen = allowed(site, watch, host)
    if site.facts.known(watch.node, host) is None:
        return set_aside(site, host)
    _room(seen, keep=False)
    site.say(f"{host}: Patroni is cloning {seen.leader}, {seen.leader_size >> 20} MB")
    # Check again, as close to the request as possible
    allowed(site, watch, host)
    node = site.facts.known(watch.node, host)
    change_by_rest(site.context, site.hosts[host], "POST", "/reinitialize", {"force": True})
    # Patroni responds before it starts, so the old data may still be streaming
    await_streaming(site, host, clone=seen.leader_size, former=node.started if node else "")
    return f"{host} was reinitialized from {seen.leader} and is streaming"


def set_aside(site: Site, host: str) -> str:
    """Move the data of the replica `host` aside, let Patroni clone the primary, and return a summary.

    The old data is kept as `pgdata.broken-<UTC time>`. Raises like `reinitialize`.
    """
    watch = ReplicaQuestions(site.context, host)
    seen = allowed(site, watch, host)
    _room(seen, keep=True)
    allow_away(site, watch, seen)
    path = layout(site.context).pgdata
    aside = f"{path}.broken-{now()}"
    with stopped(site, host):
        seen = allowed(site, watch, host)
        site.hosts[host].run(["mv", "-T", path, aside])
    site.say(f"{host}: the old data is kept in {aside}")
    await_streaming(site, host, clone=seen.leader_size)
    gone = by_hand(site, host, f"rm -rf {aside}")
    return (
        f"{host} was reinitialized from {seen.leader}; to remove the old data when no longer needed: {gone}"
    )


def now() -> str:
    """Return the current UTC time as used in the names of directories that are moved aside: 20261123T154501Z."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}"


@contextmanager
def stopped(site: Site, host: str) -> Iterator[None]:
    """Stop Patroni, if its container exists, for the duration of the context, and start it again whatever happens.

    Docker does not restart a container that was stopped explicitly. Raises the first error; if the start fails too,
    that is added to its details.
    """
    there = PATRONI in _containers(site, host, DB_CONTAINERS)
    # A stop that times out may still complete later, and a plain start before that would do nothing
    again = ["restart", "--time", str(PATRONI_STOP)]
    try:
        if there:
            _docker(site, host, "stop", "--time", str(PATRONI_STOP))
        again = ["start"]
        yield
    except BaseException as error:
        if there:
            _start_after(error, site, host, again)
        raise
    if there:
        _docker(site, host, *again)


def _docker(site: Site, host: str, *words: str) -> None:
    site.hosts[host].run(["docker", *words, PATRONI], timeout=PATRONI_STOP + 30)


def _start_after(error: BaseException, site: Site, host: str, words: Sequence[str]) -> None:
    """Start Patroni. If that fails, add the failure to `error`."""
    try:
        _docker(site, host, *words)
    except HostError as problem:
        if isinstance(error, KbpgError):
            command = by_hand(site, host, f"docker start {PATRONI}")
            error.detail = (
                *error.detail,
                f"could not start Patroni again: {problem.reason}; once that is fixed, run: {command}",
            )


def allowed(site: Site, watch: ReplicaQuestions, host: str) -> ReplicaState:
    """Read and return the replica's state. Raises `Refused` if the data of `host` must not be replaced."""
    seen = watch.look(site)
    if why := why_not_replace(seen):
        raise Refused(f"refusing to replace the data on {host}: {why}", hint=_data_by_hand(site, host))
    return seen


def _data_by_hand(site: Site, host: str) -> str:
    path = layout(site.context).pgdata
    command = f"docker stop {PATRONI} && mv {path} {path}.old && docker start {PATRONI}"
    return (
        f"if you are sure that its data is not needed: {by_hand(site, host, command)}; if it is the most advanced "
        "copy, data that exists only there becomes unavailable"
    )


def by_hand(site: Site, host: str, command: str) -> str:
    """Return the command line that runs `command` as root on the host."""
    inventory = site.context.inventory
    found = inventory.host(host)
    return ssh_command(host, str(found.address), inventory.ssh_for(found), command)


def _room(seen: ReplicaState, *, keep: bool) -> None:
    if why := why_no_room(seen, keep=keep):
        raise Refused(
            f"cannot clone the primary: {why}",
            hint=f"make {needed(seen.leader_size) >> 20} MB available on {seen.host}, then kbpg diagnose --repair",
        )


def allow_away(site: Site, watch: ReplicaQuestions, seen: ReplicaState) -> None:
    """Raise `Refused` if Patroni on the replica's host must not be stopped."""
    member = addresses(site.context)[seen.host]
    refuse_amid_rebuild(site, seen.host)
    if why := why_not_away(seen.host, member, seen.leaders, watch.statuses(site)):
        raise Refused(f"refusing to stop Patroni on {seen.host}: {why}", hint="kbpg raft status")


def _containers(site: Site, host: str, fact: ContainersFact) -> Mapping[str, Mapping[str, Any]]:
    """Return the host's current containers, by name. Raises `HostError` if Docker does not respond."""
    try:
        return site.look({host: (fact,)}).get(fact, host)
    except NotKnown as silence:
        raise HostError(host, silence.reason, hint="kbpg diagnose") from None


def await_streaming(
    site: Site, host: str, *, clone: int = 0, seconds: float = CLONE_START, former: str | None = None
) -> None:
    """Wait up to `seconds`, plus the time to copy `clone` bytes, until `host` streams from the primary.

    `former` is the start time of the postmaster whose data is being replaced ("" if unknown); a different postmaster
    must then be running. Patroni stops PostgreSQL, clones, and then starts it (`_do_reinitialize`, patroni/ha.py).
    Raises `NotConverged` on timeout, with Patroni's state and last log lines, and `HostError` if the connection to
    `host` or to the last known primary is lost. Work that has started there continues.
    """
    context = site.context
    node = NodeFact(context.inventory.ports.patroni)
    found, leads = None, ""
    for _ in site.poll(seconds + clone / CLONE_RATE, each=[host]):
        facts = site.look(dict.fromkeys(context.db_names, (node,)))
        found = facts.known(node, host)
        anew = former is None or (found is not None and found.started not in ("", former))
        for name in context.db_names:
            leader = facts.known(node, name)
            if not leader or not leader.leads:
                continue
            leads = name
            if anew and host in streaming_of(facts, node, name, context.db_names):
                return
        site.require_connected([leads])
    shown = f"Patroni reports `{found.state}`" if found else "Patroni is not responding"
    if found and former and found.started == former:
        shown += ", and PostgreSQL is still running on the old data"
    raise NotConverged(
        f"{host} is not streaming yet: {shown}",
        detail=log_lines(site, PATRONI, host),
        hint="kbpg status",
    )


def restart_patroni(site: Site, host: str) -> str:
    """Restart the Patroni container of the replica `host`, and return a summary.

    Raises `Refused` if it is the primary, there is no primary, Raft would lose its quorum (`why_not_stop_patroni`) or
    a Raft rebuild is unfinished. Also raises `HostError` and `NotConverged`.
    """
    watch = ReplicaQuestions(site.context, host)
    allow_away(site, watch, watch.look(site))
    await_rewind(site, host)
    site.hosts[host].run(
        ["docker", "restart", "--time", str(PATRONI_STOP), PATRONI], timeout=PATRONI_STOP + 60
    )
    await_streaming(site, host)
    return f"Patroni on {host} was restarted, and the replica is streaming"


def start_container(site: Site, host: str, name: str) -> str:
    """Start or unpause an existing container, and return a summary.

    Raises `HostError`, or `Refused` for the Patroni container while a Raft rebuild is unfinished.
    """
    if name == PATRONI:
        refuse_amid_rebuild(site, host)
    fact = DB_CONTAINERS if host in site.context.db_names else ContainersFact((name,))
    found = _containers(site, host, fact).get(name)
    if found is None:
        raise HostError(host, f"there is no container {name}")
    status = str(found["State"]["Status"])
    verb = {"paused": "unpause", "restarting": "restart"}.get(status, "start")
    if status != "running":
        site.hosts[host].run(["docker", verb, name], timeout=PATRONI_STOP + 60)
    return f"{name} on {host} was started"
