"""The collector's entry point: `serve`, or one of the requests in `messages.py`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from kbpg.agent.protocol import Handler, by_command, dispatch
from kbpg.history.agent import messages
from kbpg.history.agent.database import open_for_reading
from kbpg.history.agent.settings import STORE_PATH
from kbpg.history.agent.totals import Totals, list_contents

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
    from kbpg.history.agent.service import serve  # importing psycopg would slow down every request

    serve()
    return 0
