"""Facts: read-only queries of a host, each with a pure parser, and the store of their results.

There is one kind per transport: `ShellFact` (all facts of a host run in one script), `RestFact` (Patroni's REST API),
`SqlFact` (one connection per login), `CallFact` (another protocol) and `LocalFact` (the controller). A fact is a
value object: if two resources name the same fact, it is queried once.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, ClassVar, cast

from kbpg.common.errors import HostError
from kbpg.engine.transport.host import Output, Reader
from kbpg.engine.transport.rest import REQUEST_TIMEOUT
from kbpg.engine.transport.sql import Login

UNEXPECTED_RESPONSE = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
"""What malformed output from a host can raise."""


class NotKnown(Exception):
    """A fact has no value at present. The reason is shown to the user."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class NotConnected(NotKnown):
    """The host is not connected: it was unreachable, and `--host` or the command skips it."""


class LoginRejected(NotKnown):
    """The server is running, but has refused this login."""


class NoAnswer(NotKnown):
    """The query timed out without being refused, so a later one may succeed."""


class ConnectTimeout(NoAnswer):
    """The service did not complete a login or a query within the timeout of its connection."""


class FactTimeout(NoAnswer):
    """There was no result by the deadline."""


class NotChecked(FactTimeout):
    """kbpg stopped waiting while the host was still answering other queries: it is slow, not hung."""


class Fact[T](ABC):  # noqa: B024 (each kind of fact has its own abstract methods)
    """A query, as a frozen dataclass. `live` facts are queried again after any change on any host."""

    live: bool = False

    @property
    def key(self) -> str:
        """Return a key that is unique on a host: `DiskSizeFact("/opt")` has the key `disk size:/opt`.

        It appears in the journal and in error messages. A subclass overrides it if a field may hold a secret that is
        not a `Secret`, or does not distinguish queries.
        """
        return self._key_from_fields

    @cached_property
    def _key_from_fields(self) -> str:
        values: list[object] = []
        for value in vars(self).values():
            values += value if isinstance(value, tuple) else [value]
        words = _camel_case_to_words(type(self).__name__.removesuffix("Fact"))
        return f"{words}:{','.join(map(_escape_commas, values))}" if values else words


def _escape_commas(value: object) -> str:
    """Return `value` as text with its commas escaped, so that they are not taken for separators."""
    return str(value).replace("\\", "\\\\").replace(",", "\\,")


@cache
def _camel_case_to_words(name: str) -> str:
    """Convert `DiskSize` to `disk size`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()


class ShellFact[T](Fact[T]):
    """A shell query. `asks_docker` is set if it hangs when the Docker daemon does."""

    asks_docker: ClassVar[bool] = False

    @property
    @abstractmethod
    def script(self) -> str:
        """Return a read-only POSIX sh fragment."""

    @abstractmethod
    def parse(self, output: Output) -> T:
        """Parse the fragment's output. Raises `NotKnown`."""


class RestFact[T](Fact[T]):
    """A GET request to an HTTP service on the host, such as Patroni's REST API."""

    port: int
    path: str
    timeout: ClassVar[float] = REQUEST_TIMEOUT

    @abstractmethod
    def parse(self, status: int, body: Any) -> T:
        """Parse the HTTP status and the decoded JSON body. Raises `NotKnown`."""


@dataclass(frozen=True)
class Condition:
    """A test of another fact on the same host."""

    fact: Fact[Any]
    test: Callable[[Any], bool]

    def is_ruled_out(self, facts: Facts, host: str) -> bool:
        """Return whether the fact is known, and fails the test."""
        value = facts.get_or_none(self.fact, host)
        return value is not None and not self.test(value)


class SqlFact[T](Fact[T]):
    """An SQL query, run on the host as `login`. It is skipped where `only_if` is ruled out, to save the login."""

    login: Login
    pooled: bool = False
    only_if: Condition | None = None

    @property
    @abstractmethod
    def query(self) -> str:
        """Return a read-only query."""

    @abstractmethod
    def parse(self, rows: Sequence[tuple[Any, ...]]) -> T:
        """Parse the result rows. Raises `NotKnown`."""


class CallFact[T](Fact[T]):
    """A query in another protocol, such as Raft's, sent over a TCP connection that the host opens."""

    @abstractmethod
    def fetch(self, reader: Reader) -> T:
        """Run the query and return its result. Raises `NotKnown`, `OSError` or `HostError`."""


