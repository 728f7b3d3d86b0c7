"""`--results DIR`: record each test's outcome and duration, and leave out those that passed on the same code."""

import hashlib
from collections import defaultdict
from pathlib import Path

import pytest

EDITED = "edited"
TESTED_FILES = (
    "*.py",
    "*.toml",
    "*.lock",
    "*.yaml",
    "README.md",
    "CHANGELOG.md",
    "src",
    "templates",
    "tests",
    "script",
    "bench",
    "docs",
)
"""Some tests run the manual's commands."""


def fingerprint(root: Path, *patterns: str) -> str:
    """Return a digest of these files and directories, committed or not."""
    digest = hashlib.sha256()
    tops = [top for pattern in patterns for top in root.glob(pattern)]
    for path in sorted(path for top in tops for path in (top, *top.rglob("*"))):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(bytes(path.relative_to(root)) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--results", type=Path, metavar="DIR", help="record results in DIR, and resume from them"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results:
        config.pluginmanager.register(Results(config.option.results / "durations.tsv", config.rootpath))


class Results:
    """One line per finished test: seconds (fixtures included), outcome, fingerprint of the code, test ID."""

    def __init__(self, path: Path, root: Path) -> None:
        self._root, self._code = root, fingerprint(root, *TESTED_FILES)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._resumed = 0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        rows = (line.split("\t", 3) for line in self._path.read_text().splitlines())
        outcomes = {row[3]: row[1] for row in rows if row[2] == self._code}
        pending = {item for item in items if outcomes.get(item.nodeid) != "passed"}
        restarted = {item.path for item in pending if item.get_closest_marker("ordered")}
        pending |= {item for item in items if item.path in restarted}
        self._resumed = len(items) - len(pending)
        config.hook.pytest_deselected(items=[item for item in items if item not in pending])
        items[:] = [item for item in items if item in pending]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.failed:  # pytest prints failures at the end of a run
            with self._path.with_name("failures.log").open("a") as file:
                file.write(f"=== {report.nodeid}\n{report.longreprtext}\n{report.capstdout}\n")

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        reports = self._reports.pop(nodeid)
        outcome = min((report.outcome for report in reports), key=("failed", "skipped", "passed").index)
        if fingerprint(self._root, *TESTED_FILES) != self._code:
            self._code = EDITED
        with self._path.open("a") as file:
            file.write(
                f"{sum(report.duration for report in reports):.2f}\t{outcome}\t{self._code}\t{nodeid}\n"
            )

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._resumed and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if self._code == EDITED:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._code == EDITED:
            terminalreporter.write_line(
                "error: the code was edited during the run, so its passes do not count"
            )
        if self._resumed:
            terminalreporter.write_line(f"skipped {self._resumed}: passed before the run was resumed")
        terminalreporter.write_line(f"durations and logs: {self._path.parent}")


if __name__ == "__main__":
    print(fingerprint(Path(), *TESTED_FILES))
