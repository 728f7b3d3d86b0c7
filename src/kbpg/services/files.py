"""Read the owner, mode and contents of files on a host."""

import hashlib
import secrets
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import ClassVar

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.engine.transport.host import CombinedQueries, Output, Writer

# --- One `stat` for many paths ---


NOT_FOUND_STATUS = 44
"""Exit status of a script whose path does not exist."""


def path_exists(path: str, output: Output) -> bool:
    """Return whether the script that read `path` has found it. Raises `NotKnown` if the script failed."""
    if output.status not in (0, NOT_FOUND_STATUS):
        raise NotKnown(f"could not read {path}: {output.stderr.strip() or output.stdout.strip()}")
    return output.ok


def batch_stat_script(paths: Sequence[str], options: str, then: Sequence[str]) -> CombinedQueries:
    """Return a batch that prints the `stat` line for each of `paths`, or sets the status `NOT_FOUND_STATUS`.

    `then` has one script per path, which runs if the path exists and determines that result's status. If a path
    disappears meanwhile, `stat` fails, and so does the whole batch.
    """
    quoted = " ".join(map(shlex.quote, paths))
    prepare = (
        "LC_ALL=C; "  # loading a locale is a large part of the CPU time of a short process
        f"set --; seen=; for p in {quoted}; do "
        'if [ -e "$p" ]; then set -- "$@" "$p"; seen=${seen}1; else seen=${seen}0; fi; done; '
        f'n=$#; [ $n -gt 0 ] && found=$(stat {options} -- "$@" 2>/dev/null) && '
        "{ IFS='\n'; set -f; set -- $found; set +f; unset IFS; [ $# -eq $n ]; }"
    )
    shorts = (
        f"case $seen in 1*) printf '%s\\n' \"$1\"; shift; {more or ':'}; s=$?;; *) s={NOT_FOUND_STATUS};; esac; "
        "seen=${seen#?}"
        for more in then
    )
    return CombinedQueries(prepare, tuple(shorts))


# --- File contents and ownership ---


_STAT = "-c '%u:%g %a'"
SECRET_DIGEST_KEY = secrets.token_hex(16)
"""Key for the digests of secret files, so that a leaked digest is useless outside this run."""


@dataclass(frozen=True)
class FileState:
    """A file's owner ("uid:gid"), mode, digest and, unless it is secret, text."""

    owner: str
    mode: int
    digest: str
    text: str | None


@dataclass(frozen=True)
class FileFact(ShellFact[FileState | None]):
    """The file at `path`; None if it does not exist."""

    path: str
    secret: bool = False
    kind: ClassVar[str] = "file"

    @property
    def key(self) -> str:
        return f"file:{self.path}"

    @property
    def script(self) -> str:
        """Print a line from stat, then the contents or, for a secret file, a digest."""
        path = shlex.quote(self.path)
        return f"[ -e {path} ] || exit {NOT_FOUND_STATUS}; stat {_STAT} {path} && {self._content_script}"

    @property
    def _content_script(self) -> str:
        """sed prints the same bytes as cat, and starts four times as fast as the cat of Rust coreutils."""
        content = f"sed '' {shlex.quote(self.path)}"
        return f"{{ printf %s '{SECRET_DIGEST_KEY}'; {content}; }} | sha256sum" if self.secret else content

    @staticmethod
    def together(questions: Sequence[FileFact]) -> CombinedQueries:
        contents = [question._content_script for question in questions]
        return batch_stat_script([question.path for question in questions], _STAT, contents)

    def parse(self, output: Output) -> FileState | None:
        if not path_exists(self.path, output):
            return None
        stat, _, rest = output.stdout.partition("\n")
        owner, mode = stat.split()
        if self.secret:
            return FileState(owner, int(mode, 8), rest.split()[0], None)
        return FileState(owner, int(mode, 8), content_digest(rest.encode()), rest)


def combined_digest(contents: Iterable[bytes], *, revision: str = "") -> str:
    """Return one digest of several files, and of a `StartupScript`'s revision.

    It is stored on the same host as the files, so it reveals nothing new.
    """
    total = hashlib.sha256(bytes.fromhex(revision))
    for content in contents:
        total.update(hashlib.sha256(content).digest())
    return total.hexdigest()[:16]


def content_digest(content: bytes, *, secret: bool = False) -> str:
    """Return the digest that `FileFact` reports for a file with this content."""
    key = SECRET_DIGEST_KEY.encode() if secret else b""
    return hashlib.sha256(key + content).hexdigest()


def make_directory(host: Writer, path: str, owner: str, mode: int) -> None:
    """Create a directory unless it exists, and set its mode and its owner ("uid:gid"). Raises `HostError`."""
    host.run(["install", "-d", "-m", f"{mode:04o}", path])
    host.run(["chown", owner, path])  # `install -o` of Rust coreutils refuses a uid that has no name


def directory_timestamp() -> str:
    """Return the current UTC time as used in the names of directories that are moved aside: 20261123T154501Z."""
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}"


@dataclass(frozen=True)
class AnyEntryFact(ShellFact[bool]):
    """Whether the directory has an entry that matches one of the shell patterns."""

    directory: str
    patterns: tuple[str, ...]

    @property
    def script(self) -> str:
        paths = " ".join(f"{shlex.quote(self.directory)}/{each}" for each in self.patterns)
        return f'for each in {paths}; do [ ! -e "$each" ] || exit 0; done; exit {NOT_FOUND_STATUS}'

    def parse(self, output: Output) -> bool:
        return path_exists(self.directory, output)
