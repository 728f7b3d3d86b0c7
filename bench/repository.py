"""Compare archiving, backup and restore with pgBackRest tuned by hand, on S3 with 50 ms of latency.

    script/bench repository

This destroys the lab's cluster, and needs the MinIO that `script/test backup` installs. It installs an earlier commit
on a single host, measures its archiving, and updates the cluster to the current source.

By hand means: pgBackRest's own commands in the same container, with the same compression, encryption and bundling,
asynchronous WAL transfer, no block incremental, and the fastest of several process counts. kbpg's times are those of
its whole commands. The exit code is 1 if a limit is missed.
"""

import argparse
import shlex
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.conftest import LAB
from tests.lab import s3, snapshots
from tests.lab.backups import DATA_INSIDE, until
from tests.lab.faults import psql
from tests.lab.harness import DB, Lab
from tests.lab.latency import delayed
from tests.lab.releases import FORMAT_4, extract_release, running_with, use_base_image_with_ca_bundle

PRIMARY = DB[0]
LATENCY = 0.05
SEGMENTS = 40
PROCESS_COUNTS = (4, 8, 16)
MAX_RATIO = 1.2
MIN_SPEEDUP = 5
TABLES = 16
CREATE_TABLE = """
create table documents{number} as
select id, sha512(int8send(id)) || sha512(int8send(-id)) || repeat('x', 830)::bytea as body
from generate_series(1::bigint, {rows}) id;
vacuum freeze documents{number}
"""
"""1 kB per row, of which an eighth is incompressible."""
COPY = f"{DATA_INSIDE}/by-hand"


