"""How long to wait for a host that misses a deadline, and the record of what it answered late."""

from collections.abc import Iterable
from dataclasses import dataclass

from kbpg.engine.facts import Fact, Facts, RestFact, ShellFact, SqlFact
from kbpg.engine.transport.options import SHORT_DEADLINE, ConnectDeadline
from kbpg.services.pgbouncer import ConsoleFact
from kbpg.services.quorum import MemberFact


@dataclass(frozen=True)
class ResponseTimeouts:
    """A query is hung once its host has answered nothing for `silence` seconds. Waiting ends after `limit`."""

    silence: float
    limit: float
    allowance: float = 0.0
    """Seconds by which kbpg's other work may delay a healthy host's scripts."""


DIAGNOSIS_TIMEOUTS = ResponseTimeouts(silence=15.0, limit=45.0)
"""`silence` is the time after which an SSH connection counts as dead, too."""
DIAGNOSIS_DEADLINE = ConnectDeadline(SHORT_DEADLINE.seconds, slow_login=DIAGNOSIS_TIMEOUTS.silence)
STATUS_TIMEOUTS = ResponseTimeouts(silence=5.0, limit=15.0)
"""Shorter, because `status` reads little, and is used during failovers."""

SECONDS_PER_SHELL_QUERY = 0.08
"""How long a healthy host may take for its scripts, which grow with the installed services. Its SQL sessions have a
low priority too, and compete with them. Measured with 0.4 cores per host and Rust coreutils: up to 0.06 s."""


@dataclass(frozen=True)
class Slowness:
    """What a host answered `late`, within `seconds`, and what is `unchecked` because kbpg stopped waiting."""

    seconds: float
    late: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    is_expected: bool = False
    """Only scripts and SQL were late, and the length of the scripts explains that."""

    def describe(self) -> str:
        parts = [f"responded late, within {self.seconds:.0f} s: {', '.join(self.late)}"] if self.late else []
        parts += [f"not checked: {', '.join(self.unchecked)}"] if self.unchecked else []
        return "; ".join(parts)


@dataclass(frozen=True)
class SlownessFact(Fact[Slowness]):
    """Not a query: `batch.query_hosts` stores it for each slow host."""


def find_slow_hosts(facts: Facts, hosts: Iterable[str]) -> dict[str, Slowness]:
    fact = SlownessFact()
    return {name: facts.get(fact, name) for name in hosts if facts.was_queried(fact, name)}


def expected_script_seconds(facts: Iterable[Fact[object]]) -> float:
    """Return how long a healthy host may take for the shell queries among `facts`."""
    return SECONDS_PER_SHELL_QUERY * len({fact.key for fact in facts if isinstance(fact, ShellFact)})


def describe_queries(facts: Iterable[Fact[object]]) -> tuple[str, ...]:
    """Return what the queries examine, without repetitions."""
    return tuple(dict.fromkeys(map(_describe_query, facts)))


def _describe_query(fact: Fact[object]) -> str:
    if isinstance(fact, ShellFact):
        return "Docker" if fact.asks_docker else "files and system settings"
    if isinstance(fact, SqlFact):
        return f"SQL on port {fact.login.port}"
    if isinstance(fact, RestFact):
        return f"HTTP on port {fact.port}"
    if isinstance(fact, ConsoleFact):
        return "PgBouncer's console"
    if isinstance(fact, MemberFact):
        return "the consensus store"
    return fact.key.partition(":")[0]
