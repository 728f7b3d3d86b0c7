"""Measure pgvector on a lab through PgBouncer: building an HNSW index, searching with it, and how much it finds.

    script/bench vectors [--lab .lab] [--rows 20000] [--sizes 384,768,1536] [--seconds 5] [--json]

Each size is measured with the settings that kbpg computes and with PostgreSQL's defaults for those that a session can
change. The vectors are sums of two topics and some noise, from a fixed seed: near neighbours exist, as among texts.
The table is the application's, and is dropped at the end. shared_buffers are kbpg's in both.
"""

import argparse
import json
import sys
import threading
import time
from pathlib import Path
from typing import Any

import psycopg

from install import machine
from kbpg.credentials.file import complete_credentials
from kbpg.credentials.file import load as load_credentials
from kbpg.drills.lab.lab import running_addresses
from kbpg.inventory.load import load
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri

TABLE = "kbpg_bench_vectors"
DEFAULTS = {
    "maintenance_work_mem": "64MB",
    "max_parallel_maintenance_workers": "2",
    "work_mem": "4MB",
    "jit": "on",
    "effective_cache_size": "4GB",
    "random_page_cost": "4",
    "effective_io_concurrency": "1",
}
"""PostgreSQL 16's own values (its manual, chapter 20) of what kbpg sets otherwise."""
SETTINGS = {"kbpg": {}, "PostgreSQL's defaults": DEFAULTS}
QUERIES, NEIGHBOURS, CLIENTS = 50, 10, 8
MAKE = """
drop table if exists {table}, {table}_parts;
create table {table}_parts as select n, array(select random() - 0.5 + 0 * n from generate_series(1, {size}))::vector(
  {size}) as part from generate_series(1, 1000) n;
create table {table} as
  select i, (t.part + u.part + o.part)::vector({size}) as embedding from (
    select i, 1 + (i * 7919) % 60 as a, 61 + (i * 104729) % 60 as b, 121 + (i * 1299709) % 880 as c
      from generate_series(1::bigint, {rows}) i) s
  join {table}_parts t on t.n = s.a join {table}_parts u on u.n = s.b join {table}_parts o on o.n = s.c;
drop table {table}_parts;
alter table {table} add primary key (i);
analyze {table};
"""


def main() -> int:
    """Run the benchmark; return an exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--rows", type=int, default=20_000, help="vectors in the table")
    parser.add_argument("--sizes", default="384,768,1536", help="dimensions, comma separated")
    parser.add_argument("--seconds", type=float, default=5, help="how long each search goes on")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    inventory = load(options.lab / "inventory.yaml")
    if {host.address for host in inventory.hosts} - set(running_addresses(options.lab)):
        raise SystemExit("not all of these hosts are a running lab's")
    found = load_credentials(inventory.credentials_path)
    if found is None:
        raise SystemExit("no credentials: run kbpg apply-all first")
    to = Endpoint.from_inventory(inventory, complete_credentials(found), UriKind.POOLED, show_password=True)
    bench = Bench(format_libpq_uri(to), options)
    rows = []
    try:
        for size in map(int, options.sizes.split(",")):
            bench.make(size)
            for name, settings in SETTINGS.items():
                rows.append({"dimensions": size, "settings": name, **bench.measure(settings)})
                print(rows[-1], file=sys.stderr)
    finally:
        bench.run(f"drop table if exists {TABLE}, {TABLE}_parts")
    if options.json:
        json.dump({"machine": machine(), "rows": options.rows, "figures": rows}, sys.stdout, indent=2)
        return 0
    print("| dimensions | settings | build, s | found of 10 | searches a second |\n|---|---|---|---|---|")
    for row in rows:
        print(f"| {' | '.join(str(value) for value in row.values())} |")
    return 0


class Bench:
    """One table of vectors."""

    def __init__(self, address: str, options: argparse.Namespace) -> None:
        self._address, self._options = address, options

    def run(self, text: str) -> None:
        """Run statements in one transaction."""
        with psycopg.connect(self._address) as connection:
            connection.execute(text.encode())

    def make(self, size: int) -> None:
        """Make the table anew with vectors of this size."""
        self.run(
            f"set local statement_timeout = 0; select setseed(0.5); {MAKE}".format(
                table=TABLE, size=size, rows=self._options.rows
            )
        )

    def measure(self, settings: dict[str, str]) -> dict[str, float]:
        """Return seconds to build the index, neighbours found of 10, and searches a second of 8 clients."""
        local = "".join(f"set local {name} = '{value}'; " for name, value in settings.items())
        index = f"create index {TABLE}_hnsw on {TABLE} using hnsw (embedding vector_cosine_ops)"
        began = time.monotonic()
        self.run(f"drop index if exists {TABLE}_hnsw; {local} {index}")
        built = time.monotonic() - began
        recall = self._recall(local)
        done = [0] * CLIENTS
        ends = time.monotonic() + self._options.seconds
        clients = [threading.Thread(target=self._search, args=(n, done, ends, local)) for n in range(CLIENTS)]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        return {
            "build": round(built, 1),
            "recall": round(recall, 2),
            "searches": round(sum(done) / self._options.seconds),
        }

    def _nearest(self, connection: psycopg.Connection[Any], row: int) -> set[int]:
        """Return the neighbours of one vector; the table's own vectors, a little moved, are what is asked for."""
        query = (
            f"select i from {TABLE} order by embedding <=> (select embedding + (select embedding from {TABLE} where"  # noqa: S608
            f" i = {row % 97 + 1}) from {TABLE} where i = {row}) limit {NEIGHBOURS}"
        )
        return {int(found) for (found,) in connection.execute(query.encode()).fetchall()}

    def _recall(self, local: str) -> float:
        step = self._options.rows // QUERIES
        asked = range(1, self._options.rows, step)
        found: dict[str, list[set[int]]] = {}
        for scan in ("on", "off"):
            with psycopg.connect(self._address) as connection:
                connection.execute(f"{local} set local enable_indexscan = {scan}; select 1".encode())
                found[scan] = [self._nearest(connection, row) for row in asked]
        pairs = zip(found["on"], found["off"], strict=True)
        return sum(len(some & all_) for some, all_ in pairs) / len(found["off"])

    def _search(self, client: int, done: list[int], ends: float, local: str) -> None:
        with psycopg.connect(self._address) as connection:
            connection.execute(f"{local} select 1".encode())
            while time.monotonic() < ends:
                self._nearest(connection, 1 + (client * 1013 + done[client] * 31) % self._options.rows)
                done[client] += 1


if __name__ == "__main__":
    raise SystemExit(main())