def timed(label: str, action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    seconds = time.monotonic() - started
    print(f"{label}: {seconds:.1f} s", flush=True)
    return seconds


class ByHand:
    """pgBackRest with this many processes, in PostgreSQL's container."""

    def __init__(self, lab: Lab, processes: int) -> None:
        self._lab = lab
        self._label = f"by hand, {processes} processes"
        identifier = psql(lab, PRIMARY, "select system_identifier from pg_control_system()")
        self._options = {
            "STANZA": f"keybuzz-{identifier}",
            "PG1_PATH": f"{DATA_INSIDE}/pgdata",
            "PG1_SOCKET_PATH": "/run/postgresql",
            "PG1_USER": "kb_admin",
            "PROCESS_MAX": str(processes),
            "REPO1_BLOCK": "n",
            "ARCHIVE_ASYNC": "y",
            "ARCHIVE_GET_QUEUE_MAX": "1GiB",
            "SPOOL_PATH": f"{COPY}.spool-{processes}",
        }
        self._own_repository = f"/by-hand-{processes}"

    def _run(self, script: str, **options: str) -> str:
        settings = " ".join(f"-e PGBACKREST_{k}={v}" for k, v in (self._options | options).items())
        return self._lab.sh(
            PRIMARY, f"docker exec {settings} patroni sh -ec {shlex.quote(script)}", timeout=900
        )

    def archive(self, segments: list[str]) -> float:
        """Call archive-push for one waiting segment after another, as PostgreSQL does."""
        run = partial(self._run, REPO1_PATH=self._own_repository)
        run("pgbackrest stanza-create")
        script = "; ".join(f"pgbackrest archive-push $PGDATA/pg_wal/{name}" for name in segments)
        return timed(f"archiving {self._label}", lambda: run(script))

    def back_up(self) -> float:
        return timed(f"backup {self._label}", lambda: self._run("pgbackrest backup --type=full"))

    def restore(self, backup: str) -> float:
        """Restore a copy, replay the archive, dump one table, and remove the copy."""
        settings = "-p 5555 -c listen_addresses= -c hot_standby=off -c shared_buffers=128MB"
        script = f"""
            pgbackrest restore --set={backup} --archive-mode=off
            pg_ctl start -D {COPY} -l {COPY}/log.txt -o '{settings}'
            until grep -q ^ready {COPY}/postmaster.pid; do
                [ -e {COPY}/postmaster.pid ] || {{ cat {COPY}/log.txt; exit 1; }}
                sleep 0.1
            done
            pg_dump -h /run/postgresql -p 5555 -U kb_admin -t marker keybuzz
            pg_ctl stop -D {COPY} -m immediate
            rm -r {COPY}"""
        return timed(f"restore {self._label}", lambda: self._run(script, PG1_PATH=COPY))


def install_baseline(lab: Lab, commit: str) -> None:
    lab.list_hosts([PRIMARY], ["haproxy-01"])
    lab.edit(failover="tolerant")
    server = s3.S3Server(lab)
    server.add_to_inventory()
    use_base_image_with_ca_bundle(lab)
    with tempfile.TemporaryDirectory() as source:
        extract_release(commit, Path(source))
        with running_with(Path(source), lab, "--yes", "apply-all") as process:
            assert process.wait(900) == 0
    until(server.has_backup, 180, "the first backup")


def drain_archiver(lab: Lab) -> None:
    s3.await_archiver(lab, PRIMARY, s3.write_segments(lab, PRIMARY, 1)[0])


def measure_archiving(lab: Lab, label: str) -> float:
    drain_archiver(lab)
    with s3.archiving_paused(lab, PRIMARY):
        segments = s3.write_segments(lab, PRIMARY, SEGMENTS)
    return timed(f"archiving {label}", lambda: s3.await_archiver(lab, PRIMARY, segments[-1]))


def compare_archiving(lab: Lab, rivals: list[ByHand], own: float) -> float:
    with s3.archiving_paused(lab, PRIMARY):
        segments = s3.write_segments(lab, PRIMARY, SEGMENTS)
        return own / min(each.archive(segments) for each in rivals)


def compare_backups(lab: Lab, rivals: list[ByHand], megabytes: int) -> float:
    for number in range(TABLES):
        psql(lab, PRIMARY, CREATE_TABLE.format(number=number, rows=megabytes * 1024 // TABLES), "keybuzz")
    psql(lab, PRIMARY, "checkpoint")
    drain_archiver(lab)
    best = min(each.back_up() for each in rivals)
    return timed("backup by kbpg", lambda: lab.json("backup", "--full")) / best


def compare_restores(lab: Lab, rivals: list[ByHand]) -> float:
    s3.write_segments(lab, PRIMARY, SEGMENTS)
    psql(lab, PRIMARY, "create table marker as select 1 as n", "keybuzz")
    drain_archiver(lab)
    labels = sorted(each["backup"] for each in lab.json("backup", "list")["backups"])
    last_by_hand = labels[-2]
    best = min(each.restore(last_by_hand) for each in rivals)
    restore = partial(lab.json, "restore", "--to", "latest", "--table", "public.marker")
    return timed("restore by kbpg", restore) / best


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--baseline", default=FORMAT_4, help="the commit to compare archiving with")
    parser.add_argument("--megabytes", type=int, default=1024, help="the size of the database")
    parser.add_argument("--processes", type=int, nargs="+", default=PROCESS_COUNTS, help="to try by hand")
    options = parser.parse_args()
    lab = snapshots.empty_hosts(LAB, "default-16")
    install_baseline(lab, options.baseline)
    with delayed(lab, [PRIMARY], [s3.HOST], LATENCY):
        earlier = measure_archiving(lab, f"by {options.baseline}")
        lab.apply(timeout=900)
        current = measure_archiving(lab, "by kbpg")
        rivals = [ByHand(lab, processes) for processes in options.processes]
        ratios = {
            "archiving": compare_archiving(lab, rivals, current),
            "backup": compare_backups(lab, rivals, options.megabytes),
            "restore": compare_restores(lab, rivals),
        }
    speedup = earlier / current
    print(f"archiving is {speedup:.1f} times as fast as at {options.baseline} (at least {MIN_SPEEDUP})")
    for name, ratio in ratios.items():
        print(f"{name} takes {ratio:.2f} times as long as by hand (at most {MAX_RATIO})")
    return int(speedup < MIN_SPEEDUP or max(ratios.values()) > MAX_RATIO)


if __name__ == "__main__":
    raise SystemExit(main())
