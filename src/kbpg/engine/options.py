"""The options shared by all commands."""

import os
import shlex
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from kbpg.common.local import DEFAULT_INVENTORY, INVENTORY_VARIABLE, STATE_DIRECTORY, format_kbpg_command
from kbpg.common.secret import MASK
from kbpg.engine.capability import Capabilities
from kbpg.engine.transport.options import ConnectOptions

if TYPE_CHECKING:
    from kbpg.common.secret import Mask
    from kbpg.engine.journal import Journal
    from kbpg.engine.needs import Needs

CUT_TRANSACTIONS_FLAG = "--cut-transactions"


@dataclass
class RunState:
    """What a run of kbpg collects while its command works. All copies of its `Options` share it."""

    masks: list[Mask] = field(default_factory=list)
    """One for each session, because each knows only its own secrets."""
    journals: list[Journal] = field(default_factory=list)
    """They record the exit code."""
    ending: str = ""
    """The reason for a failure."""
    crash_directory: Path | None = None
    """The state directory, once the command line has named an inventory."""


@dataclass(frozen=True)
class Options(ConnectOptions):
    """The global options; `ctx.obj` of every command. A command that needs others passes on a copy.

    `limit` selects hosts; empty means all. `words` is the command line without secrets.

    Like `yes`, five options give the user's consent to what any session of the command would otherwise refuse, at
    either site: `ignore_unfinished` for `Effect.RESTORES_PRIMARY`, `without` for `Effect.LEAVES_OUT_LOST_HOSTS`,
    `allow_revert` and `allow_superseded` for outdated files, and `cut_transactions`. Any other flag is an argument,
    or part of the `Needs`.
    """

    capabilities: Capabilities = field(kw_only=True)
    chosen: Path | None = None
    limit: frozenset[str] = frozenset()
    json: bool = False
    verbose: int = 0
    yes: bool = False
    color: bool = True
    ignore_unfinished: bool = False
    without: tuple[str, ...] = ()
    allow_revert: bool = False
    allow_superseded: bool = False
    cut_transactions: bool = False
    words: tuple[str, ...] = ()
    continuation: tuple[str, ...] | None = None
    """The words of the command that continues this one after a refusal, if repeating it would not."""
    declared_needs: tuple[Needs, ...] | None = None
    """Those of the running command; None outside the command line."""
    run: RunState = field(default_factory=RunState, repr=False)

    def mask_secrets(self, text: str) -> str:
        """Redact the secrets known at the time of the call."""
        for mask in reversed(self.run.masks):  # a newer secret may contain an older one
            text = mask(text)
        return text

    def continued_by(self, *words: str) -> Options:
        return replace(self, continuation=(*words, "--yes") if self.yes else words)

    @property
    def cut_command(self) -> str:
        """The command that does the remaining work, and terminates long transactions."""
        if self.continuation:
            return format_kbpg_command(self.inventory_path, *self.continuation, CUT_TRANSACTIONS_FLAG)
        if any(MASK in word for word in self.words):
            return f"repeat the command with {CUT_TRANSACTIONS_FLAG}"
        end_of_options = self.words.index("--") if "--" in self.words else len(self.words)
        words = [*self.words[:end_of_options], CUT_TRANSACTIONS_FLAG, *self.words[end_of_options:]]
        return shlex.join(["kbpg", *words])

    @property
    def inventory_path(self) -> Path:
        return self.chosen or Path(os.environ.get(INVENTORY_VARIABLE) or DEFAULT_INVENTORY)

    @property
    def state_directory(self) -> Path:
        return self.inventory_path.absolute().parent / STATE_DIRECTORY

    @property
    def journal_directory(self) -> Path:
        return self.state_directory / "journal"
