"""kbpg's version, which names the commit that it was built from: 0.1.0.post20260314092653+g1a2b3c4d.

It has the commit's time and hash. Unlike a tag or a count of commits, those are the same in a shallow clone and in an
archive. The version is only displayed and recorded: no desired state and no compatibility check may depend on it.

The build runs this file by itself (pyproject.toml), so it imports only the standard library.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

BASE_VERSION = "0.1.0"
HASH_LENGTH = 8
GIT_TIMEOUT = 10
PACKAGE = Path(__file__).parents[1]
SOURCE_TREE = PACKAGE.parent.parent


@cache
def kbpg_version() -> str:
    return _built_version() or _checkout_version() or _archive_version() or _version_from_contents()


def _built_version() -> str | None:
    """Return the version of a wheel or an sdist.

    importlib.metadata would also find that of an editable installation, which is stale after `git pull`.
    """
    for metadata in (*PACKAGE.parent.glob("kbpg-*.dist-info/METADATA"), SOURCE_TREE / "PKG-INFO"):
        if found := re.search(r"^Version: (\S+)", _read_if_possible(metadata), re.MULTILINE):
            return found[1]
    return None


def _checkout_version() -> str | None:
    try:
        commit = _git("log", "-1", "--no-show-signature", "--format=%ct %H")
        changes = _git("status", "--porcelain", "--untracked-files=no")
    except (OSError, subprocess.SubprocessError):
        return None
    version = _commit_version(commit)
    return f"{version}.dirty" if version and changes else version


def _archive_version() -> str | None:
    """`git archive` writes the commit into this file, because .gitattributes tells it to."""
    return _commit_version(_read_if_possible(SOURCE_TREE / ".git_archival.txt"))


def _version_from_contents() -> str:
    """Tell copies of the source apart even if their commits are unknown."""
    digest = hashlib.sha256()
    for path in sorted((*PACKAGE.rglob("*"), *SOURCE_TREE.glob("templates/**/*"))):
        if "__pycache__" not in path.parts:
            digest.update(_read_if_possible(path).encode())
    return f"{BASE_VERSION}+source{digest.hexdigest()[:HASH_LENGTH]}"


def _commit_version(commit: str) -> str | None:
    """Return the version of a commit that is given in git's format `%ct %H`."""
    found = re.fullmatch(r"(?P<time>\d+) (?P<hash>[0-9a-f]+)", commit.strip())
    if not found:
        return None
    committed = datetime.fromtimestamp(int(found["time"]), UTC)
    return f"{BASE_VERSION}.post{committed:%Y%m%d%H%M%S}+g{found['hash'][:HASH_LENGTH]}"


def _git(*arguments: str) -> str:
    """Query kbpg's own repository: neither one around it, nor the one whose git hook runs kbpg."""
    return subprocess.run(
        ["git", "--git-dir=.git", "--no-optional-locks", *arguments],
        cwd=SOURCE_TREE,
        env={name: value for name, value in os.environ.items() if not name.startswith("GIT_")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        check=True,
        timeout=GIT_TIMEOUT,
    ).stdout


def _read_if_possible(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
