"""What is at a path on a host."""

from __future__ import annotations

import hashlib
import secrets
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from kbpg.engine.facts import NotKnown, ShellFact
from kbpg.hosts.host import Joint, Output, Writer

# --- Questions about many paths, asked with one `stat` for all of them ---


NOTHING_THERE = 44
"""Exit status of a fragment that has found nothing at its path."""


def statted(paths: Sequence[str], options: str, then: Sequence[str]) -> Joint:
    """Return how `stat` with `options` prints its line about each of `paths`, or the status `NOTHING_THERE`.

    `then` are fragments, one a path, that print what else is to be said of what is there; their status is the
    answer's. What disappears meanwhile makes `stat` fail, and with it the joint question.
    """
    quoted = " ".join(map(shlex.quote, paths))
    prepare = (
        f"set --; seen=; for p in {quoted}; do "
        'if [ -e "$p" ]; then set -- "$@" "$p"; seen=${seen}1; else seen=${seen}0; fi; done; '
        f'n=$#; [ $n -gt 0 ] && found=$(stat {options} -- "$@" 2>/dev/null) && '
        "{ IFS='\n'; set -f; set -- $found; set +f; unset IFS; [ $# -eq $n ]; }"
    )
    shorts = (
        f"case $seen in 1*) printf '%s\\n' \"$1\"; shift; {more or ':'}; s=$?;; *) s={NOTHING_THERE};; esac; "
        "seen=${seen#?}"
        for more in then
    )
    return Joint(prepare, tuple(shorts))


# --- What is in a file, and who owns it ---


_STAT = "-c '%u:%g %a'"
RUN_KEY = secrets.token_hex(16)
"""Keys the digests of files with secrets: one that leaks is worth nothing outside this run."""


@dataclass(frozen=True)
class FileState:
    """What is at a path: owner "uid:gid", mode, digest, and the text unless the file is secret."""

    owner: str
    mode: int
    digest: str
    text: str | None


@dataclass(frozen=True)
class FileFact(ShellFact[FileState | None]):
    """What is at `path`; None when nothing is there."""

    path: str
    secret: bool = False
    kind: ClassVar[str] = "file"

    @property
    def key(self) -> str:
        """Return the name of the question."""
        return f"file:{self.path}"

    @property
    def script(self) -> str:
        """Return the fragment: a line from stat, and the content or, of what is secret, a digest."""
        path = shlex.quote(self.path)
        return f"[ -e {path} ] || exit {NOTHING_THERE}; stat {_STAT} {path} && {self._content}"

    @property
    def _content(self) -> str:
        path = shlex.quote(self.path)
        return f"{{ printf %s '{RUN_KEY}'; cat {path}; }} | sha256sum" if self.secret else f"cat {path}"

    @staticmethod
    def together(questions: Sequence[FileFact]) -> Joint:
        """Return how many of them are asked at once."""
        contents = [question._content for question in questions]
        return statted([question.path for question in questions], _STAT, contents)

    def parse(self, output: Output) -> FileState | None:
        """Read the answer."""
        if output.status == NOTHING_THERE:
            return None
        if not output.ok:
            raise NotKnown(f"{self.path} cannot be read: {output.stderr.strip() or output.stdout.strip()}")
        stat, _, rest = output.stdout.partition("\n")
        owner, mode = stat.split()
        if self.secret:
            return FileState(owner, int(mode, 8), rest.split()[0], None)
        return FileState(owner, int(mode, 8), digest(rest.encode()), rest)


def combined(contents: Iterable[bytes]) -> str:
    """Return one digest over several files; kept beside them on the host, so it opens nothing new."""
    total = hashlib.sha256()
    for content in contents:
        total.update(hashlib.sha256(content).digest())
    return total.hexdigest()[:16]


def digest(content: bytes, *, secret: bool = False) -> str:
    """Return the digest of what `FileFact` finds: of a secret file, the one that the host computes."""
    key = RUN_KEY.encode() if secret else b""
    return hashlib.sha256(key + content).hexdigest()


def make_directory(host: Writer, path: str, owner: str, mode: int) -> None:
    """Create a directory unless it exists, and set its mode and its owner ("uid:gid"). Raises `HostError`."""
    host.run(["install", "-d", "-m", f"{mode:04o}", path])
    host.run(["chown", owner, path])  # `install -o` of Rust coreutils refuses a uid that has no name
