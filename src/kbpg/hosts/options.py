"""The command-line options that affect SSH connections."""

from dataclasses import dataclass, field

from kbpg.prompts import SudoPasswords


@dataclass(kw_only=True)
class ConnectOptions:
    """How to connect. `patience` lowers the inventory's connect timeout; `passwords` are those entered for sudo."""

    accept_new_host_keys: bool = False
    patience: float | None = None
    passwords: SudoPasswords = field(default_factory=SudoPasswords, repr=False)