class LocalFact[T](Fact[T]):
    @abstractmethod
    def read(self) -> T:
        """Return the current value. Raises `NotKnown`."""


FactsByHost = Mapping[str, Sequence[Fact[object]]]
"""The facts to query, by host name."""


def merge_facts(*parts: FactsByHost) -> FactsByHost:
    """Return the facts of all parts. A combined host is in that of the db hosts and in that of the proxies."""
    merged: dict[str, list[Fact[object]]] = {}
    for part in parts:
        for name, facts in part.items():
            merged.setdefault(name, []).extend(facts)
    return merged


class FactStore:
    """All results so far, by host and fact key. Only the gatherer writes to it."""

    def __init__(self) -> None:
        self._answers: dict[str, dict[str, object]] = {}

    def put(self, host: str, answers: Mapping[str, object]) -> None:
        """Store results. A failed query is stored as a `NotKnown` instance."""
        self._answers.setdefault(host, {}).update(answers)

    def update_from(self, newer: FactStore) -> None:
        """Copy all results from `newer`, replacing those with the same key."""
        for host, answers in newer._answers.items():
            self.put(host, answers)

    def get(self, host: str, key: str) -> object:
        """Return a result. Raises `NotKnown` if the fact was not queried or its query failed."""
        answer = self._answers.get(host, {}).get(key, NotKnown("was not queried"))
        if isinstance(answer, NotKnown):
            raise type(answer)(answer.reason)  # a new instance, because several threads may raise it
        return answer

    def missing_facts(self, host: str, facts: Sequence[Fact[object]]) -> list[Fact[object]]:
        known = self._answers.get(host, {})
        return [fact for fact in facts if fact.key not in known]

    def invalidate_host(self, host: str) -> None:
        """Discard all results of a host after a change there."""
        self._answers.pop(host, None)

    def invalidate_keys(self, host: str, keys: set[str]) -> None:
        answers = self._answers.get(host, {})
        for key in keys:
            answers.pop(key, None)

    def invalidate_keys_on_all_hosts(self, keys: set[str]) -> None:
        for host in self._answers:
            self.invalidate_keys(host, keys)


class Facts:
    """A read-only view of the fact store for one place. Resources read facts through it."""

    def __init__(self, knowledge: FactStore, here: str) -> None:
        self._knowledge = knowledge
        self.here = here

    def for_place(self, place: str) -> Facts:
        return Facts(self._knowledge, place)

    def get[T](self, fact: Fact[T], host: str | None = None) -> T:
        """Return the value of `fact` on `host` (default: this place). Raises `NotKnown` with the reason."""
        return cast(T, self._knowledge.get(host or self.here, fact.key))

    def get_or_none[T](self, fact: Fact[T], host: str | None = None) -> T | None:
        try:
            return self.get(fact, host)
        except NotKnown:
            return None

    def require[T](self, fact: Fact[T], host: str) -> T:
        """Like `get`, but raises `HostError`."""
        try:
            return self.get(fact, host)
        except NotKnown as unknown:
            raise HostError(host, unknown.reason, hint="kbpg diagnose") from None

    def was_queried(self, fact: Fact[object], host: str) -> bool:
        return not self._knowledge.missing_facts(host, [fact])

    def merged_with(self, newer: Facts) -> Facts:
        """Return a view of both sets of results for this place. Those in `newer` take precedence."""
        both = FactStore()
        both.update_from(self._knowledge)
        both.update_from(newer._knowledge)
        return Facts(both, self.here)

    def get_error(self, fact: Fact[object], host: str) -> NotKnown | None:
        """Return why `fact` is unknown on `host`, or None if it is known."""
        try:
            self.get(fact, host)
        except NotKnown as reason:
            return reason
        return None

    def is_host_disconnected(self, fact: Fact[object], host: str) -> bool:
        return isinstance(self.get_error(fact, host), NotConnected)


class CountedFacts(Facts):
    """A view of the same facts that counts, in `missed`, the lookups of unknown facts."""

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts._knowledge, facts.here)
        self.missed = 0

    def get[T](self, fact: Fact[T], host: str | None = None) -> T:
        try:
            return super().get(fact, host)
        except NotKnown:
            self.missed += 1
            raise
