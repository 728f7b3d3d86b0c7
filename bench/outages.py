"""Put one fault on the primary and one on a replica, under writes, and run only what `kbpg diagnose` prints.

    script/bench outages [--lab .lab] [--consensus raft] [--pairs 12] [--only PRIMARY+REPLICA,...] [--json FILE]

This destroys the lab's cluster. `--json` keeps the results, and a later run with the same file skips the pairs that
have passed. Exit code 1: a pair needed more than four commands, or lost a row without consent.
"""

import argparse
import itertools
import json
import sys
import time
import traceback
from contextlib import closing, redirect_stdout
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.lab.faults import primary_and_replicas
from tests.lab.harness import Lab
from tests.lab.load import Load
from tests.lab.outage_operator import FAULTS, POWER_OFF, Operator, inject
from tests.lab.snapshots import restore, wait_until_ready

MAX_COMMANDS = 4
PAIRS = [f"{first}+{second}" for first, second in itertools.product(FAULTS, repeat=2)]


@dataclass
class Result:
    """`seconds` run from the faults to a healthy cluster."""

    pair: str
    commands: list[str] = field(default_factory=list)
    failed_commands: list[str] = field(default_factory=list)
    consent: bool = False
    rows: int = 0
    lost: int = 0
    seconds: float = 0.0
    error: str | None = None

    @property
    def passed(self) -> bool:
        return self.error is None and len(self.commands) <= MAX_COMMANDS and (self.consent or not self.lost)

    def __str__(self) -> str:
        outcome = "ok" if self.passed else f"FAILED {self.error or ''}"
        return (
            f"{self.pair:<38} {len(self.commands)} commands ({len(self.failed_commands)} failed), "
            f"{'consent' if self.consent else 'no consent'}, {self.lost} of {self.rows} rows lost, "
            f"{self.seconds:.0f} s: {outcome}"
        )


def run_pair(lab: Lab, pair: str) -> Result:
    primary, replica, _ = primary_and_replicas(lab)
    faults = dict(zip((primary, replica), pair.split("+"), strict=True))
    operator = Operator(lab, [host for host, fault in faults.items() if fault == POWER_OFF])
    result = Result(pair, operator.commands, operator.failed_commands)
    print(f"== {faults}", flush=True)
    with closing(Load(lab, clients=2)) as load:
        load.keep_writing_for(1)
        began = time.monotonic()
        try:
            inject(lab, faults)
            operator.recover()
            result.seconds = time.monotonic() - began
            load.keep_writing_for(0)
            seen = load.stop()
            result.rows, result.lost = seen.rows, seen.lost
            wait_until_ready(lab)
        except AssertionError as error:
            traceback.print_exc()
            result.error = str(error).partition("\n")[0]
    result.consent = operator.gave_consent
    return result


def spread_pairs(count: int) -> list[str]:
    """Any multiple of six has each fault equally often on the primary and on the replica."""
    size = len(FAULTS)
    shifts = (1, 4, 0, 2, 3, 5)
    return [f"{FAULTS[n]}+{FAULTS[(n + shift) % size]}" for shift in shifts for n in range(size)][:count]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--lab", type=Path, default=Path(".lab"))
    parser.add_argument("--consensus", choices=("etcd", "raft"), default="etcd")
    parser.add_argument("--pairs", type=int, default=len(PAIRS))
    parser.add_argument(
        "--only", type=lambda text: text.split(","), help=f"the faults are {', '.join(FAULTS)}"
    )
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    pairs = arguments.only or spread_pairs(arguments.pairs)
    if unknown := set(pairs) - set(PAIRS):
        parser.error(f"unknown pairs: {', '.join(sorted(unknown))}")

    kept = arguments.json
    results = [Result(**each) for each in json.loads(kept.read_text())] if kept and kept.exists() else []
    lab = None
    for pair in pairs:
        if any(each.pair == pair and each.passed for each in results):
            continue
        with redirect_stdout(sys.stderr):
            lab = lab or restore(arguments.lab.resolve(), arguments.consensus)
            results.append(run_pair(lab, pair))
        print(results[-1], flush=True)
        if results[-1].error:
            lab = None
        if kept:
            kept.write_text(json.dumps([asdict(each) for each in results], indent=1))

    last = {each.pair: each for each in results}.values()
    print(
        f"{sum(each.passed for each in last)} of {len(last)} pairs passed; "
        f"{sum(each.consent for each in last)} needed consent; "
        f"{len({each.pair for each in results if not each.passed})} failed at first"
    )
    return int(not all(each.passed for each in last))


if __name__ == "__main__":
    sys.exit(main())
