"""Measure how long clients wait in major version upgrades, and the initial copy of an import, on a running lab.

    script/bench upgrade .lab/inventory.yaml live --runs 5 [--gigabytes 3] [--tables 4000]
    script/bench upgrade .lab/inventory.yaml in-place
    script/bench upgrade .lab/inventory.yaml import

The cluster must be installed with PostgreSQL 16 and `wal_level: logical`, and the image for 17 must exist with
the same version of pgvector. The stand-in for 17 has 0.8.6.
An import needs the application's database to be empty.
"""

import argparse
import math
import resource
import statistics
import time
from pathlib import Path

from tests.lab.faults import psql
from tests.lab.harness import ENVIRONMENT, PROXIES, Lab
from tests.lab.migration import SCHEMA, SOURCE_PASSWORD, PlainServer, writing

ROWS_PER_GIGABYTE = 920_000


def report(title: str, seconds: list[float]) -> None:
    every = ", ".join(f"{each:.2f}" for each in seconds)
    print(
        f"{title}: median {statistics.median(seconds):.2f} s, worst {max(seconds):.2f} s ({every})",
        flush=True,
    )


def fill(lab: Lab, gigabytes: float, tables: int) -> None:
    """Create what is missing. Each of the `tables` has a key and a sequence."""
    with lab.connect(PROXIES[0], 5432) as connection:
        if connection.execute("select to_regclass('orders')").fetchone() == (None,):
            connection.execute(SCHEMA)
        for number in range(math.ceil(gigabytes)):
            count = int(min(gigabytes - number, 1) * ROWS_PER_GIGABYTE)
            rows = f"select g as id, repeat(md5(g::text), 32) as text from generate_series(1, {count}) g"  # noqa: S608
            connection.execute(f"create table if not exists large_{number} as {rows}")
        for first in range(0, tables, 200):
            numbers = range(first, min(first + 200, tables))
            connection.execute(
                ";".join(f"create table if not exists small_{n} (id serial primary key)" for n in numbers)
            )
        print(
            "size:", *connection.execute("select pg_size_pretty(pg_database_size('keybuzz'))").fetchall()[0]
        )


def measure_upgrades(lab: Lab, runs: int, *, in_place: bool) -> None:
    """Report PgBouncer's pause, and the longest gap between two commits of a client during the whole command."""
    commands = {"upgrade": ("--to", "17", *["--in-place"] * in_place), "undo": ("undo",)}
    results: dict[str, list[float]] = {}
    for _ in range(runs):
        for name, words in commands.items():
            if in_place and name == "undo":  # it loses the later writes, by design
                lab.json("upgrade", *words)
                continue
            with writing(lab) as clients:
                clients.reset()
                started = time.monotonic()
                paused = max(lab.json("upgrade", *words)["waited"].values())
                seconds = time.monotonic() - started
                clients.check()
                assert clients.errors == [], clients.errors
            for what, value in (("pause", paused), ("longest wait", clients.longest), ("command", seconds)):
                results.setdefault(f"{name}, {what}", []).append(value)
            print(
                f"{name}: pause {paused:.2f} s, longest wait {clients.longest:.2f} s "
                f"at {clients.longest_at - started:.0f} s of {seconds:.0f}",
                flush=True,
            )
    for title, values in results.items():
        report(title, values)


def measure_import(lab: Lab, runs: int, scale: int) -> None:
    """Alternate with pg_dump and pg_restore, which run in the same container and are followed by the same ANALYZE."""
    ENVIRONMENT["KBPG_SOURCE_PASSWORD"] = SOURCE_PASSWORD
    primary, dump = lab.leader(), "/var/lib/postgresql/data/dump"
    ours, theirs = [], []
    with PlainServer(lab) as source:
        assert source.pgbench("--initialize", f"--scale={scale}").wait() == 0
        for _ in range(runs):
            ours.append(lab.json("import", "start", source.uri)["copy_seconds"])
            target = "-j2 -U kb_admin -d plain"
            steps = (
                "createdb -U kb_admin plain",
                f"PGPASSFILE=/etc/patroni/import.pgpass pg_dump -j2 -Fd -f {dump} {source.uri}",
                f"pg_restore --no-owner --no-publications {target} {dump}",
                f"vacuumdb --analyze-only {target}",
            )
            started = time.monotonic()
            lab.sh(primary, f"docker exec patroni sh -c '{' && '.join(steps)}'", timeout=3600)
            theirs.append(time.monotonic() - started)
            lab.sh(primary, f"docker exec patroni rm -r {dump}")
            psql(lab, primary, "drop database plain")
            lab.json("import", "abort")
    report("kbpg import", ours)
    report("pg_dump -j2 and pg_restore -j2", theirs)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("inventory", type=Path)
    parser.add_argument("what", choices=("live", "in-place", "import"))
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--gigabytes", type=int, default=0)
    parser.add_argument("--tables", type=int, default=0)
    parser.add_argument("--scale", type=int, default=20, help="pgbench's scale factor for the import")
    given = parser.parse_args()
    lab = Lab(given.inventory.parent, given.inventory)
    if given.what == "import":
        measure_import(lab, given.runs, given.scale)
    else:
        fill(lab, given.gigabytes, given.tables)
        measure_upgrades(lab, given.runs, in_place=given.what == "in-place")
    print(f"largest kbpg process: {resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10} MB")


if __name__ == "__main__":
    main()
