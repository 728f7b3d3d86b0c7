"""The release gate's record: each shard's last result, so that the gate can run in parts and on several machines.

Usage: _gate.py pending SHARD...
       _gate.py record SHARD OUTCOME COMMIT SECONDS
"""

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from script._changed import changed_files, select_shards

RECORD = Path(".ci/release-gate.tsv")


class Result(NamedTuple):
    shard: str
    outcome: str
    commit: str
    seconds: str


def read_results() -> dict[str, Result]:
    lines = RECORD.read_text().splitlines()[1:] if RECORD.exists() else []
    results = [Result(*line.split("\t")) for line in lines]
    return {result.shard: result for result in results}


def changed_code(commit: str) -> list[str]:
    return [file for file in changed_files(commit) if file != str(RECORD)]


def record(result: Result) -> None:
    """Record a result, unless the code differs from the commit on which the run began."""
    if changed := changed_code(result.commit):
        print(f"{result.shard} is not recorded: {changed[0]} differs from {result.commit}", file=sys.stderr)
        return
    results = read_results() | {result.shard: result}
    rows = [Result._fields, *sorted(results.values())]
    RECORD.write_text("".join("\t".join(row) + "\n" for row in rows))


def reason_to_run(shard: str, result: Result | None) -> str | None:
    """Return None if the shard has passed, and no file that selects it has changed since."""
    if result is None:
        return "has not run"
    if result.outcome != "passed":
        return f"failed on {result.commit}"
    if subprocess.call(["git", "merge-base", "--is-ancestor", result.commit, "HEAD"]) != 0:
        return f"{result.commit} is not in this branch's history"
    for file in changed_code(result.commit):
        if shard == "unit" or shard in select_shards(file, [shard]):
            return f"{file} has changed since {result.commit}"
    return None


def print_pending(*shards: str) -> None:
    results = read_results()
    for shard in shards:
        if reason := reason_to_run(shard, results.get(shard)):
            print(f"{shard:26} {reason}", file=sys.stderr)
            print(shard, end=" ")


if __name__ == "__main__":
    if sys.argv[1] == "pending":
        print_pending(*sys.argv[2:])
    else:
        record(Result(*sys.argv[2:]))
