"""`--results DIR`: record each test's outcome and duration, and leave out the tests that passed there before."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--results", type=Path, metavar="DIR", help="record results in DIR, and resume from them"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results:
        config.pluginmanager.register(Results(config.option.results / "durations.tsv"))


class Results:
    """A file with one line per finished test: seconds (fixtures included), outcome, test ID."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._resumed = 0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        rows = (line.split("\t", 2) for line in self._path.read_text().splitlines())
        outcomes = {test: outcome for _, outcome, test in rows}
        pending = {item for item in items if outcomes.get(item.nodeid) != "passed"}
        restarted = {item.path for item in pending if item.get_closest_marker("ordered")}
        pending |= {item for item in items if item.path in restarted}
        self._resumed = len(items) - len(pending)
        config.hook.pytest_deselected(items=[item for item in items if item not in pending])
        items[:] = [item for item in items if item in pending]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.failed:  # pytest prints failures at the end of a run, which can be hours away
            with self._path.with_name("failures.log").open("a") as file:
                file.write(f"=== {report.nodeid}\n{report.longreprtext}\n{report.capstdout}\n")

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        reports = self._reports.pop(nodeid)
        outcome = min((report.outcome for report in reports), key=("failed", "skipped", "passed").index)
        with self._path.open("a") as file:
            file.write(f"{sum(report.duration for report in reports):.2f}\t{outcome}\t{nodeid}\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._resumed and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._resumed:
            terminalreporter.write_line(f"skipped {self._resumed}: passed before the run was resumed")
        terminalreporter.write_line(f"durations and logs: {self._path.parent}")
