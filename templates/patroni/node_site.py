"""Keep at most one of two sites writable, and complete a switchover between them (docs/adr/0036-two-sites.md).

A site is the standby while its dynamic configuration has `standby_cluster`. The key `kbpg_site` holds:

    epoch          grows with each promotion of a site; 0 for the first source, -1 for a new standby
    superseded_by  the higher epoch with which the other site was seen
    expects        on the standby: it promotes itself, with this epoch, once it has the source's shutdown checkpoint
    releasing      on the former source: the epoch that it has shut down for
    cancelled      the last value of `expects` that was withdrawn
    rejoining      PostgreSQL stays stopped while kbpg moves its data to a directory with this timestamp
    cloning        the node that then clones the source, and leads the others

`ha` is Patroni's `patroni.ha.Ha`.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import node_fencing
from node_monitor import SHUTDOWN_TIMEOUT, repeat
from node_peer import POSITION_QUERY, Lag, Peer, Position, Report, aged, fetch_report

KEY = SLOT = "kbpg_site"
DEMOTING = Path("/run/postgresql/demoting-site")
"""Tells archive.sh to leave the last segments to the other site."""
POLL_INTERVAL, SWITCHOVER_POLL_INTERVAL = 1.0, 0.05
ARCHIVE_FALLBACK_DELAY = 10.0
"""Seconds without streaming before WAL is read from the archive, which would otherwise delay every promotion."""
REPLICAS_QUERY = """
select application_name, coalesce(flush_lsn - '0/0', 0)::bigint from pg_stat_replication where state = 'streaming'
"""
DROP_LOST_SLOT = """
select pg_drop_replication_slot(slot_name) from pg_replication_slots
 where slot_name = %s and wal_status = 'lost' and not active
"""

logger = logging.getLogger("kbpg")


def state_of(config: Mapping[str, Any]) -> dict[str, Any]:
    """A PATCH that creates the key also stores its nulls."""
    return {name: value for name, value in (config.get(KEY) or {}).items() if value is not None}


def is_superseded(config: Mapping[str, Any], peer_epoch: int) -> bool:
    """Return whether the other site was promoted without this one's last commits."""
    state = state_of(config)
    seen = max(peer_epoch, state.get("superseded_by", -1))
    if not config or seen <= state.get("epoch", 0):
        return False
    return "standby_cluster" not in config or bool(state.get("releasing", seen) != seen)


