"""Write report files atomically. They contain no secrets and are world-readable."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from kbpg.errors import KbpgError, UsageError
from kbpg.report.acceptance import drill_junit, html, junit, markdown
from kbpg.report.drill import html as drill_html
from kbpg.report.drill import markdown as drill_markdown

if TYPE_CHECKING:
    from kbpg.report.acceptance import Document

MODE = 0o644


def _json(document: Document) -> str:
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"


Files = Mapping[str, Callable[["Document"], str]]

FILES: Files = {
    "report.md": markdown,
    "report.html": html,
    "report.json": _json,
    "junit.xml": junit,
}
"""The files of a `kbpg validate` report, each with the function that renders it."""
DRILL_FILES: Files = {
    "drill.md": drill_markdown,
    "drill.html": drill_html,
    "drill.json": _json,
    "junit.xml": drill_junit,
}
"""The same for a `kbpg drill` report."""


def prepare(directory: Path) -> None:
    """Create the directory, so that an unusable path is reported before any work is done. Raises UsageError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"{directory}: {(error.strerror or str(error)).lower()}") from error
    if not os.access(directory, os.W_OK | os.X_OK):
        raise UsageError(f"{directory}: directory is not writable")


def write(directory: Path, document: Document, files: Files = FILES) -> list[Path]:
    """Write every file and return the paths. Raises `KbpgError`; no file is left partly written."""
    texts = {name: make(document) for name, make in files.items()}
    try:
        return [_replace(directory / name, text) for name, text in texts.items()]
    except OSError as error:
        raise KbpgError(
            f"could not write to {directory}: {(error.strerror or str(error)).lower()}"
        ) from error


def _replace(path: Path, text: str) -> Path:
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    temporary = Path(name)
    try:
        with open(descriptor, "wb") as stream:  # noqa: PTH123 - a descriptor, not a path
            stream.write(text.encode("utf-8", "replace"))
            stream.flush()
            os.fchmod(descriptor, MODE)
            os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    return path
