"""Branch coverage over several test runs. Usage: _coverage.py start SUITE | report

`start` creates a directory for one run, and prints the value for COVERAGE_PROCESS_START.
"""

import ast
import json
import sys
import tempfile
from collections.abc import Iterator
from difflib import SequenceMatcher
from pathlib import Path

from coverage import Coverage, CoverageData

ROOT = Path.cwd()
RESULTS = ROOT / ".test-results/coverage"
SOURCES = sorted([*ROOT.glob("src/**/*.py"), *ROOT.glob("templates/**/*.py")])

# Agents run from zip files, or from an unpacked copy. Earlier releases, which some tests run, must not match.
SETTINGS = """
[run]
branch = true
parallel = true
data_file = {run}/data/coverage
include =
    {root}/src/**
    {root}/templates/**
    */*.zip/kbpg/**
    */kbpg-agent-*/kbpg/**

[paths]
source =
    {root}/src/kbpg
    */*.zip/kbpg
    */kbpg-agent-*/kbpg
"""


def read_sources() -> dict[str, str]:
    return {str(path): path.read_text() for path in SOURCES}


def start_run(suite: str) -> Path:
    RESULTS.mkdir(parents=True, exist_ok=True)
    run = Path(tempfile.mkdtemp(prefix=f"{suite}-", dir=RESULTS))
    run.chmod(0o755)
    (run / "data").mkdir()
    (run / "data").chmod(0o1777)  # some tests start processes as another user
    (run / "sources.json").write_text(json.dumps(read_sources()))
    settings = run / "settings.ini"
    settings.write_text(SETTINGS.format(root=ROOT, run=run))
    return settings


def renumber(arcs: list[tuple[int, int]], before: str, after: str) -> list[tuple[int, int]]:
    """Keep the jumps between lines that an edit has left unchanged."""
    numbers = {}
    for block in SequenceMatcher(a=before.split("\n"), b=after.split("\n")).get_matching_blocks():
        for offset in range(1, block.size + 1):
            old = block.a + offset
            new = block.b + offset
            numbers[old] = new
            numbers[-old] = -new  # the entry or exit of the function on that line
    return [(numbers[start], numbers[end]) for start, end in arcs if start in numbers and end in numbers]


def add_run(run: Path, total: CoverageData) -> None:
    coverage = Coverage(config_file=run / "settings.ini")
    coverage.combine(keep=True)
    data = coverage.get_data()
    recorded = json.loads((run / "sources.json").read_text())
    for file, text in read_sources().items():
        arcs = data.arcs(file) or []
        if recorded.get(file) != text:
            arcs = renumber(arcs, recorded.get(file, ""), text)
        total.add_arcs({file: arcs})
    data.erase()


def functions_never_run(path: Path, coverage: Coverage) -> Iterator[str]:
    """A function without statements, such as a protocol's method, does not count."""
    _, statements, _, missing, _ = coverage.analysis2(str(path))
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            body = {line for line in statements if node.body[0].lineno <= line <= node.end_lineno}
            if body and body.issubset(missing):
                yield f"{path.relative_to(ROOT)}:{node.lineno}: {node.name}"


def report() -> None:
    runs = sorted(settings.parent for settings in RESULTS.glob("*/settings.ini"))
    if not runs:
        sys.exit("error: no coverage has been recorded\nhint: script/test --coverage unit")
    total = Coverage(data_file=None, config_file=False, branch=True)
    for run in runs:
        add_run(run, total.get_data())
    never_run = [function for path in SOURCES for function in functions_never_run(path, total)]
    table = RESULTS / "files.txt"
    with table.open("w") as file:
        percent = total.report([str(path) for path in SOURCES], file=file, show_missing=True)
    for function in never_run:
        print(function)
    print(f"functions that never ran: {len(never_run)}")
    print(f"statements and branches covered: {percent:.1f} %")
    print("suites:", *sorted({run.name.partition("-")[0] for run in runs}))
    print(f"missing lines of each file: {table.relative_to(ROOT)}")


if __name__ == "__main__":
    if sys.argv[1] == "start":
        print(start_run(sys.argv[2]))
    else:
        report()