class Site:
    def __init__(self, ha: Any) -> None:
        self._ha, self._node = ha, ha.state_handler
        self.peer, self.lag, self.position = Peer(), Lag(), Position()
        self._shutdown: Report = {}
        """The last checkpoint of this node as the primary."""
        self._streamed = time.monotonic()
        self._was_running = False

    def start(self) -> None:
        repeat(SWITCHOVER_POLL_INTERVAL, self.poll_peer)
        repeat(POLL_INTERVAL, self.measure)

    @property
    def settings(self) -> Mapping[str, Any]:
        """Empty without a second site."""
        return self._ha.patroni.config.get("kbpg", {}).get("site") or {}

    @property
    def config(self) -> Mapping[str, Any]:
        stored = self._ha.cluster.config
        return (stored and stored.data) or self._ha.patroni.config.dynamic_configuration or {}

    @property
    def state(self) -> Mapping[str, Any]:
        return state_of(self.config)

    @property
    def is_standby(self) -> bool:
        return bool(self.settings) and "standby_cluster" in self.config

    @property
    def is_fenced(self) -> bool:
        return is_superseded(self.config, self.peer.epoch) or "rejoining" in self.state

    @property
    def needs_archive(self) -> bool:
        return time.monotonic() - self._streamed > ARCHIVE_FALLBACK_DELAY

    # --- In threads of their own ---

    def poll_peer(self) -> None:
        ha, settings = self._ha, self.settings
        if settings:
            ca_file = ha.patroni.config["restapi"]["cafile"]
            fetch = partial(fetch_report, port=settings["patroni_port"], ca_file=ca_file)
            self.peer.poll(settings["peer_db"].split(), fetch, ha.cluster.initialize or "")
        if self._source_shutdown() or (self.is_fenced and self._node.state == "running"):
            ha.wakeup()
        if not ("expects" in self.state and ha.is_leader()):
            time.sleep(POLL_INTERVAL)

    def measure(self) -> None:
        source, position = self.peer.leader, Position()
        try:
            if self.settings and self._node.state == "running":
                position = Position(*self._ha.patroni.api.query(POSITION_QUERY)[0])
                self._ha.patroni.api.query(DROP_LOST_SLOT, SLOT)  # Patroni creates it again
        except Exception as error:  # noqa: BLE001 (Patroni reports a PostgreSQL that it cannot query)
            logger.debug("could not read the WAL position: %r", error)
        # The WAL receiver takes a minute to notice that the source is gone
        receives = position.streaming and (source or position.lsn != self.position.lsn)
        self.position = position
        self.lag.observe(position, source)
        if receives or not position.recovering:
            self._streamed = time.monotonic()

    def report(self) -> Report:
        """This never waits for PostgreSQL or the consensus store."""
        config, peer, position = self.config, self.peer, self.position
        state, standby = state_of(config), not config or "standby_cluster" in config
        running = self._node.state == "running"
        fenced = self.is_fenced and (self._node.state == "stopped" or standby)
        streaming = (
            position.streaming and peer.leader.get("writable") if standby else peer.leader.get("streaming")
        )
        return {
            **state,
            "epoch": state.get("epoch", 0),
            "paired": bool(self.settings),
            "identifier": self._ha.cluster.initialize or "",
            "standby": standby,
            "fenced": fenced,
            "active": not (standby or fenced),
            "leader": self._ha.is_leader(),
            "writable": running and self._node.role in ("primary", "master", "promoted"),
            "lsn": position.lsn,
            "shutdown": self._shutdown if self._shutdown.get("epoch", -1) == state.get("releasing") else {},
            "streaming": bool(streaming),
            "lag": self.lag.seconds if standby else aged(peer.last_report.get("lag"), peer.last_seen),
            "peer_epoch": peer.epoch,
            "peer_writable": any(each["writable"] for each in list(peer.reports.values())),
            "peer_responding": len(peer.reports),
            "peer_lsn": peer.last_report.get("lsn", 0),
            "peer_seen": round(time.monotonic() - peer.last_seen, 1) if peer.last_report else None,
        }

    # --- In Patroni's HA loop ---

    def run_cycle(self, patroni_cycle: Callable[[], str]) -> str:
        if not self.settings and KEY not in self.config:
            return patroni_cycle()
        if self.is_fenced and self._node.role in ("primary", "master", "promoted"):
            self._stop_postgresql()
        try:
            self._update_store()
        except Exception as error:  # noqa: BLE001 (whatever the store or PostgreSQL raises, the next cycle retries)
            logger.warning("could not update the site's state: %s", type(error).__name__)
        if self.is_fenced:
            self._stop_postgresql()
            return "fenced: the other site was promoted; run kbpg site rejoin"
        was_running, self._was_running = self._was_running, self._node.state == "running"
        if self._was_running and not was_running:
            # A clone or a rewind may have brought the other site's patroni.dynamic.json
            self._ha.patroni.config._cache_needs_saving = True
        return patroni_cycle()

    def _stop_postgresql(self) -> None:
        node = self._node
        if self._ha._async_executor.busy:
            node.cancellable.cancel(True)
        node_fencing.kill_postgres()
        node.set_state(type(node.state)("stopped"))
        node.set_role(type(node.role)("demoted"))
        self._ha.set_is_leader(False)
        self._ha.watchdog.disable()

    def _update_store(self) -> None:
        ha = self._ha
        if self.is_fenced:
            ha.load_cluster_from_dcs()  # a replica's last view may be from before a switchover
        if self.is_fenced:
            self._stop_postgresql()
            if ha.has_lock(False):
                ha.release_leader_key_voluntarily()
            ha.touch_member()
            if self.peer.epoch > self.state.get("superseded_by", -1):
                self._save(superseded_by=self.peer.epoch)
        elif not (self.is_standby and ha.is_leader()):
            return
        elif (shutdown := self._source_shutdown()) and self._has_replayed(shutdown):
            logger.info("promoting this site: it has replayed the other site's shutdown checkpoint")
            self._save(promote=True, epoch=shutdown["epoch"], expects=None, releasing=None, cloning=None)
        elif self.state.get("releasing") == self.peer.epoch:
            self._save(releasing=None)
        elif "releasing" not in self.state and not ha.cluster.sync.is_empty:
            # Patroni does not maintain it on a standby, but would still count its voters in an election
            ha.dcs.delete_sync_state(version=ha.cluster.sync.version)

    def _save(self, *, promote: bool = False, **changes: int | None) -> None:
        """The write fails if the configuration has changed since it was read."""
        stored = self._ha.cluster.config
        config = {
            name: value for name, value in stored.data.items() if not (promote and name == "standby_cluster")
        }
        config[KEY] = state_of({KEY: {**self.state, **changes}})
        self._ha.dcs.set_config_value(json.dumps(config), stored.version)

    def _source_shutdown(self) -> Report:
        shutdown = self.peer.leader.get("shutdown") or {}
        return shutdown if shutdown.get("epoch", -1) == self.state.get("expects") else {}

    def _has_replayed(self, shutdown: Report) -> bool:
        """The replicas must have it too: one of them is promoted if this node fails now."""
        own, replicas = Position(*self._node.query(POSITION_QUERY)[0]), self._synchronous_candidates()
        copies = sum(lsn > shutdown["lsn"] for lsn in replicas.values())
        return bool(
            own.lsn > shutdown["lsn"]
            and copies >= min(len(replicas), self.config["synchronous_node_count"])
            and self._node.get_replica_timeline() == shutdown["timeline"]
        )

    def _synchronous_candidates(self) -> dict[str, int]:
        names = {each.name for each in self._ha.cluster.members if not (each.nosync or each.nofailover)}
        return {name: lsn for name, lsn in self._node.query(REPLICAS_QUERY) if name in names}

    def why_not_promote(self) -> str:
        if self.is_fenced:
            return "the other site was promoted"
        if self.settings and not self.peer.checked:
            return "the other site has not been checked yet"
        if self.settings and any(
            each["active"] or each["writable"] for each in list(self.peer.reports.values())
        ):
            return "the other site has not stopped accepting writes"
        return ""

    def choose_synchronous_standbys(self) -> None:
        """Patroni would promote a standby leader without any, and choose them some cycles later."""
        ha = self._ha
        if (
            ha.is_synchronous_mode()
            and ha.cluster.sync.is_empty
            and (names := list(self._synchronous_candidates()))
        ):
            quorum = max(0, len(names) - self.config["synchronous_node_count"])
            ha.dcs.write_sync_state(self._node.name, names, quorum, version=ha.cluster.sync.version)
            ha.load_cluster_from_dcs()

    def demote(self) -> Any:
        """Patroni's own demotion archives an incomplete segment, or else releases the lock and sleeps."""
        ha, node, epoch = self._ha, self._node, self.state.get("releasing")
        DEMOTING.touch()
        try:
            with ThreadPoolExecutor() as pool:
                stopping = pool.submit(node.stop, "fast", checkpoint=False, stop_timeout=SHUTDOWN_TIMEOUT)
                # No WAL follows the checkpoint, but the postmaster still waits for the archiver and the replicas
                while (
                    not self._publish_shutdown(epoch) and wait([stopping], SWITCHOVER_POLL_INTERVAL).not_done
                ):
                    pass
        finally:
            DEMOTING.unlink()
        self._publish_shutdown(epoch)
        node.set_role(type(node.role)("demoted"))
        ha._rewind.trigger_check_diverged_lsn()
        return node.follow(ha.get_remote_member(), type(node.role)("standby_leader"))

    def _publish_shutdown(self, epoch: int | None) -> bool:
        control = self._node.controldata()
        if not epoch or control.get("Database cluster state") != "shut down":
            return False
        high, low = (int(part, 16) for part in control["Latest checkpoint location"].split("/"))
        timeline = int(control["Latest checkpoint's TimeLineID"])
        self._shutdown = {"epoch": epoch, "timeline": timeline, "lsn": high << 32 | low}
        return True
