"""Clients that write numbered rows through PgBouncer on both proxies, and record errors and waits.

Each client writes one row per transaction and counts its acknowledged rows. After an error it reconnects and
continues. `Load.stop` compares the acknowledged rows with the table.
"""

import argparse
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import psycopg
from tests.lab.harness import VIRTUAL, Lab

CLIENTS = 20
TABLE = "numbered_rows"
BREAK = 0.005
"""Seconds between a client's rows. Without a pause, twenty clients would only measure the machine's CPU."""
RECONNECT = 0.1
"""Seconds between connection attempts."""
KEEPALIVES = {"keepalives_idle": 1, "keepalives_interval": 1}
"""Without them, a client whose proxy loses power before it responds waits for two hours."""


@dataclass
class Client:
    """One client's acknowledged rows, its errors as (monotonic time, text), and its longest wait in seconds."""

    number: int
    proxy: str
    acknowledged: int = 0
    errors: list[tuple[float, str]] = field(default_factory=list)
    longest: float = 0.0
    longest_at: float = 0.0
    last: float = field(default_factory=time.monotonic)
    rows: set[int] = field(default_factory=set)

    def acknowledge(self, row: int) -> None:
        self.rows.add(row)
        now = time.monotonic()
        if now - self.last > self.longest:
            self.longest, self.longest_at = now - self.last, self.last
        self.last = now
        self.acknowledged += 1


@dataclass(frozen=True)
class Seen:
    """The results of all clients, with times in seconds. `lost` are acknowledged rows that are missing."""

    rows: int
    errors: tuple[str, ...]
    longest: dict[str, float]
    lost: int

    @property
    def worst(self) -> float:
        return max(self.longest.values())

    def __str__(self) -> str:
        waits = ", ".join(f"{name} {seconds:.2f} s" for name, seconds in self.longest.items())
        return f"{self.rows} rows, {len(self.errors)} errors, {self.lost} lost, longest wait: {waits}"


class Load:
    """Clients that write until `stop`."""

    def __init__(self, lab: Lab, clients: int = CLIENTS, proxies: Sequence[str] = ()) -> None:
        proxies = proxies or lab.proxies
        self._lab, self._ends, self._proxy = lab, threading.Event(), proxies[0]
        with lab.connect(proxies[0], 6432) as connection:
            connection.execute(f"drop table if exists {TABLE}")
            connection.execute(f"create table {TABLE} (client int, n int, primary key (client, n))")
        self.clients = [Client(number, proxies[number % len(proxies)]) for number in range(clients)]
        self._threads = [threading.Thread(target=self._write, args=(c,), daemon=True) for c in self.clients]
        for thread in self._threads:
            thread.start()
        self.keep_writing_for(0)

    def keep_writing_for(self, seconds: float, *, deadline: float = 60.0) -> None:
        """Wait for this many seconds, and then until every client has had another row acknowledged."""
        since = time.monotonic() + seconds
        while waiting := [client for client in self.clients if client.last <= since]:
            assert time.monotonic() < since + deadline, "no write succeeded for " + "; ".join(
                f"client {each.number} of {each.proxy}, last error: {each.errors[-1:]}" for each in waiting
            )
            time.sleep(0.05)

    def reset(self) -> None:
        """Forget the waits and errors so far."""
        for client in self.clients:
            client.longest, client.errors = 0.0, []

    def seen(self) -> Seen:
        """Return the results so far, without comparing them with the table."""
        return self._seen(lost=0)

    def close(self) -> None:
        self._ends.set()

    def stop(self) -> Seen:
        self.close()
        for thread in self._threads:
            thread.join(timeout=90)
        there = dict(self._stored_rows())
        lost = sum(len(c.rows.difference(there.get(c.number, ()))) for c in self.clients)
        return self._seen(lost)

    def _seen(self, lost: int) -> Seen:
        longest = {
            name: max(c.longest for c in self.clients if c.proxy == name)
            for name in dict.fromkeys(c.proxy for c in self.clients)
        }
        errors = tuple(
            f"{c.proxy} client {c.number} at {at:.2f}: {text}" for c in self.clients for at, text in c.errors
        )
        return Seen(sum(c.acknowledged for c in self.clients), errors, longest, lost)

    def _stored_rows(self) -> list[tuple[int, list[int]]]:
        with self._lab.connect(self._proxy, 6432) as connection:
            return connection.execute(f"select client, array_agg(n) from {TABLE} group by 1").fetchall()  # noqa: S608

    def _write(self, client: Client) -> None:
        n = 0
        while not self._ends.is_set():
            try:
                with self._lab.connect(client.proxy, 6432, **KEEPALIVES) as connection:
                    while not self._ends.is_set():
                        n += 1
                        connection.execute(f"insert into {TABLE} values (%s, %s)", (client.number, n))  # noqa: S608
                        client.acknowledge(n)
                        time.sleep(BREAK)
            except (OSError, psycopg.Error) as error:
                client.errors.append((time.monotonic(), str(error).strip().splitlines()[0]))
                self._ends.wait(RECONNECT)


@contextmanager
def writing(lab: Lab, proxies: Sequence[str] = (), clients: int = 2) -> Iterator[Load]:
    """Write during the block. Afterwards every client must be able to write, and no acknowledged row may be lost."""
    if VIRTUAL in proxies:
        lab.allow_connections()
    with closing(Load(lab, clients, proxies)) as load:
        yield load
        load.keep_writing_for(0)
        seen = load.stop()
    print(seen, *seen.errors[:20], sep="\n")
    assert seen.lost == 0, seen


@contextmanager
def no_client_errors(lab: Lab, proxies: Sequence[str] = (), clients: int = 2) -> Iterator[Load]:
    with writing(lab, proxies, clients) as load:
        yield load
    assert not load.seen().errors, load.seen().errors


def main() -> None:
    """Write through both proxies of a lab for some seconds, and print the results."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("lab", type=Path, help="the lab's directory")
    parser.add_argument("--seconds", type=float, default=10.0)
    given = parser.parse_args()
    load = Load(Lab(given.lab, given.lab / "inventory.yaml"))
    time.sleep(given.seconds)
    seen = load.stop()
    print(seen)
    for error in seen.errors[:20]:
        print(f"  {error}")


if __name__ == "__main__":
    main()
