"""The PgBouncer processes of one proxy: their names, their addresses, and their shares of the proxy's limits.

See docs/adr/0041-pgbouncer-processes.md.
"""

import math
import re
from dataclasses import dataclass

MAX_PGBOUNCER_PROCESSES = 4
"""With more, too little of the small fixed pools, such as the auth query's, would be left for each process."""
PEER_ID_STEP = 1000
"""Between the peer IDs of a proxy's processes, so that an ID does not depend on their number."""


@dataclass(frozen=True)
class PoolerProcess:
    """Process `number` of `count`, counting from 1."""

    number: int = 1
    count: int = 1

    @classmethod
    def from_socket_directory(cls, directory: str) -> PoolerProcess:
        """Identify a running process by its `unix_socket_dir`, which a reload cannot change."""
        found = re.search(r"/process-(\d)-of-(\d)$", directory)
        return cls(int(found[1]), int(found[2])) if found else cls()

    @property
    def name(self) -> str:
        return f"process-{self.number}-of-{self.count}"

    @property
    def address(self) -> str | None:
        """The loopback address on which only this process listens. A single process needs none."""
        return f"127.0.64.{self.number}" if self.count > 1 else None

    def socket_path(self, port: int) -> str:
        directory = f"/run/pgbouncer/{self.name}" if self.count > 1 else "/run/pgbouncer"
        return f"{directory}/.s.PGSQL.{port}"

    def peer_id(self, proxy_index: int) -> int:
        return (self.number - 1) * PEER_ID_STEP + proxy_index + 1

    def metrics_port(self, first_port: int) -> int:
        return first_port + self.number - 1


def pooler_processes(count: int) -> list[PoolerProcess]:
    return [PoolerProcess(number, count) for number in range(1, count + 1)]


def servers_per_process(limit: int, processes: int) -> int:
    """Return one process's share of a limit on server connections.

    It is rounded down, but not to 0, which PgBouncer would take for "unlimited".
    """
    return max(1, limit // processes) if limit else 0


def clients_per_process(limit: int, processes: int) -> int:
    """Return how many clients one process accepts, so that the proxy rejects none below `limit`.

    That is twice its share: the kernel assigns clients at random, and those of a failed process move to the others.
    """
    return min(limit, 2 * math.ceil(limit / processes))
