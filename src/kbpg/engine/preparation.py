"""A command's part in opening its session."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.engine.transport.connect import Logins
from kbpg.engine.transport.host import Writer


class Preparation:
    """What a command does while its session is being opened; by default, nothing."""

    def preload(self, context: Context) -> None:
        """Import and compute in advance. This runs in its own thread while the hosts are being connected."""

    def while_logins_are_slow(self, context: Context, logins: Logins, *, has_passwords: bool) -> None:
        """Report what is known so far. Without `has_passwords`, some in the context are not the cluster's."""

    def first_queries(self, context: Context) -> FactsByHost:
        """Return the facts to read as soon as the hosts are locked, in one batch with the session's own."""
        return {}

    def unreachable_details(
        self, context: Context, reachable: Mapping[str, Writer], controller: Writer
    ) -> Sequence[str]:
        """Return further lines for the error that required hosts are unreachable."""
        return ()


NO_PREPARATION = Preparation()


@dataclass(frozen=True)
class ExplainUnreachable(Preparation):
    """Explains why the command cannot do without an unreachable host."""

    reason: str

    def unreachable_details(
        self, context: Context, reachable: Mapping[str, Writer], controller: Writer
    ) -> Sequence[str]:
        return [self.reason]
