"""Keep at most one of two sites writable, and complete a switchover between them (docs/adr/0036-two-sites.md).

A site is the standby while its dynamic configuration has `standby_cluster`. The key `kbpg_site` holds:

    epoch          grows with each promotion of a site; 0 for the first source, -1 for a new standby
    superseded_by  the higher epoch with which the other site was seen
    overrides      the epoch of a promotion that also supersedes the new version of the other site's upgrade
    expects        on the standby: it promotes itself, with this epoch, once it has the source's shutdown checkpoint
    releasing      on the former source: the epoch that it has shut down for
    cancelled      the last value of `expects` that was withdrawn
    rejoining      PostgreSQL stays stopped while kbpg moves its data to a directory with this timestamp
    cloning        the node that then clones the source, and leads the others
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kbpg.common.wal import parse_lsn
from kbpg.on_host.node import decisions, fencing
from kbpg.on_host.node.adapter.node import WRITABLE_ROLES, Document, Node
from kbpg.on_host.node.peer import POSITION_QUERY, Lag, Peer, Position, Report, aged, fetch_report
from kbpg.on_host.node.probes import Clock
from kbpg.on_host.node.shutdown import SHUTDOWN_TIMEOUT, ShutdownTimer
from kbpg.on_host.node.threads import repeat

KEY = SLOT = "kbpg_site"
DEMOTING = Path("/run/postgresql/demoting-site")
"""Tells archive.sh to leave the last segments to the other site."""
RESTORE_SCRIPT = Path("/etc/pgbackrest/restore.sh")
POLL_INTERVAL = 1.0
SWITCHOVER_POLL_INTERVAL = 0.05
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


def state_of(config: Document) -> Document:
    """A PATCH that creates the key also stores its nulls."""
    return {name: value for name, value in (config.get(KEY) or {}).items() if value is not None}


@dataclass(frozen=True)
class WalSource:
    """Where a standby leader gets its WAL. Without a `host`, it only reads the archive."""

    host: str | None
    port: int
    restore_command: str | None = None


class LocalSite:
    """The site of this node. Without a second site, it leaves everything to Patroni."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._postgres = node.postgres
        self._store = node.store
        self.peer = Peer()
        self.lag = Lag()
        self.position = Position()
        self._shutdown: Report = {}
        """The last checkpoint of this node as the primary."""
        self._streamed = time.monotonic()
        self._was_running = False

    def start(self) -> None:
        repeat(SWITCHOVER_POLL_INTERVAL, self.poll_peer)
        repeat(POLL_INTERVAL, self.measure)

    @property
    def is_paired(self) -> bool:
        return self._node.settings.other_site is not None

    @property
    def config(self) -> Document:
        return self._node.dynamic_config

    @property
    def state(self) -> Document:
        return state_of(self.config)

    @property
    def is_standby(self) -> bool:
        return self.is_paired and "standby_cluster" in self.config

    @property
    def is_fenced(self) -> bool:
        config = self.config
        if not config:
            return False
        state = state_of(config)
        return "rejoining" in state or decisions.is_site_superseded(
            epoch=state.get("epoch", 0),
            peer_epoch=max(self.peer.epoch, state.get("superseded_by", -1)),
            is_standby="standby_cluster" in config,
            released_for=state.get("releasing"),
        )

    @property
    def needs_archive(self) -> bool:
        return time.monotonic() - self._streamed > ARCHIVE_FALLBACK_DELAY

    # --- In threads of their own ---

    def poll_peer(self) -> None:
        settings = self._node.settings
        if other := settings.other_site:
            fetch = partial(fetch_report, port=other.patroni_port, ca_file=settings.ca_file)
            self.peer.poll(other.db_hosts, fetch, self._store.system_identifier)
        if self._source_shutdown() or (self.is_fenced and self._postgres.is_running):
            self._node.wake_ha_loop()
        if not ("expects" in self.state and self._node.is_leader):
            time.sleep(POLL_INTERVAL)

    def measure(self) -> None:
        source = self.peer.leader
        position = Position()
        try:
            if self.is_paired and self._postgres.is_running:
                position = Position(*self._postgres.query_from_thread(POSITION_QUERY)[0])
                self._postgres.query_from_thread(DROP_LOST_SLOT, SLOT)  # Patroni creates it again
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
        config = self.config
        peer = self.peer
        position = self.position
        state = state_of(config)
        standby = not config or "standby_cluster" in config
        running = self._postgres.is_running
        fenced = self.is_fenced and (self._postgres.state == "stopped" or standby)
        streaming = (
            position.streaming and peer.leader.get("writable") if standby else peer.leader.get("streaming")
        )
        return {
            **state,
            "epoch": state.get("epoch", 0),
            "paired": self.is_paired,
            "identifier": self._store.system_identifier or "",
            "standby": standby,
            "fenced": fenced,
            "active": not (standby or fenced),
            "leader": self._node.is_leader,
            "writable": running and self._postgres.role in WRITABLE_ROLES,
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

    def gauges(self) -> dict[str, float]:
        if not self.is_paired:
            return {}
        report = self.report()
        gauges = {"standby": report["standby"], "fenced": report["fenced"]}
        if report["leader"]:
            gauges["streaming"] = report["streaming"]
            if report["lag"] is not None:
                gauges["lag_seconds"] = report["lag"]
        return gauges

    # --- In Patroni's HA loop ---

    def enforce(self) -> str | None:
        """Fence or promote this site if that is due. Return why it is fenced."""
        if not self.is_paired and KEY not in self.config:
            return None
        if self.is_fenced and self._postgres.role in WRITABLE_ROLES:
            self._stop_postgresql()
        try:
            self._update_store()
        except Exception as error:  # noqa: BLE001 (whatever the store or PostgreSQL raises, the next cycle retries)
            logger.warning("could not update the site's state: %s", type(error).__name__)
        if self.is_fenced:
            self._stop_postgresql()
            return "the other site was promoted; run kbpg site rejoin"
        was_running = self._was_running
        self._was_running = self._postgres.is_running
        if self._was_running and not was_running:
            # A clone or a rewind may have brought the other site's patroni.dynamic.json
            self._node.save_dynamic_config()
        return None

    def _stop_postgresql(self) -> None:
        if self._node.actions.is_busy:
            self._node.actions.kill_subprocess()
        fencing.kill_postgres()
        self._postgres.record_killed()

    def _update_store(self) -> None:
        if self.is_fenced:
            self._store.reload()  # a replica's last view may be from before a switchover
        if self.is_fenced:
            self._stop_postgresql()
            if self._node.has_lock:
                self._node.release_lock()
            self._node.publish_status()
            if self.peer.epoch > self.state.get("superseded_by", -1):
                self._save(superseded_by=self.peer.epoch)
        elif not (self.is_standby and self._node.is_leader):
            return
        elif (shutdown := self._source_shutdown()) and self._has_replayed(shutdown):
            logger.info("promoting this site: it has replayed the other site's shutdown checkpoint")
            self._save(promote=True, epoch=shutdown["epoch"], expects=None, releasing=None, cloning=None)
        elif self.state.get("releasing") == self.peer.epoch:
            self._save(releasing=None)
        elif "releasing" not in self.state and self._store.has_sync_state:
            # Patroni does not maintain it on a standby, but would still count its voters in an election
            self._store.delete_sync_state()

    def _save(self, *, promote: bool = False, **changes: int | None) -> None:
        """The write fails if the configuration has changed since it was read."""
        stored = self._store.config
        if stored is None:
            return
        config = {
            name: value for name, value in stored.data.items() if not (promote and name == "standby_cluster")
        }
        config[KEY] = state_of({KEY: {**self.state, **changes}})
        self._store.write_config(config, replacing=stored)

    def _source_shutdown(self) -> Report:
        shutdown = self.peer.leader.get("shutdown") or {}
        return shutdown if shutdown.get("epoch", -1) == self.state.get("expects") else {}

    def _has_replayed(self, shutdown: Report) -> bool:
        has_checkpoint = decisions.has_checkpoint(
            shutdown["lsn"],
            own=Position(*self._postgres.query(POSITION_QUERY)[0]).lsn,
            replicas=list(self._synchronous_candidates().values()),
            synchronous_count=self.config["synchronous_node_count"],
        )
        return has_checkpoint and self._postgres.replica_timeline() == shutdown["timeline"]

    def _synchronous_candidates(self) -> dict[str, int]:
        names = self._store.synchronous_candidates()
        return {name: lsn for name, lsn in self._postgres.query(REPLICAS_QUERY) if name in names}

    def why_not_promote(self) -> str | None:
        return decisions.why_not_promote_at_site(
            is_fenced=self.is_fenced,
            is_paired=self.is_paired,
            peer_was_checked=self.peer.checked,
            peer_may_write=any(
                each["active"] or each["writable"] for each in list(self.peer.reports.values())
            ),
        )

    def choose_synchronous_standbys(self) -> None:
        """Patroni would promote a standby leader without any, and choose them some cycles later."""
        if not self._node.in_synchronous_mode or self._store.has_sync_state:
            return
        if names := list(self._synchronous_candidates()):
            quorum = max(0, len(names) - self.config["synchronous_node_count"])
            self._store.write_sync_state(self._node.name, names, quorum)
            self._store.reload()

    def demote(self) -> bool | None:
        """Patroni's own demotion archives an incomplete segment, or else releases the lock and sleeps."""
        epoch = self.state.get("releasing")
        DEMOTING.touch()
        try:
            with ThreadPoolExecutor() as pool:
                stopping = pool.submit(self._postgres.shut_down)
                pool.submit(self._abort_if_stalled, stopping)
                # No WAL follows the checkpoint, but the postmaster still waits for the archiver and the replicas
                while (
                    not self._publish_shutdown(epoch) and wait([stopping], SWITCHOVER_POLL_INTERVAL).not_done
                ):
                    pass
        finally:
            DEMOTING.unlink()
        self._publish_shutdown(epoch)
        return self._postgres.start_as_standby_leader()

    def _abort_if_stalled(self, stopping: Future[None]) -> None:
        timer = ShutdownTimer(Clock())
        while wait([stopping], POLL_INTERVAL).not_done:
            if timer.has_stalled():
                logger.warning("the shutdown makes no progress: aborting it")
                self._postgres.abort_shutdown(SHUTDOWN_TIMEOUT)
                return

    def _publish_shutdown(self, epoch: int | None) -> bool:
        control = self._postgres.control_data()
        if not epoch or control.get("Database cluster state") != "shut down":
            return False
        lsn = parse_lsn(control["Latest checkpoint location"])
        timeline = int(control["Latest checkpoint's TimeLineID"])
        self._shutdown = {"epoch": epoch, "timeline": timeline, "lsn": lsn}
        return True

    # --- Following the source ---

    def wal_source(self) -> WalSource | None:
        """With a list of hosts, libpq would wait minutes for one that is down, and compare timelines with any."""
        other = self._node.settings.other_site
        if not other or not self.is_standby:
            return None
        host = self.peer.leader_address or other.db_hosts[0]
        if not (self.needs_archive and RESTORE_SCRIPT.exists()):
            return WalSource(host, other.postgresql_port)
        restore_command = f"sh {RESTORE_SCRIPT} %f %p {self._node.cluster_name}"
        # PostgreSQL does not read the archive while it is connecting
        return WalSource(host if self.peer.leader else None, other.postgresql_port, restore_command)

    @property
    def may_rewind(self) -> bool:
        """A former source keeps its commits until it knows that the other site was promoted with all of them."""
        if not self.is_standby:
            return True
        return "releasing" not in self.state and bool(self.peer.leader.get("writable"))

    @property
    def clones_first(self) -> bool:
        return self.is_standby and self.state.get("cloning") == self._node.name

    def bootstrap(self, patroni_bootstraps: Callable[[], str]) -> str:
        if self.is_standby and not self._store.has_leader:
            if not self.peer.leader.get("writable"):
                return "waiting for the other site's primary"
            if self.clones_first:
                return self._node.actions.clone_other_site() or "cloning the other site"
        return patroni_bootstraps()
