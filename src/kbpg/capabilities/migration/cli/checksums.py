"""The option that skips the long part of the verification."""

from typing import Annotated

import typer

from kbpg.cli.console import Line, Style

SkipChecksums = Annotated[
    bool,
    typer.Option(
        "--skip-checksums", help="Skip comparing the rows. The schema and privileges are still verified."
    ),
]


def skipped_checksums_warning(rows_compared: bool | None) -> list[Line]:
    if rows_compared is False:
        return [Line("warning: the rows were not compared (--skip-checksums)", Style.WARNING)]
    return []
