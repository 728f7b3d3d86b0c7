"""The cutover of an upgrade, in either direction: close the source, drain it, and open the target."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kbpg.on_host.migration import fence, roles
from kbpg.on_host.migration.replication import Link, set_publishing
from kbpg.on_host.migration.sequences import SequenceCopy
from kbpg.on_host.migration.server import Server
from kbpg.on_host.migration.verify import Seal
from kbpg.on_host.protocol import AgentError

DRAIN_TIMEOUT = 5
"""Seconds for which the source may be closed before the cutover is given up."""


@contextmanager
def deadline(seconds: int) -> Iterator[None]:
    """Raise `AgentError` in the block after `seconds`, whatever it is waiting for."""

    def expire(*_: object) -> None:
        raise AgentError(
            f"the target did not catch up within {seconds} s, so the source serves clients again",
            hint="try again when there are fewer writes",
        )

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


def require_everything_replicated(link: Link) -> None:
    """Copy the roles, and raise `AgentError` for any other change that the target cannot have received."""
    roles.copy_roles(link.source, link.target)
    problems = roles.database_differences(link.source, link.target)
    problems += [
        f"prepared transaction {each}"
        for each in link.source.main.column("select encode(textsend(gid), 'escape') from pg_prepared_xacts")
    ]
    for name in link.databases:
        if link.source.database(name).rows("select from pg_largeobject_metadata limit 1"):
            problems.append(f"large objects in database {name}")
    if problems:
        raise AgentError(
            "some changes since the upgrade began cannot be replicated", problems, "revert these changes"
        )


def drain(link: Link, sequences: list[SequenceCopy]) -> None:
    """Once the source is closed to new writers: disconnect the others, and let the target catch up."""
    databases = list(link.databases)
    fence.disconnect_clients(link.source, databases)
    link.catch_up()
    # A session that was logging in while the source was being closed appears late
    if fence.disconnect_clients(link.source, databases):
        link.catch_up()
    for each in sequences:
        each.copy_changes()


def cut_over(link: Link, verified: str, await_signal: Callable[[], bool]) -> bool:
    """Prepare, and cut over once `await_signal` returns true. Return whether the target is open.

    The commit that opens the target decides. After any earlier failure the source is opened again; after a failure
    of that commit it stays closed, because the outcome is unknown.
    """
    fence.fence(link.target)  # it already is, unless an asynchronous failover has lost that commit
    require_everything_replicated(link)
    sequences = [SequenceCopy(source, target, extensions=True) for source, target in link.pairs]
    for each in sequences:
        each.copy_changes()
    seal = Seal(link)
    seal.require_intact(verified)
    for _, target in link.pairs:
        set_publishing(target, link.name, True)
    link.catch_up()
    if not await_signal():
        return False
    try:
        with deadline(DRAIN_TIMEOUT):
            fence.fence(link.source)
            drain(link, sequences)
            seal.require_intact(verified, source_only=True)
            require_everything_replicated(link)
            link.target.main.run("begin")
            fence.unfence(link.target)
    except BaseException:
        source = Server(link.source.parameters)
        source.stop_earlier_agents()
        fence.unfence(source)
        raise
    link.target.main.run("commit")
    return True
