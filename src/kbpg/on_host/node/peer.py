"""Poll the nodes of the other site, and measure how far the standby lags. See site.py for their reports."""

from __future__ import annotations

import http.client
import json
import math
import ssl
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from kbpg.on_host.node.staleness import replayable

Report = dict[str, Any]
TIMEOUT, FIRST_TIMEOUT = 2.0, 5.0
"""Seconds for a request. The first decides whether a site that has just started may accept writes."""
CURRENT_FOR = 4.0
"""Seconds for which a report or a measurement counts as current."""


def fetch_report(host: str, timeout: float, port: int, ca_file: str) -> Report:
    context = ssl.create_default_context(cafile=ca_file)
    # It exists while the other site may have certificates from a replaced CA
    with suppress(FileNotFoundError):
        context.load_verify_locations(Path(ca_file).with_name("former-ca.crt"))
    with closing(http.client.HTTPSConnection(host, port, timeout=timeout, context=context)) as connection:
        connection.request("GET", "/site")
        return dict(json.load(connection.getresponse()))


def _concerns(report: Report, identifier: str | None) -> bool:
    """The new version of an upgrade has its own system identifier, but must yield to a promotion all the same."""
    overrides_upgrade = report.get("overrides") == report["epoch"] and not report["standby"]
    return overrides_upgrade or report["identifier"] == identifier or not identifier


class Peer:
    """What this node knows about the other site."""

    def __init__(self) -> None:
        self.reports: dict[str, Report] = {}
        """Of the nodes that responded to their last request."""
        self.epoch = -1
        """The highest with which it was seen as the source."""
        self.checked = False
        self.leader_address: str | None = None
        """Of its last known leader, as are the next two."""
        self.last_report = Report()
        self.last_seen = -math.inf

    @property
    def leader(self) -> Report:
        return self.last_report if time.monotonic() - self.last_seen < CURRENT_FOR else {}

    def poll(
        self, hosts: Sequence[str], fetch: Callable[[str, float], Report], identifier: str | None
    ) -> None:
        """Query its leader, or else all nodes. Those of another cluster are ignored."""

        def is_leader(host: str) -> bool:
            try:
                report = fetch(host, TIMEOUT if self.checked else FIRST_TIMEOUT)
                ours = _concerns(report, identifier)
            except (OSError, ValueError, TypeError, KeyError, http.client.HTTPException):
                ours = False
            if not ours:
                self.reports.pop(host, None)
                return False
            if not report["standby"]:
                self.epoch = max(self.epoch, report["epoch"])
            self.reports[host] = report
            if report["leader"]:
                self.leader_address = host
                self.last_report = report
                self.last_seen = time.monotonic()
                self.checked = True
            return bool(report["leader"])

        known = self.leader_address
        if known and known in hosts and self.leader and is_leader(known):
            hosts = [known]
        else:
            with ThreadPoolExecutor() as pool:
                list(pool.map(is_leader, hosts))
        self.reports = {host: each for host, each in self.reports.items() if host in hosts}
        self.checked = True


POSITION_QUERY = """
select pg_is_in_recovery(),
       (case when pg_is_in_recovery() then pg_last_wal_replay_lsn()
             else pg_current_wal_flush_lsn() end - '0/0')::bigint,
       exists (select from pg_stat_wal_receiver where status = 'streaming'),
       extract(epoch from coalesce(pg_last_xact_replay_timestamp(),
                                   (pg_control_checkpoint()).checkpoint_time))::float8
"""


class Position(NamedTuple):
    """The result of `POSITION_QUERY`. The defaults stand for a PostgreSQL that is not running."""

    recovering: bool = True
    lsn: int = 0
    streaming: bool = False
    last_commit: float = 0.0


def aged(lag: float | None, measured: float) -> float | None:
    """Return a lag that keeps growing once its measurement is no longer current."""
    age = time.monotonic() - measured
    return None if lag is None else round(lag + (age if age > CURRENT_FOR else 0), 1)


class Lag:
    """For how many seconds this node may have lacked the source's commits. An idle source causes none."""

    def __init__(self) -> None:
        self._complete_until = 0.0
        self._measured = 0.0
        self._seconds: float | None = None

    def observe(self, own: Position, source: Report) -> None:
        if not own.lsn:
            return
        now = time.time()
        current = own.streaming and source.get("writable") and own.lsn >= replayable(source["lsn"]) > 0
        self._complete_until = (
            now if current or not own.recovering else max(self._complete_until, own.last_commit)
        )
        self._seconds = max(0.0, now - self._complete_until)
        self._measured = time.monotonic()

    @property
    def seconds(self) -> float | None:
        return aged(self._seconds, self._measured)
