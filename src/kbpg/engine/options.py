"""The options shared by all commands."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from kbpg.common.local import DEFAULT_INVENTORY, INVENTORY_VARIABLE, STATE_DIRECTORY
from kbpg.engine.capability import Capabilities
from kbpg.engine.transport.options import ConnectOptions

if TYPE_CHECKING:
    from kbpg.engine.journal import Journal
    from kbpg.engine.needs import Needs


@dataclass
class Options(ConnectOptions):
    """The global options and per-run state; `ctx.obj` of every command.

    `limit` selects hosts; empty means all. `renew_tls` reissues every host's certificate.
    `forced_undo` leaves an upgrade's interrupted cutover to `kbpg upgrade undo --force`.
    `ignore_unfinished` and `without` belong to `Effect.RESTORES_PRIMARY` and `Effect.LEAVES_OUT_LOST_HOSTS`.
    `mask` redacts the secrets known so far. `words` is the command line without secrets. `journals` record the exit
    code, and `ending` the reason for a failure.
    """

    capabilities: Capabilities = field(kw_only=True)
    chosen: Path | None = None
    limit: frozenset[str] = frozenset()
    json: bool = False
    verbose: int = 0
    yes: bool = False
    color: bool = True
    renew_tls: bool = False
    forced_undo: bool = False
    ignore_unfinished: bool = False
    without: tuple[str, ...] = ()
    allow_revert: bool = False
    allow_superseded: bool = False
    mask: Callable[[str], str] = field(default=lambda text: text, repr=False)
    words: tuple[str, ...] = ()
    journals: list[Journal] = field(default_factory=list, repr=False)
    ending: str = ""
    declared_needs: tuple[Needs, ...] | None = None
    """Those of the running command; None outside the command line."""

    def mask_secrets(self, text: str) -> str:
        """Redact the secrets known at the time of the call. `mask` is replaced when a session is opened."""
        return self.mask(text)

    @property
    def inventory_path(self) -> Path:
        return self.chosen or Path(os.environ.get(INVENTORY_VARIABLE) or DEFAULT_INVENTORY)

    @property
    def state_directory(self) -> Path:
        return self.inventory_path.absolute().parent / STATE_DIRECTORY

    @property
    def journal_directory(self) -> Path:
        return self.state_directory / "journal"
