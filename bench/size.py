"""Measure operations on a large database under steady writes, on a running lab.

    script/bench size --gigabytes 1
    script/bench size --gigabytes 10 grow backup switchover
    script/bench size failover replica restore

`install` destroys the lab's cluster. Every other part continues with the cluster as it is, and all of them together
need six times the size in disk space.
The exit code is 1 if a row was lost, or a planned operation caused a client error.
"""

import argparse
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from tests.conftest import LAB
from tests.lab import snapshots
from tests.lab.faults import psql
from tests.lab.harness import ENVIRONMENT, KBPG, Lab
from tests.lab.load import TABLE, Load

ROWS_PER_GIGABYTE = 1 << 20
BATCH_ROWS = ROWS_PER_GIGABYTE // 8
CLIENTS = 4
WARM_UP = 10
"""Seconds of writes before each operation, so that there are dirty pages."""
PART_TIMEOUT = 1800

CREATE_DOCUMENTS = """
create table if not exists documents (id bigint primary key, edits int not null default 0, body bytea not null);
create or replace function edit_document() returns trigger language plpgsql as $$
begin
    update documents set edits = edits + 1 where id = (select ceil(random() * max(id))::bigint from documents);
    return null;
end $$
"""
INSERT_DOCUMENTS = """
insert into documents (id, body)
select id, sha512(int8send(id)) || sha512(int8send(-id)) || repeat('x', 830)::bytea
from generate_series(%s::bigint, %s::bigint) id
"""
"""Eight rows fill a page, and an eighth of each is incompressible."""
EDIT_ON_INSERT = f"""
create trigger edit after insert on {TABLE} for each row when (new.n % 4 = 0) execute function edit_document()
"""


class Trial:
    """One operation on a cluster that has writing clients."""

    def __init__(self, lab: Lab, load: Load) -> None:
        self.lab = lab
        self.load = load
        self.peak_megabytes: int | None = None

    def kbpg(self, *words: str) -> None:
        """Run a command with its output on standard error, and record its peak memory."""
        argv = [*KBPG, "--yes", "-i", str(self.lab.inventory), *words]
        with subprocess.Popen(argv, env=ENVIRONMENT, stdout=sys.stderr) as process:
            while process.poll() is None:
                # getrusage would include this script's memory, which a child has until it calls exec
                if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                    self.peak_megabytes = int(peak[1]) >> 10
                time.sleep(0.1)
        if process.returncode:
            raise SystemExit(f"kbpg {words[0]} exited with code {process.returncode}")

    def a_replica(self) -> str:
        primary = self.lab.leader()
        return next(host for host in self.lab.db if host != primary)


def install() -> None:
    lab = snapshots.empty_hosts(LAB)
    lab.edit(backup=snapshots.BACKUP, failover="fast")
    lab.apply(timeout=PART_TIMEOUT)
    lab.until(lambda: lab.json("backup", "list")["backups"], PART_TIMEOUT, "the first backup", interval=2)


def grow(lab: Lab, gigabytes: int) -> None:
    with lab.connect(lab.proxies[0], 5432) as connection:
        connection.execute(CREATE_DOCUMENTS)
        for last in range(count_documents(lab), gigabytes * ROWS_PER_GIGABYTE, BATCH_ROWS):
            connection.execute(INSERT_DOCUMENTS, (last + 1, last + BATCH_ROWS))
        connection.execute("analyze documents")
    wait_for_replicas(lab)


def count_documents(lab: Lab) -> int:
    return int(lab.one(lab.proxies[0], 5432, "select coalesce(max(id), 0) from documents"))


def wait_for_replicas(lab: Lab) -> None:
    """Wait until every replica has replayed what was committed before."""
    lab.await_streaming(PART_TIMEOUT)
    primary = lab.leader()
    position = psql(lab, primary, "select pg_current_wal_flush_lsn()")
    query = f"select bool_and(replay_lsn >= '{position}') from pg_stat_replication"  # noqa: S608
    lab.until(lambda: psql(lab, primary, query) == "t", PART_TIMEOUT, "the replicas are current", interval=1)


def backup(trial: Trial) -> None:
    trial.kbpg("backup", "--full")


def switchover(trial: Trial) -> None:
    trial.kbpg("switchover")


def failover(trial: Trial) -> None:
    """Kill the primary's host, and start it again when clients can write."""
    container = f"kbpg-{trial.lab.leader()}"
    subprocess.run(["docker", "kill", container], check=True, capture_output=True)
    try:
        trial.load.keep_writing_for(1, deadline=PART_TIMEOUT)
    finally:
        subprocess.run(["docker", "start", container], check=True, capture_output=True)


def replica(trial: Trial) -> None:
    """Replace a replica's host with an empty one."""
    wipe = "docker ps -aq | xargs docker rm -f; rm -rf /opt/keybuzz"
    trial.lab.sh(trial.a_replica(), wipe, timeout=PART_TIMEOUT)
    trial.kbpg("apply-all")


def restore(trial: Trial) -> None:
    """Return to the time before a mistaken DELETE. Only the rows between the target and the cutover may be gone."""
    lab = trial.lab
    proxy = lab.proxies[0]
    before_target = [client.rows.copy() for client in trial.load.clients]
    target = lab.one(proxy, 6432, "select clock_timestamp()")
    lab.one(proxy, 6432, "delete from documents where id <= 1000 returning id")
    trial.kbpg("restore", "--to", target.isoformat())
    for client, kept in zip(trial.load.clients, before_target, strict=True):
        client.rows.difference_update(client.rows.copy() - kept)
    if lab.one(proxy, 6432, "select count(*) from documents where id <= 1000") != 1000:
        raise SystemExit("the deleted rows were not restored")


OPERATIONS = {each.__name__: each for each in (backup, switchover, failover, replica, restore)}


def measure(lab: Lab, operation: Callable[[Trial], None]) -> bool:
    """Print the result, and return whether it is correct. The time includes the replicas' catching up."""
    documents = count_documents(lab)
    with closing(Load(lab, CLIENTS)) as load:
        with lab.connect(lab.proxies[0], 6432) as connection:
            connection.execute(EDIT_ON_INSERT)
        load.keep_writing_for(WARM_UP)
        load.reset()
        trial = Trial(lab, load)
        started = time.monotonic()
        operation(trial)
        wait_for_replicas(lab)
        seconds = time.monotonic() - started
        load.keep_writing_for(1)
        seen = load.stop()
    missing = documents - lab.one(lab.proxies[0], 5432, "select count(*) from documents")
    memory = f"; kbpg used {trial.peak_megabytes} MB" if trial.peak_megabytes else ""
    print(
        f"{documents / ROWS_PER_GIGABYTE:g} GB {operation.__name__}: {seconds:.0f} s; {seen}; "
        f"{missing} documents missing{memory}",
        *seen.errors[:CLIENTS],
        sep="\n  ",
        flush=True,
    )
    return not missing and not seen.lost and (operation is failover or not seen.errors)


def main() -> None:
    """Run the parts in the given order."""
    parts = ["install", "grow", *OPERATIONS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", default=parts, help=f"default: {' '.join(parts)}")
    parser.add_argument("--gigabytes", type=int, default=1, help="the size after grow")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(parts):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    lab = Lab(LAB, LAB / "inventory.yaml")
    correct = True
    for part in arguments.parts:
        if part == "install":
            install()
        elif part == "grow":
            grow(lab, arguments.gigabytes)
        else:
            correct &= measure(lab, OPERATIONS[part])
        if part == "restore":
            lab.json("restore", "discard")
    sys.exit(0 if correct else 1)


if __name__ == "__main__":
    main()
