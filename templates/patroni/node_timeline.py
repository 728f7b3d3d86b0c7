"""Promote no node while another one has a later timeline of the same cluster.

The consensus store normally prevents that, but not if it was restored from a snapshot. So this asks the db hosts of
the node's own configuration, and they answer from their disks. The API gains GET /timeline.
`ha` is Patroni's `patroni.ha.Ha`.
"""

from __future__ import annotations

import json
import logging
import math
import re
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CONNECT_TIMEOUT, READ_TIMEOUT = 1.0, 2.0
STARTUP_WAIT = 15.0
"""Seconds for which a node that has just started waits for a host whose Patroni is not listening yet."""
SEGMENT = re.compile(r"[0-9A-F]{24}")

logger = logging.getLogger("kbpg")


@dataclass(frozen=True)
class Answer:
    """`refused` means that the host is up, but Patroni is not listening."""

    timeline: int = 0
    identifier: str | None = None
    refused: bool = False


def latest_timeline(data_directory: str) -> int:
    """Return the latest of which the node has WAL, or 0. History files may be those of abandoned timelines."""
    try:
        names = [each.name for each in Path(data_directory, "pg_wal").iterdir()]
    except OSError:
        return 0
    return max((int(name[:8], 16) for name in names if SEGMENT.fullmatch(name)), default=0)


def own_answer(ha: Any) -> Answer:
    node = ha.state_handler
    timeline = latest_timeline(node.data_dir)
    return Answer(timeline, node.sysid if timeline else None)


def ask_host(ha: Any, host: str) -> Answer:
    """An earlier kbpg version answers with Patroni's status, which has the same keys while PostgreSQL runs."""
    import urllib3

    rest = ha.patroni.config["restapi"]
    scheme = "https" if "certfile" in rest else "http"
    url = f"{scheme}://{host}:{rest['connect_address'].rpartition(':')[2]}/timeline"
    timeout = urllib3.Timeout(connect=CONNECT_TIMEOUT, read=READ_TIMEOUT)
    try:
        body = json.loads(ha.patroni.request.request("GET", url, timeout=timeout, retries=False).data)
        return Answer(int(body.get("timeline") or 0), body.get("database_system_identifier"))
    except Exception as error:  # noqa: BLE001 (however it fails, that host has not answered)
        return Answer(refused=isinstance(error.__cause__, ConnectionRefusedError))


def find_later_timeline(own: Answer, others: Mapping[str, Answer]) -> str | None:
    for host, other in others.items():
        if other.identifier == own.identifier and other.timeline > own.timeline:
            return f"{host} has timeline {other.timeline}, and this node only {own.timeline}"
    return None


class TimelineCheck:
    def __init__(self, ha: Any, hosts: Callable[[], list[str]], is_deliberate: Callable[[], bool]) -> None:
        self._ha, self._hosts, self._is_deliberate = ha, hosts, is_deliberate
        self._first_check: float | None = None
        self._has_seen_primary = False
        self._passed_at = -math.inf
        self.later_timeline: str | None = None
        """Why this node was last kept from becoming the primary; None once the cluster has one."""

    def observe_cluster(self) -> None:
        """Once there has been a primary, a Patroni that is not listening is more likely down than starting."""
        ha, leader = self._ha, self._ha.cluster.leader
        if not leader:
            return
        if ha.has_lock(False):
            has_primary = ha.state_handler.role in ("primary", "master", "standby_leader")
        else:
            has_primary = ha.kbpg.wal.sample.last_message is not None
        if has_primary:
            self._has_seen_primary = True
            self.later_timeline = None

    def may_take_lock(self, patroni_agrees: Callable[[], bool]) -> bool:
        """Both checks run at once, so that an unreachable host delays a failover only once."""
        if self._ha.state_handler.is_primary() or self._ha.is_standby_cluster() or self._is_deliberate():
            agreed = patroni_agrees()
        else:
            with ThreadPoolExecutor() as pool:
                check = pool.submit(self._check)
                agreed = patroni_agrees() and check.result()
        self._passed_at = time.monotonic() if agreed else -math.inf
        return agreed

    def may_promote(self) -> bool:
        """A node also has the lock without an election: after its restart, or in a store that is out of date."""
        return time.monotonic() - self._passed_at < self._ha.dcs.ttl or self._check()

    def _check(self) -> bool:
        hosts = self._hosts()
        with ThreadPoolExecutor() as pool:
            others = dict(zip(hosts, pool.map(lambda host: ask_host(self._ha, host), hosts), strict=True))
        self.later_timeline = find_later_timeline(own_answer(self._ha), others)
        if self.later_timeline:
            logger.warning("not becoming the primary: %s", self.later_timeline)
            return False
        self._first_check = self._first_check or time.monotonic()
        may_wait = not self._has_seen_primary and time.monotonic() - self._first_check < STARTUP_WAIT
        if may_wait and (starting := [host for host, other in others.items() if other.refused]):
            logger.info("waiting for Patroni on %s, which may have a later timeline", ", ".join(starting))
            return False
        return True


def extend_ha(cls: Any, hosts: Callable[[Any], list[str]], is_deliberate: Callable[[Any], bool]) -> None:
    """`hosts` returns the addresses of the other db hosts, and `is_deliberate` whether kbpg has compared them."""
    init, run_cycle = cls.__init__, cls.run_cycle
    is_healthiest_node, enforce_primary_role = cls.is_healthiest_node, cls.enforce_primary_role

    def init_with_check(ha: Any, *arguments: Any) -> None:
        init(ha, *arguments)
        ha.timelines = TimelineCheck(ha, lambda: hosts(ha), lambda: is_deliberate(ha))

    def observe_and_run_cycle(ha: Any) -> Any:
        ha.timelines.observe_cluster()
        return run_cycle(ha)

    def promote_if_current(ha: Any, *messages: str) -> Any:
        node = ha.state_handler
        if node.role in ("primary", "master", "promoted") or node.is_primary() or ha.timelines.may_promote():
            return enforce_primary_role(ha, *messages)
        if ha.timelines.later_timeline:
            ha.release_leader_key_voluntarily()
        return "not promoting: another node may have later commits"

    cls.__init__ = init_with_check
    cls.run_cycle = observe_and_run_cycle
    cls.is_healthiest_node = lambda ha: ha.timelines.may_take_lock(lambda: is_healthiest_node(ha))
    cls.enforce_primary_role = promote_if_current


def extend_api(cls: Any) -> None:
    """This must follow node_hooks.py, whose part of the status it adds to."""
    get_status = cls.get_postgresql_status

    def get_status_with_reason(handler: Any, *arguments: Any, **options: Any) -> Any:
        status = get_status(handler, *arguments, **options)
        status["kbpg"]["later_timeline"] = handler.server.patroni.ha.timelines.later_timeline
        return status

    def get_timeline(handler: Any) -> None:
        own = own_answer(handler.server.patroni.ha)
        body = {"timeline": own.timeline, "database_system_identifier": own.identifier}
        handler.write_response(200, json.dumps(body), "application/json")

    cls.get_postgresql_status = get_status_with_reason
    cls.do_GET_timeline = get_timeline
