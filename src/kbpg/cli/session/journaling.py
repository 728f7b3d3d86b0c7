"""Open a session's journal, and show its commands with `-v`."""

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from kbpg.cli.session.model import CommandWatcher
from kbpg.engine.journal import Journal, Redactor, run_metadata
from kbpg.engine.transport.settings import Recorder

if TYPE_CHECKING:
    from kbpg.engine.options import Options


@contextlib.contextmanager
def open_journal(
    options: Options, doing: str, redactor: Redactor, watcher: CommandWatcher | None
) -> Iterator[Recorder]:
    """From now on, the command's output is masked like the journal."""
    about = run_metadata(options.words, options.inventory_path)
    with Journal(options.journal_directory, doing, redactor, about) as journal:
        options.run.masks.append(journal.mask)
        options.passwords.set_mask_callback(redactor.add)
        options.run.journals.append(journal)
        yield _WatchingRecorder(journal, watcher) if watcher else journal


class _WatchingRecorder:
    """A recorder that also passes each command to a watcher (`-v`)."""

    def __init__(self, journal: Recorder, watcher: CommandWatcher) -> None:
        self._journal = journal
        self._watcher = watcher

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        self._journal.record(host, command, status=status, seconds=seconds, sent=sent, received=received)
        self._watcher.report_command(host, self._journal.mask(shlex.join(command)), status, seconds)

    def mask(self, text: str) -> str:
        return self._journal.mask(text)
