"""Write report files atomically. They may contain statements, so the umask decides who can read them."""

import json
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from kbpg.cli.report.acceptance import (
    Document,
    render_drill_junit,
    render_html,
    render_junit,
    render_markdown,
)
from kbpg.cli.report.drill import render_html as drill_html
from kbpg.cli.report.drill import render_markdown as drill_markdown
from kbpg.common.errors import KbpgError, UsageError, describe_os_error
from kbpg.common.local import default_file_mode


def _render_json(document: Document) -> str:
    return json.dumps(document, indent=2, ensure_ascii=False) + "\n"


FileRenderers = Mapping[str, Callable[["Document"], str]]

VALIDATION_FILES: FileRenderers = {
    "report.md": render_markdown,
    "report.html": render_html,
    "report.json": _render_json,
    "junit.xml": render_junit,
}
"""The files of a `kbpg validate` report, each with the function that renders it."""
DRILL_FILES: FileRenderers = {
    "drill.md": drill_markdown,
    "drill.html": drill_html,
    "drill.json": _render_json,
    "junit.xml": render_drill_junit,
}
"""The same for a `kbpg drill` report."""


def prepare_report_directory(directory: Path) -> None:
    """Create the directory, so that an unusable path is reported before any work is done. Raises UsageError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"{directory}: {describe_os_error(error)}") from error
    if not os.access(directory, os.W_OK | os.X_OK):
        raise UsageError(f"{directory}: directory is not writable")


def write_report_files(
    directory: Path, document: Document, files: FileRenderers = VALIDATION_FILES
) -> list[Path]:
    """Write every file and return the paths. Raises `KbpgError`; no file is left partly written."""
    texts = {name: make(document) for name, make in files.items()}
    try:
        return [_write_atomically(directory / name, text) for name, text in texts.items()]
    except OSError as error:
        raise KbpgError(f"could not write to {directory}: {describe_os_error(error)}") from error


def _write_atomically(path: Path, text: str) -> Path:
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    temporary = Path(name)
    try:
        with open(descriptor, "wb") as stream:  # noqa: PTH123 - a descriptor, not a path
            stream.write(text.encode("utf-8", "replace"))
            stream.flush()
            os.fchmod(descriptor, default_file_mode())
            os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    return path
