"""Three fake db hosts and two fake proxies, their inventory, and a simple resource to put on them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tests.fakes.certificates import placeholders
from tests.fakes.fake_host import FakeFile, FakeHost

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.secret import Secret
from kbpg.credentials.model import Credentials
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactStore, NotKnown, ShellFact
from kbpg.engine.model import ABSENT, Change, Impact, Placed, Resource, Runtime, Stage, Step, Want
from kbpg.engine.run import Run
from kbpg.engine.transport.host import DEFAULT_TIMEOUT, Output, ShellQuery, Writer
from kbpg.inventory.load import parse

DATABASES = ("db-1", "db-2", "db-3")
PROXIES = ("px-1", "px-2")
HOSTS = """
db:
  - {name: db-1, address: 192.0.2.1}
  - {name: db-2, address: 192.0.2.2}
  - {name: db-3, address: 192.0.2.3}
proxies:
  - {name: px-1, address: 192.0.2.11}
  - {name: px-2, address: 192.0.2.12}
"""
CREDENTIALS = Credentials(
    superuser="kb_admin",
    app_user="kb_app",
    superuser_password=Secret("one-superuser-password"),
    app_password=Secret("two-application-password"),
    replication_password=Secret("three-replication-password"),
    rewind_password=Secret("four-rewind-password"),
    pgbouncer_password=Secret("five-pgbouncer-password"),
    raft_password=Secret("six-raft-password"),
    rest_password=Secret("seven-rest-password"),
)


def context(settings: str = "", cluster: str = "name: kb") -> Context:
    inventory = parse(f"cluster: {{{cluster}}}\n{settings}{HOSTS}", "i.yaml")
    return Context(inventory, CREDENTIALS, pki=placeholders(inventory), capabilities=CAPABILITIES)


@dataclass
class CountingHost(FakeHost):
    """A fake host that records the keys of each batch of queries."""

    reads: list[tuple[str, ...]] = field(default_factory=list)

    def read(
        self, questions: Iterable[ShellQuery], *, timeout: float = DEFAULT_TIMEOUT
    ) -> Mapping[str, Output]:
        asked = list(questions)
        self.reads.append(tuple(question.key for question in asked))
        return super().read(asked, timeout=timeout)

    def asked(self, key: str) -> int:
        """Return how often this query was run."""
        return sum(keys.count(key) for keys in self.reads)


@dataclass(frozen=True)
class ValueFact(ShellFact[str | None]):
    """The content of a small file; None where there is none."""

    name: str
    live: bool = False

    @property
    def key(self) -> str:
        return f"value:{self.name}"

    @property
    def script(self) -> str:
        return self.name

    def parse(self, output: Output) -> str | None:
        if output.status == 45:
            raise NotKnown(output.stdout)
        return None if output.status == 44 else output.stdout


UNREADABLE = b"?"
"""A value that cannot be read."""


def answer_value(host: FakeHost, question: ValueFact) -> Output:
    found = host.files.get(path(question.name))
    if found is None:
        return Output(44, "")
    return (
        Output(45, "waits for something")
        if found.content == UNREADABLE
        else Output(0, found.content.decode())
    )


def path(name: str) -> str:
    return f"/opt/{name}"


def hosts(names: Sequence[str] = (*DATABASES, *PROXIES)) -> dict[str, CountingHost]:
    return {name: CountingHost(name=name, answers={ValueFact: answer_value}) for name in names}


def put(host: FakeHost, **values: str) -> None:
    """Create small files."""
    host.files |= {path(name): FakeFile(value.encode()) for name, value in values.items()}


Fix = Callable[[Runtime, Change], None]


class Value(Resource):
    """A small file with this content. `fix` overrides its fix, and `places` counts where it was fixed."""

    def __init__(
        self,
        name: str,
        wanted: str = "new",
        *,
        fix: Fix | None = None,
        impact: Impact = Impact.NONE,
        waits: bool = False,
        live: bool = False,
        evidence: Sequence[str] = (),
    ) -> None:
        self.id, self.name, self.wanted, self.waits = f"value:{name}", name, wanted, waits
        self._fix, self._impact, self._evidence = fix, impact, list(evidence)
        self.fact = ValueFact(name, live)
        self.facts = (self.fact,)
        self.places: list[str] = []

    def want(self, facts: Facts) -> Want:
        return {"value": self.wanted}

    def have(self, facts: Facts) -> Want:
        found = facts.get(self.fact)
        return ABSENT if found is None else {"value": found}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return self._impact

    def fix(self, runtime: Runtime, change: Change) -> None:
        self.places.append(runtime.place)
        if self._fix:
            self._fix(runtime, change)
        else:
            runtime.host.write(path(self.name), self.wanted.encode(), owner="0:0", mode=0o644)

    def failure_details(self, runtime: Runtime) -> list[str]:
        return self._evidence


def stage(*items: tuple[str, Resource], title: str = "stage", requirement: bool = False) -> Stage:
    return Stage(title, tuple(Placed(place, resource) for place, resource in items), requirement=requirement)


def step(*stages: Stage, number: int = 1, name: str = "one") -> Step:
    return Step(number, name, "", lambda _: stages)


def run(on: Mapping[str, Writer], limit: Iterable[str] = (), settings: str = "") -> Run:
    limited = context(settings).limited_to(limit)
    return Run(limited, on, FakeHost("controller"))


def runtime(
    place: str,
    on: Mapping[str, Writer],
    answers: Mapping[str, Mapping[str, object]] | None = None,
    *,
    look: Callable[[Mapping[str, Sequence[Fact[object]]]], None] = lambda wanted: None,
    settings: str = "",
    controller: Writer | None = None,
    said: list[str] | None = None,
) -> Runtime:
    """Return the `Runtime` that a fix gets at `place`, with the facts in `answers` (by host and key)."""
    facts = knowing(answers or {}, place)
    notes = said if said is not None else []
    return Runtime(
        place, on, controller or FakeHost("controller"), context(settings), facts, look, notes.append
    )


def looking(on: Mapping[str, Writer], given: Context, seen: Callable[[str], Mapping[str, object]]) -> Runtime:
    """Return the cluster's `Runtime` on these hosts. Every query to a host is answered from `seen`."""
    knowledge = FactStore()

    def look(wanted: Mapping[str, Sequence[Fact[object]]]) -> None:
        for name in wanted:
            knowledge.put(name, seen(name))

    facts = Facts(knowledge, "cluster")
    return Runtime("cluster", on, FakeHost("controller"), given, facts, look, lambda text: None)


def knowing(answers: Mapping[str, Mapping[str, object]], here: str) -> Facts:
    knowledge = FactStore()
    for host, found in answers.items():
        knowledge.put(host, found)
    return Facts(knowledge, here)
