"""This node's configuration (templates/patroni/patroni.yml.j2), and the requests that need no running Patroni."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from patroni.config import Config
from patroni.request import PatroniRequest
from pysyncobj.utility import TcpUtility

REQUEST_TIMEOUT = 1.0
Response = TypeVar("Response")


def listed_hosts(tags: Mapping[str, object]) -> list[str] | None:
    """Return the addresses of the db hosts in a node's tags; None if an earlier kbpg has configured it."""
    return str(tags["db_hosts"]).split() if "db_hosts" in tags else None


@dataclass(frozen=True)
class OtherSite:
    db_hosts: list[str]
    postgresql_port: int
    patroni_port: int


class Settings:
    """Each property follows Patroni's reloads."""

    def __init__(self, config: Config) -> None:
        self._config = config

    @classmethod
    def read(cls, directory: str) -> Settings:
        return cls(Config(directory))

    @property
    def address(self) -> str:
        return str(self._config["restapi"]["connect_address"]).rpartition(":")[0]

    @property
    def other_db_hosts(self) -> list[str]:
        hosts = listed_hosts(self._config.get("tags", {})) or []
        return [address for address in hosts if address != self.address]

    @property
    def other_site(self) -> OtherSite | None:
        site = self._config.get("kbpg", {}).get("site")
        if not site:
            return None
        return OtherSite(site["peer_db"].split(), site["postgresql_port"], site["patroni_port"])

    @property
    def is_replica_only(self) -> bool:
        return bool(self._config.get("tags", {}).get("nofailover"))

    @property
    def data_directory(self) -> Path:
        return Path(self._config["postgresql"]["data_dir"])

    @property
    def ca_file(self) -> str:
        return str(self._config["restapi"]["cafile"])

    @property
    def disk_reserve(self) -> int:
        return int(self._config.get("kbpg", {}).get("disk_reserve", 0))

    @property
    def apply_delay(self) -> int:
        return int(self._config.get("kbpg", {}).get("apply_delay", 0))

    @property
    def stall_timeout(self) -> float:
        return float(self._config.dynamic_configuration.get("stall_timeout") or 0)

    @property
    def is_strict(self) -> bool:
        """The file comes first, because Patroni acts on the dynamic configuration in the cycle that reads it."""
        in_file = self._config.get("kbpg", {}).get("strict")
        return bool(in_file or self._config.dynamic_configuration.get("synchronous_mode_strict"))

    @property
    def allows_logical_slots(self) -> bool:
        """This is true before any slot can be created, because a new `wal_level` needs a restart."""
        parameters = self._config["postgresql"].get("parameters", {})
        return str(parameters.get("wal_level")).lower() == "logical"

    @property
    def uses_raft(self) -> bool:
        return bool(self._config.get("raft"))

    @property
    def raft_partners(self) -> list[str]:
        """Empty with another consensus store."""
        raft = self._config.get("raft")
        return list(raft["partner_addrs"] or ()) if raft else []

    def rest_url(self, host: str, path: str) -> str:
        """All nodes of a site have the same scheme and port."""
        rest = self._config["restapi"]
        scheme = "https" if "certfile" in rest else "http"
        port = rest["connect_address"].rpartition(":")[2]
        return f"{scheme}://{host}:{port}{path}"

    # --- Requests to the Raft partners ---

    def fetch_hosts_listed_by_primaries(self) -> list[list[str] | None]:
        return [listed_hosts(tags) for tags in self._query_partners(self._fetch_primary_tags)]

    def partners_have_quorum(self) -> bool:
        return any(self._query_partners(self._has_quorum))

    def _query_partners(self, query: Callable[[str], Response | None]) -> list[Response]:
        def query_or_none(partner: str) -> Response | None:
            try:
                return query(partner)
            except Exception:  # noqa: BLE001 (however it fails, that partner has not responded)
                return None

        with ThreadPoolExecutor() as pool:
            return [each for each in pool.map(query_or_none, self.raft_partners) if each is not None]

    def _fetch_primary_tags(self, partner: str) -> Mapping[str, object] | None:
        url = self.rest_url(partner.rpartition(":")[0], "/primary")
        response = PatroniRequest(self._config).request("GET", url, timeout=REQUEST_TIMEOUT, retries=False)
        return json.loads(response.data).get("tags", {}) if response.status == 200 else None

    def _has_quorum(self, partner: str) -> bool:
        utility = TcpUtility(self._config["raft"]["password"], REQUEST_TIMEOUT)
        status = utility.executeCommand(partner, ["status"])
        return bool(status["has_quorum"] and status["leader"])
