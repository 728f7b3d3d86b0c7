"""Poll Patroni's REST API in the background, to record when each db host was down."""

import http.client
import json
import ssl
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

PATRONI = 8008
INTERVAL = 0.2
"""Seconds between polls of one host."""
TIMEOUT = 2.0
"""Seconds for one poll. A host that takes longer is busy, and its state is unknown."""


@dataclass(frozen=True)
class Downtime:
    """A period in which a host was down: from before the first failed poll to after the next successful one."""

    host: str
    began: float
    ended: float

    def overlaps(self, other: Downtime) -> bool:
        return self.host != other.host and self.began < other.ended and other.began < self.ended

    def __str__(self) -> str:
        return f"{self.host} for {self.ended - self.began:.1f} s from {self.began:.1f}"


def serves(address: str) -> str | None:
    """Return the start time of PostgreSQL at this address: "" if it is down, None if there is no response in time."""
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the system's CAs would take 100 ms per poll
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE  # its identity does not matter here
    try:
        return _start_time(http.client.HTTPSConnection(address, PATRONI, timeout=TIMEOUT, context=anybody))
    except ssl.SSLError:
        return _start_time(http.client.HTTPConnection(address, PATRONI, timeout=TIMEOUT))


def _start_time(connection: http.client.HTTPConnection) -> str | None:
    try:
        connection.request("GET", "/health")
        with connection.getresponse() as response:
            return json.load(response)["postmaster_start_time"] if response.status == 200 else ""
    except ssl.SSLError:
        raise  # it does not use TLS
    except ConnectionError, http.client.HTTPException, json.JSONDecodeError:
        return ""
    except OSError:
        return None
    finally:
        connection.close()


class Watch:
    """Polls all hosts concurrently until it is stopped.

    A host may have one of several addresses. The last working one is tried first.
    """

    def __init__(self, hosts: Mapping[str, Sequence[str]]) -> None:
        self._hosts = hosts
        self._ends = threading.Event()
        self.looks: dict[str, list[tuple[float, str]]] = {host: [] for host in hosts}
        self._threads = [threading.Thread(target=self._look, args=(h,), daemon=True) for h in hosts]
        for thread in self._threads:
            thread.start()

    def _look(self, host: str) -> None:
        addresses, looks = list(self._hosts[host]), self.looks[host]
        while not self._ends.is_set():
            before, answers = time.monotonic(), list[str | None]()
            for address in list(addresses):
                answers.append(serves(address))
                if answers[-1]:
                    addresses.sort(key=address.__ne__)
                    looks.append((time.monotonic(), answers[-1]))
                    break
            else:
                if "" in answers:
                    looks.append((before, ""))
            self._ends.wait(INTERVAL)

    def end(self) -> None:
        self._ends.set()
        for thread in self._threads:
            thread.join(timeout=3 * TIMEOUT)

    @property
    def absences(self) -> list[Downtime]:
        """Return the outages, ordered by their start.

        A gap after which the same postmaster runs is not one: Patroni reopens its port to load a new certificate.
        """
        found = []
        for host, looks in self.looks.items():
            began, postmaster = None, ""
            for at, served in looks:
                if not served and began is None:
                    began = at
                elif served:
                    if began is not None and served != postmaster:
                        found.append(Downtime(host, began, at))
                    began, postmaster = None, served
            if began is not None:
                found.append(Downtime(host, began, looks[-1][0]))
        return sorted(found, key=lambda each: each.began)

    def assert_one_at_a_time(self) -> None:
        """Assert that every host was polled, and that no two were down at once."""
        assert all(len(looks) > 5 for looks in self.looks.values()), self.looks
        away = self.absences
        both = [f"{a} and {b}" for n, a in enumerate(away) for b in away[n + 1 :] if a.overlaps(b)]
        assert not both, both


@contextmanager
def watching(hosts: Mapping[str, Sequence[str]]) -> Iterator[Watch]:
    """Poll the hosts during the block. The results are available afterwards."""
    watch = Watch(hosts)
    try:
        yield watch
    finally:
        watch.end()
