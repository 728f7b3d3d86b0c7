"""Open a session's journal, and show its commands with `-v`."""

import contextlib
from collections.abc import Iterator

from kbpg.engine.journal import CommandWatcher, Journal, Redactor, run_metadata
from kbpg.engine.options import Options
from kbpg.engine.transport.settings import Recorder


@contextlib.contextmanager
def open_journal(
    options: Options, doing: str, redactor: Redactor, watcher: CommandWatcher | None
) -> Iterator[Recorder]:
    """From now on, the command's output is masked like the journal."""
    about = run_metadata(options.words, options.inventory_path)
    with Journal(options.journal_directory, doing, redactor, about, watcher) as journal:
        options.run.masks.append(journal.mask)
        options.passwords.set_mask_callback(redactor.add)
        options.run.journals.append(journal)
        yield journal
