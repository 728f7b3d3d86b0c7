"""A problem, and what its kind means for each command."""

from dataclasses import dataclass
from enum import Enum, auto


class Blocks(Enum):
    """Which restarts a problem forbids. That of a node which the problem involves is always allowed."""

    NOTHING = auto()
    OTHER_NODES = auto()
    CURRENT_REPLICAS = auto()
    """Those of the replicas without such a problem. The primary's switchover checks its candidate itself."""


@dataclass(frozen=True)
class Advice:
    """The warning in `diagnose` for a kind that has no health check of its own; the fields are those of `Check`."""

    title: str
    why: str
    remedy: str


@dataclass(frozen=True, eq=False)
class ProblemKind:
    """`findings` are the ids under which `diagnose` may report it, the most general first.

    A kind without any only delays restarts, and leaves the cluster healthy. A blocked restart waits for up to
    `settles_within` seconds before it is refused.
    """

    findings: tuple[str, ...]
    blocks: Blocks = Blocks.NOTHING
    settles_within: float = 0.0
    advice: Advice | None = None


@dataclass(frozen=True)
class Problem:
    """`host` is an inventory name or "cluster", and `peer` the other end of a connection. `title` names them.

    An `implied` problem follows from another one or from the summary, so a list of all problems omits it.
    """

    kind: ProblemKind
    host: str
    title: str
    detail: str = ""
    peer: str = ""
    implied: bool = False

    def __str__(self) -> str:
        return f"{self.title}: {self.detail}" if self.detail else self.title

    def involves(self, *hosts: str) -> bool:
        return self.host in hosts or self.peer in hosts
