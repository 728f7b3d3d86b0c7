"""Measure how far the WAL stream (`backup.stream_wal`) lags behind the primary, under the mixed workload.

    script/bench wal_stream [--lab .lab] [--runs 3]

The lab's cluster and data are replaced. Every node is sampled ten times a second. A sample's lag lasts until the same
primary reports that the proxy has written that WAL position: until then, losing all db hosts would lose those
commits. The receiver reports once a second, so a lag is overstated by up to that much.
"""

import argparse
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
from tests.lab.faults import await_promotion, cut, primary_and_replicas, psql, undone
from tests.lab.harness import Lab
from tests.lab.snapshots import BACKUP, restore, wait_until_ready
from tests.lab.traffic import mixed_traffic

from kbpg.inventory.types import STREAM_ROLE

SAMPLE_INTERVAL = 0.1
SETTLE_TIME = 20.0
"""Seconds of sampling after each event."""
POSITIONS = """
    select pg_current_wal_flush_lsn() - '0/0',
           (select coalesce(max(write_lsn) - '0/0', 0) from pg_stat_replication where usename = %s)
    where not pg_is_in_recovery()
"""


@dataclass(frozen=True)
class Sample:
    at: float
    flushed: int
    received: int


def sample_node(lab: Lab, host: str, samples: list[Sample], stop: threading.Event) -> None:
    while not stop.wait(SAMPLE_INTERVAL):
        with suppress(psycopg.Error), lab.connect(host, 5432, tcp_user_timeout=3000) as session:
            while not stop.wait(SAMPLE_INTERVAL):
                if positions := session.execute(POSITIONS, [STREAM_ROLE]).fetchone():
                    samples.append(Sample(time.monotonic(), *positions))


@contextmanager
def sampling(lab: Lab) -> Iterator[dict[str, list[Sample]]]:
    samples: dict[str, list[Sample]] = {host: [] for host in lab.db}
    stop = threading.Event()
    threads = [threading.Thread(target=sample_node, args=(lab, *each, stop)) for each in samples.items()]
    for thread in threads:
        thread.start()
    try:
        yield samples
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def longest_lag(samples: Sequence[Sample]) -> float:
    """WAL that is still missing at the last sample counts until then."""
    lags = []
    for index, sample in enumerate(samples):
        received = (later for later in samples[index:] if later.received >= sample.flushed)
        lags.append(next(received, samples[-1]).at - sample.at)
    return max(lags)


def partition(lab: Lab) -> None:
    primary, *replicas = primary_and_replicas(lab)
    with undone(lab, primary, cut("INPUT ! -i lo", "OUTPUT ! -o lo"), "iptables -F"):
        await_promotion(lab, replicas)
        time.sleep(SETTLE_TIME)


EVENTS: dict[str, Callable[[Lab], object]] = {
    "none": lambda lab: None,
    "switchover": lambda lab: lab.json("--yes", "switchover"),
    "power loss of the primary": Lab.lose_primary,
    "network partition of the primary": partition,
}


def measure(lab: Lab, event: Callable[[Lab], object]) -> float:
    """Return the longest lag on the node that is the primary after the event."""
    with sampling(lab) as samples:
        event(lab)
        time.sleep(SETTLE_TIME)
    wait_until_ready(lab)
    return longest_lag(samples[lab.leader()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--runs", type=int, default=3, help="per event")
    arguments = parser.parse_args()
    directory = arguments.lab.resolve()
    restore(directory, "default")
    lab = Lab(directory, directory / "inventory.yaml")
    lab.edit(backup={**BACKUP, "stream_wal": True})
    lab.apply()
    psql(lab, lab.leader(), "grant pg_monitor to kb_app")
    print("| event | runs | longest lag, median | worst |\n|---|---|---|---|")
    with mixed_traffic(lab):
        for name, event in EVENTS.items():
            lags = [measure(lab, event) for _ in range(arguments.runs)]
            print(
                f"| {name} | {len(lags)} | {statistics.median(lags):.1f} s | {max(lags):.1f} s |", flush=True
            )


if __name__ == "__main__":
    main()
