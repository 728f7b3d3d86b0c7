"""The collector's entry point: `serve`, or one of the requests in `messages.py`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from kbpg.on_host.history import messages
from kbpg.on_host.history.database import open_for_reading
from kbpg.on_host.history.settings import STORE_PATH
from kbpg.on_host.history.totals import Totals, list_contents
from kbpg.on_host.protocol import Handler, by_command, dispatch

T = TypeVar("T")


def build_handlers(path: Path) -> dict[str, Handler]:
    def contents(request: messages.ListContents) -> messages.Contents:
        with open_for_reading(path) as connection:
            return list_contents(connection)

    def read(method: Callable[[Totals], T], selection: messages.Selection) -> T:
        with open_for_reading(path) as connection:
            return method(Totals(connection, selection))

    return by_command(
        messages.ListContents.handled_by(contents),
        messages.ReadStatements.handled_by(lambda request: read(Totals.statements, request.selection)),
        messages.ReadSeries.handled_by(lambda request: read(Totals.series, request.selection)),
        messages.ReadLoad.handled_by(lambda request: read(Totals.load, request.selection)),
        messages.ReadWaits.handled_by(lambda request: read(Totals.waits, request.selection)),
        messages.ReadBlocking.handled_by(lambda request: read(Totals.blocking, request.selection)),
        messages.ReadBreakdown.handled_by(lambda request: read(Totals.breakdown, request.selection)),
    )


def main() -> int:
    if sys.argv[1:] != ["serve"]:
        return dispatch(build_handlers(Path(STORE_PATH)))
    from kbpg.on_host.history.service import serve  # importing psycopg would slow down every request

    serve()
    return 0
