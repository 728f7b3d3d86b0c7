"""The collector's main process: it runs the recorders, and publishes their status."""

from __future__ import annotations

import json
import logging
import signal
import threading
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from kbpg.common.wait import Poll
from kbpg.on_host.codec import from_json, to_json
from kbpg.on_host.history.recorder import Recorder
from kbpg.on_host.history.settings import (
    CONFIG_DIR,
    PASSWORD_FILE,
    SETTINGS_FILE,
    STATUS_PATH,
    STORE_PATH,
    Settings,
)
from kbpg.on_host.history.source import Source
from kbpg.on_host.history.store import Store

STATUS_INTERVAL = 1.0
FLUSH_TIMEOUT = 3.0
"""Seconds for each recorder to store its unfinished minute when the container stops."""


def serve() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s: %(message)s")
    settings = from_json(Settings, json.loads(Path(CONFIG_DIR, SETTINGS_FILE).read_bytes()))
    password = Path(CONFIG_DIR, PASSWORD_FILE).read_text(encoding="utf-8")
    store = Store(Path(STORE_PATH), settings.keep, settings.max_size)
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    recorders = []
    for node, address in settings.nodes.items():
        parameters = {**settings.connection, "host": address, "password": password}
        recorder = Recorder(node, partial(Source, parameters, settings.site_addresses), store, stopping)
        recorder.start()
        recorders.append(recorder)
    for _ in Poll(0, STATUS_INTERVAL, over=stopping.is_set):
        _publish_status(recorders)
    for recorder in recorders:
        recorder.join(FLUSH_TIMEOUT)


def _publish_status(recorders: Iterable[Recorder]) -> None:
    status = {recorder.node: recorder.status for recorder in recorders}
    temporary = Path(f"{STATUS_PATH}.new")
    temporary.write_text(json.dumps(to_json(status)), encoding="utf-8")
    temporary.replace(STATUS_PATH)
