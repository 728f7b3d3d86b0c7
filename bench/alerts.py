"""Write down which alerts each fault drill sets off, how soon, and how long they last.

    script/bench alerts [--lab .lab] [--only leader-poweroff,switchover] [--quiet MINUTES] [--json FILE]

Runs every drill of `kbpg drill` on a lab, one after the other, and asks Prometheus when which alert fired. Where the
lab's inventory has no `monitoring.server`, the last proxy is it meanwhile. Before each drill the cluster is whole and
no alert is left of the one before. A drill repairs its fault after about a minute, so alerts that wait longer do not
fire. In `switchover` and `rolling-restart`, and in the quiet minutes that `--quiet` begins with, none may fire.

Standard output gets a table, `--json FILE` each result as soon as there is one. Exit code 1: an alert fired where
none may, or a drill failed.
"""

import argparse
import json
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.drills.catalogue import all_drills
from monitored import Monitored, last_line, monitored

QUIET = ("switchover", "rolling-restart")
"""Drills in which no alert may fire."""
EVALUATED = 15.0
"""Seconds between two looks of Prometheus at its rules, and at each exporter."""
DRILL = 900.0
"""Seconds after which a drill is ended."""
CALM = 600.0
"""Seconds to wait for a whole cluster, and for the last alert to end."""

Result = dict[str, Any]


def spells(samples: Sequence[Any], since: float, now: float) -> Iterator[tuple[float, float | None]]:
    """Yield when an alert began and ended, in seconds from `since`; None where it has not ended.

    `samples` are its moments and values in Prometheus, which has one for each look at the rules while it fires.
    """
    times = [float(moment) - since for moment, _ in samples]
    begins = [index for index, at in enumerate(times) if not index or at - times[index - 1] > 2 * EVALUATED]
    for begin, after in zip(begins, [*begins[1:], len(times)], strict=False):
        end = times[after - 1] + EVALUATED
        yield round(times[begin]), None if end > now - since else round(end)


def fired(cluster: Monitored, since: float, state: str = "firing") -> list[Result]:
    """Return the alerts that fired since a moment, the first one first."""
    now = time.time()
    query = f'ALERTS{{alertstate="{state}"}}[{max(1, round(now - since))}s]'
    found = [
        {
            "alert": series["metric"]["alertname"],
            "on": series["metric"].get("host", ""),
            "after": begin,
            "until": end,
        }
        for series in cluster.ask(query, now)
        for begin, end in spells(series["values"], since, now)
    ]
    return sorted(found, key=lambda each: each["after"])


def await_calm(cluster: Monitored) -> str:
    """Wait until the cluster is healthy, with no alert that fires or is about to; return what is in the way."""
    began, left = time.monotonic(), ""
    while time.monotonic() - began < CALM:
        left = restless(cluster)
        # An alert shows only once Prometheus has asked the exporters, and then looked at its rules
        if not left and time.monotonic() - began > 2 * EVALUATED:
            return ""
        time.sleep(5)
    return left


def restless(cluster: Monitored) -> str:
    """Return what is wrong with the cluster, and which alerts there are; "" for neither."""
    try:
        alerts = sorted({each["metric"]["alertname"] for each in cluster.ask("ALERTS")})
    except OSError as error:
        return str(error)
    return ", ".join([*filter(None, [cluster.trouble()]), *alerts])


def quiet(cluster: Monitored, minutes: float) -> Result:
    """Do nothing, and return what fired."""
    since = time.time()
    time.sleep(minutes * 60)
    return {"drill": f"quiet, {minutes:g} min", "alerts": fired(cluster, since), "problems": []}


def drilled(cluster: Monitored, name: str) -> Result:
    """Run one drill, and return what clients saw and what fired until the cluster was calm again.

    A drill that fails is a result too. What it left is mended, so that the next one can begin.
    """
    since, found = time.time(), Result()
    with TemporaryDirectory() as directory:
        done = cluster.kbpg("drill", name, "--report", directory, seconds=DRILL)
        report = Path(directory) / "drill.json"
        if report.exists():
            (found,) = json.loads(report.read_text())["drills"] or (found,)
    problems = list(found.get("problems", ()))
    if done.returncode:
        problems.append(last_line(done.stderr))
        mended = cluster.kbpg("apply-all")
        problems += [last_line(mended.stderr)] if mended.returncode else []
    if left := await_calm(cluster):
        problems.append(f"left: {left}")
    try:
        alerts = fired(cluster, fault(found) if found else since)
    except OSError as error:
        alerts = []
        problems.append(str(error))
    pooled = found.get("figures", {}).get("pooled", {})
    seen = {"errors": pooled.get("errors"), "longest_wait": pooled.get("rto")}
    return {"drill": name, "alerts": alerts, **seen, "problems": problems}


def fault(drill: Result) -> float:
    """Return the moment of a drill's fault, to a second."""
    began: float = datetime.fromisoformat(drill["started"]).timestamp()
    return began + float(drill["fault_at"])


def wrong(result: Result) -> bool:
    """Return whether a drill failed, or an alert fired where none may."""
    silent = result["drill"] in QUIET or result["drill"].startswith("quiet")
    return bool(result["problems"] or (silent and result["alerts"]))


def table(results: Iterable[Result]) -> Iterator[str]:
    """Yield a table in Markdown: for each alert the seconds from the fault until it fired, and until it ended."""
    yield "| drill | alerts | errors of 6432 | longest wait |"
    yield "|---|---|---|---|"
    for each in results:
        alerts = ", ".join(map(spoken, each["alerts"])) or "none"
        waited = each.get("longest_wait")
        errors = each.get("errors")
        yield (
            f"| {each['drill']} | {alerts}{' (**wrong**)' if wrong(each) else ''} "
            f"| {'–' if errors is None else errors} | {'–' if waited is None else f'{waited:.2f} s'} |"
        )
    for each in results:
        yield from (f"{each['drill']}: {problem}" for problem in each["problems"])


def spoken(alert: Result) -> str:
    """Return one alert as `HostDown db-1, 195–240 s`."""
    until = "…" if alert["until"] is None else alert["until"]
    return f"{' '.join(filter(None, (alert['alert'], alert['on'])))} {alert['after']}–{until} s"


def main() -> int:
    """Run them, print the table, return an exit code."""
    names = [each.name for each in all_drills(CAPABILITIES)]
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--lab", type=Path, default=Path(".lab"), help="the lab's directory")
    parser.add_argument("--only", default=",".join(names), help="drills, separated by commas; or none")
    parser.add_argument(
        "--quiet", type=float, default=0.0, metavar="MINUTES", help="time without a fault before"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="a file for what each drill gave")
    options = parser.parse_args()
    chosen = [] if options.only == "none" else options.only.split(",")
    if unknown := sorted(set(chosen) - set(names)):
        parser.error(f"no drill {', '.join(unknown)}; drills: {', '.join(names)}")
    results: list[Result] = []

    def keep(result: Result) -> None:
        results.append(result)
        print("\n".join([*table([result])][2:]), file=sys.stderr)
        if options.json:
            options.json.write_text(json.dumps(results, indent=2) + "\n")

    try:
        with monitored(options.lab) as cluster:
            if left := await_calm(cluster):
                print(f"not calm at the start: {left}", file=sys.stderr)
            if options.quiet:
                keep(quiet(cluster, options.quiet))
            for name in chosen:
                keep(drilled(cluster, name))
    finally:
        print("\n".join(table(results)))
    return int(any(map(wrong, results)))


if __name__ == "__main__":
    sys.exit(main())
