"""What the inventory's directory shows about its past: the last revision seen there, and its git history."""

import hashlib
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from kbpg.common.local import STATE_DIRECTORY, replace_file

MAX_COMMITS = 200
GIT_TIMEOUT = 10


@dataclass(frozen=True)
class CommittedFiles:
    own: bytes
    shared: bytes | None


class Checkout:
    """Works without git, and in a read-only directory."""

    def __init__(self, inventory: Path, cluster: str, shared: Path | None = None) -> None:
        self._file = inventory.resolve()
        self._shared = os.path.relpath(shared.resolve(), self._file.parent) if shared else None
        self._marker = inventory.absolute().parent / STATE_DIRECTORY / f"seen-{cluster}"
        self.id = hashlib.sha256(os.fsencode(f"{socket.gethostname()}:{self._file.parent}")).hexdigest()[:16]

    def last_seen(self) -> str:
        """Return the id of the latest revision that was applied, pulled or matched here."""
        try:
            return self._marker.read_text(errors="replace").strip()
        except OSError:
            return ""

    def mark_seen(self, revision: str) -> None:
        if revision != self.last_seen():
            with suppress(OSError):
                self._marker.parent.mkdir(mode=0o700, exist_ok=True)
                replace_file(self._marker, f"{revision}\n".encode(), mode=0o600)

    @cached_property
    def _names(self) -> list[str]:
        """The inventory, and its shared file if that is in the same repository."""
        if self._shared and self._git("ls-files", "--", self._shared) is not None:
            return [self._file.name, self._shared]
        return [self._file.name]

    @cached_property
    def commit(self) -> str | None:
        """The last commit that changed the inventory or its shared file."""
        return next(iter(self._commits(1)), None)

    @cached_property
    def has_full_history(self) -> bool:
        return bool(self.commit) and self._git("rev-parse", "--is-shallow-repository") == b"false\n"

    @cached_property
    def is_committed(self) -> bool:
        return bool(self.commit) and self._git("status", "--porcelain", "--", *self._names) == b""

    def is_behind(self, commit: str | None) -> bool:
        if not (self.commit and commit and commit.isalnum()) or commit == self.commit:
            return False
        return self._git("merge-base", "--is-ancestor", self.commit, commit) is not None

    def committed_versions(self) -> Iterator[CommittedFiles]:
        """Yield the files' contents on this branch, oldest first."""
        for commit in reversed(self._commits(MAX_COMMITS)):
            if content := self._git("cat-file", "blob", f"{commit}:./{self._file.name}"):
                shared = self._git("cat-file", "blob", f"{commit}:./{self._shared}") if self._shared else None
                yield CommittedFiles(content, shared)

    def _commits(self, count: int) -> list[str]:
        found = self._git("rev-list", "--topo-order", f"--max-count={count}", "HEAD", "--", *self._names)
        return (found or b"").decode().split()

    def _git(self, *words: str) -> bytes | None:
        argv = ["git", "--no-optional-locks", "--literal-pathspecs", "-C", str(self._file.parent), *words]
        try:
            return subprocess.run(
                argv, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=GIT_TIMEOUT
            ).stdout
        except OSError, subprocess.SubprocessError:
            return None
