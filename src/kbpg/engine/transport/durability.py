"""Make the commands that remove or rename files durable, as `Writer.write` is.

After a power loss, a removed marker could otherwise be back, or data that was set aside be the live data again.

Without an option, `sync PATH` of Rust coreutils syncs all file systems and reports no error. On a host, sync a
directory with `sync -d`. That is fdatasync(2), which omits a file's owner and mode, so sync a file with
`dd conv=fsync`.
"""

import posixpath
import shlex
from collections.abc import Sequence

CHANGE_DIRECTORIES = ("rm", "mv", "ln")


def with_directory_sync(argv: Sequence[str]) -> Sequence[str]:
    """Return a command that also syncs the directories that `argv` changes. Other commands are left as they are."""
    paths = [posixpath.normpath(word) for word in argv[1:] if word.startswith("/")]
    if argv[0] not in CHANGE_DIRECTORIES or not paths:
        return argv
    directories = [posixpath.dirname(path) for path in paths]
    if "-t" in argv:
        directories.append(argv[argv.index("-t") + 1])
    listed = shlex.join(dict.fromkeys(directories))
    script = f'"$@" || exit; for d in {listed}; do [ ! -d "$d" ] || sync -d "$d" || exit; done'
    return ["sh", "-c", script, "sh", *argv]
