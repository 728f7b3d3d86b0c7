"""What a command passes to its session, and what it gets."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from kbpg.cluster.records.keeper import Records
from kbpg.common.errors import HostError
from kbpg.common.prompts import YesNoPrompt
from kbpg.common.secret import Secret
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.engine.context import Context
from kbpg.engine.facts import FactStore
from kbpg.engine.journal import CommandWatcher
from kbpg.engine.lock import HostLocks
from kbpg.engine.transport.host import Writer
from kbpg.engine.transport.settings import Recorder


@dataclass
class Session:
    """An open session. `hosts` excludes the `unreachable` ones; `found` is the credentials file, if there is one.

    `unknown` are the passwords found neither in the file nor on a host; None if the hosts were not searched. `learn`
    registers more secrets for masking in the journal, before they are used. `known` holds the facts read while
    it was opened. `records` is None for commands that do not wait for the hosts' record.
    """

    context: Context
    found: ParsedCredentialsFile | None
    hosts: Mapping[str, Writer]
    controller: Writer
    journal: Recorder
    unreachable: Mapping[str, HostError] = field(default_factory=dict)
    unknown: tuple[str, ...] | None = None
    learn: Callable[[Iterable[Secret]], None] = lambda secrets: None
    known: FactStore = field(default_factory=FactStore)
    records: Records | None = None
    locks: HostLocks = field(default_factory=HostLocks)


@dataclass(frozen=True)
class UserInteraction:
    """Callbacks for interacting with the user.

    `ask` confirms an unknown host key; without it, the key is rejected unless the options allow it. A `Prompter` also
    prompts for the sudo password. `warn` receives warnings for the user, and `watcher` every command.
    """

    ask: YesNoPrompt | None = None
    warn: Callable[[str], None] = lambda text: None
    watcher: CommandWatcher | None = None


NO_INTERACTION = UserInteraction()
"""No prompts and no output."""
