"""kbpg's version: the release number and the commit that it was built from, such as 1.2.0+g1a2b3c4d.

A package index rejects the part after `+`, so a package's version is `RELEASE` alone, and script/_build_hook.py
records the full version in it. The version is only displayed and recorded: no desired state and no compatibility
check may depend on it.

The build runs this file by itself, so it imports only the standard library.
"""

import hashlib
import os
import re
import subprocess
from functools import cache
from pathlib import Path

RELEASE = "0.9.0"
HASH_LENGTH = 8
GIT_TIMEOUT = 10
PACKAGE = Path(__file__).parents[1]
SOURCE_TREE = PACKAGE.parent.parent
BUILD_RECORD = PACKAGE / "built_version.txt"


@cache
def kbpg_version() -> str:
    return _built_version() or _checkout_version() or _archive_version() or _version_from_contents()


def _built_version() -> str | None:
    """Return the version of a wheel or an sdist."""
    return _read_if_possible(BUILD_RECORD).strip() or None


def _checkout_version() -> str | None:
    try:
        commit = _git("log", "-1", "--no-show-signature", "--format=%H")
        changes = _git("status", "--porcelain", "--untracked-files=no")
    except OSError, subprocess.SubprocessError:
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
    return f"{RELEASE}+source{digest.hexdigest()[:HASH_LENGTH]}"


def _commit_version(commit: str) -> str | None:
    """Return the version of a commit, or None if the text is not a hash."""
    found = re.fullmatch(r"[0-9a-f]+", commit.strip())
    return f"{RELEASE}+g{found[0][:HASH_LENGTH]}" if found else None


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
