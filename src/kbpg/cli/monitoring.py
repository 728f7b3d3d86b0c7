"""`kbpg monitoring`: export health checks as metrics periodically, and write Prometheus and Grafana files."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from time import sleep
from typing import Annotated, Any

import typer

from kbpg.cli.console import Console, Line, Style, say
from kbpg.cli.diagnose import examined, summary
from kbpg.cli.options import command_group
from kbpg.cli.output import count
from kbpg.credentials.certificate_store import certificate_file
from kbpg.drills.measurements import recall
from kbpg.engine.options import Options
from kbpg.errors import CommandFailed, CredentialsError, Exit, HostError, KbpgError, Refused, UsageError
from kbpg.health.diagnose import Diagnosis
from kbpg.hosts.host import Writer
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.monitoring import Monitoring
from kbpg.inventory.types import CA
from kbpg.local import at_once, command_for, replace_file
from kbpg.monitoring.report.metrics import of_diagnosis, text
from kbpg.monitoring.services import dashboards, prometheus
from kbpg.prompts import SUDO_PASSWORD_VARIABLE
from kbpg.report.files import prepare
from kbpg.secret import masked
from kbpg.services.layout import layout
from kbpg.session import Session, read_context

app = command_group("Export health checks as metrics, and write Prometheus and Grafana configuration.")


@app.command("watch")
def watch(
    ctx: typer.Context,
    once: Annotated[
        bool, typer.Option("--once", help="Run the checks once and exit, for cron or a systemd timer.")
    ] = False,
) -> None:
    """Run the checks of diagnose every `monitoring.check_every`, and export the findings as metrics.

    The exporters on the proxies serve them. Ctrl-C stops it. Exit code 1 if no proxy accepted the metrics.
    """
    raise typer.Exit(look(ctx.obj) if once else keep_looking(ctx.obj))


@app.command("config")
def config(
    ctx: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Output directory; created if missing.")
    ],
) -> None:
    """Write scrape configuration, alert rules and dashboards for your own Prometheus and Grafana.

    No host is contacted. Asks before overwriting a file with different content.
    """
    write_files(ctx.obj, directory)


def wanted(inventory: Inventory) -> Monitoring:
    """Return the inventory's `monitoring:` section. Raises `UsageError` if there is none."""
    if inventory.monitoring is None:
        raise UsageError(
            f"{inventory.path}: monitoring is not enabled: there is no `monitoring:` section",
            hint=f"add `monitoring: {{}}`, then run {command_for(inventory.path, 'apply-all')}",
        )
    return inventory.monitoring


# --- monitoring watch ---


FILE = "kbpg.prom"
"""In `Layout.metrics` of each proxy."""


def look(options: Options) -> int:
    """Run the checks once, write the metrics to every proxy and return the exit code. Raises `KbpgError`."""
    wanted(read_context(options, credentials_exist=True)[0].inventory)
    with (
        Console.of(options) as console,
        examined(options, console, "monitoring watch") as (session, diagnosis),
    ):
        refused = _give(session, _metrics(options, diagnosis).encode())
        taken = [name for name in session.context.proxy_names if name not in refused]
        if options.json:
            console.rest()
            found = masked(document(diagnosis, taken, refused), options.masked)
            print(json.dumps(found, ensure_ascii=False), flush=True)
        else:
            console.say(
                Line(f"could not update the metrics on {name}: {error.reason}", Style.WARNING)
                for name, error in refused.items()
            )
            at = datetime.now().astimezone()
            line = summary(diagnosis)
            console.result([replace(line, text=f"{at:%H:%M:%S} {line.text}")])
    if not taken:
        raise KbpgError(
            "could not write the metrics to any proxy",
            hint=next((e.hint for e in refused.values() if e.hint), None),
        )
    return int(Exit.OK)


def document(diagnosis: Diagnosis, taken: list[str], refused: Mapping[str, HostError]) -> dict[str, Any]:
    """Return what `--json` prints for one round of checks; its keys are in docs/json.md."""
    return {
        "at": datetime.now().astimezone().isoformat(timespec="seconds"),
        "worst": str(diagnosis.worst),
        "findings": len(diagnosis.findings),
        "written": taken,
        "not_written": {name: error.reason for name, error in refused.items()},
    }


def _metrics(options: Options, diagnosis: Diagnosis) -> str:
    snapshot = diagnosis.snapshot
    assert snapshot is not None  # noqa: S101 (a full diagnosis always has one)
    measured = recall(options.state, snapshot.inventory, snapshot.system_identifier)
    return text(of_diagnosis(diagnosis, snapshot, measured, finished=time.time()), options.masked)


def _give(session: Session, page: bytes) -> dict[str, HostError]:
    """Write the metrics file on every proxy, and return the errors by proxy name."""
    path = f"{layout(session.context).metrics}/{FILE}"

    def write(host: Writer) -> HostError | None:
        try:
            host.write(path, page, owner="0:0", mode=0o644)
        except CommandFailed as error:
            if "no such" not in error.output.lower():
                return error
            hint = command_for(session.context.inventory.path, "apply-all")
            return HostError(host.name, "the exporters are not installed yet", hint=hint)
        except HostError as error:
            return error
        return None

    names = session.context.proxy_names
    there = [session.hosts[name] for name in names if name in session.hosts]
    ended = dict(zip((host.name for host in there), at_once(write, there), strict=True))
    lost = {name: error for name, error in session.unreachable.items() if name in names}
    return {**lost, **{name: error for name, error in ended.items() if error}}


LONGEST = 600
"""Seconds allowed for one round of checks. It normally takes a few, and each host query has its own timeout."""


def keep_looking(options: Options) -> int:
    """Run the checks periodically, regardless of errors, until Ctrl-C or SIGTERM. Return 0.

    Each round is a separate process, so it picks up changes to the inventory, passwords and certificates, and leaves
    nothing in memory. Raises `KbpgError` if the first round cannot start.
    """
    every = wanted(read_context(options, credentials_exist=True)[0].inventory).check_every
    try:
        with _ended_like_ctrl_c():
            while True:
                started = time.monotonic()
                _look_apart(options)
                with contextlib.suppress(KbpgError):  # being edited; the subprocess has reported the error
                    every = wanted(load(options.inventory)).check_every
                sleep(max(0.0, started + every - time.monotonic()))
    except KeyboardInterrupt:
        return int(Exit.OK)


def _look_apart(options: Options) -> None:
    """Run one round in a non-interactive kbpg subprocess, which reports its own errors."""
    given, environment = options.passwords.given, dict(os.environ)
    if given:
        environment[SUDO_PASSWORD_VARIABLE] = given.reveal()
    # In its own process group, so that Ctrl-C reaches only this process
    process = subprocess.Popen(_once(options), stdin=subprocess.DEVNULL, env=environment, process_group=0)
    try:
        process.wait(LONGEST)
    except subprocess.TimeoutExpired:
        say(f"error: health checks timed out after {LONGEST} s")
    finally:
        process.kill()
        process.wait()


def _once(options: Options) -> list[str]:
    """Return the command line for one round, with the options of this process."""
    flags = {
        "--json": options.json,
        "--no-color": not options.color,
        "--accept-new-host-keys": options.accept_new_host_keys,
    }
    return [
        *(sys.executable, "-P", "-m", "kbpg", "-i", str(options.inventory), "monitoring", "watch", "--once"),
        *(name for name, given in flags.items() if given),
        *("-v" for _ in range(options.verbose)),
    ]


@contextmanager
def _ended_like_ctrl_c() -> Iterator[None]:
    """Treat SIGTERM, with which systemd stops a service, like Ctrl-C."""

    def end(signum: int, frame: object) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


# --- monitoring config ---


DASHBOARDS = "dashboards"
MODE = 0o644
"""Nothing in the files is secret."""


def write_files(options: Options, directory: Path) -> None:
    """Write the files and print the next steps. Raises `UsageError`, or `Refused` if overwriting is declined."""
    context, _ = read_context(options, credentials_exist=True)
    wanted(context.inventory)
    authority = certificate_file(CA)
    if authority in context.pki.fresh:  # just generated in memory, so no host has a certificate from this CA
        raise CredentialsError(
            f"{context.inventory.pki_path / authority}: no such file",
            hint=f"build the cluster first: {command_for(context.inventory.path, 'apply-all')}",
        )
    files = {
        **prometheus.files(context),
        **{
            f"{DASHBOARDS}/{file.name}": file.read_bytes()
            for file in sorted(dashboards.directory().glob("*.json"))
        },
    }
    there = {name: _content(directory / name) for name in files}
    changed = [name for name, content in there.items() if content != files[name]]
    others = [name for name in changed if there[name] is not None]
    with Console.of(options) as console:
        if others and not options.yes:
            question = f"replace {', '.join(others)} in {directory}?"
            if not (sys.stdin.isatty() and console.ask(question)):
                raise Refused(
                    f"{directory}: nothing was written: existing files differ: {', '.join(others)}",
                    hint="use --yes to overwrite them, or choose another directory",
                )
        prepare(directory / DASHBOARDS)
        for name in changed:
            _write(directory / name, files[name])
        if options.json:
            console.data({"directory": str(directory), "files": list(files), "written": changed})
        else:
            console.result(_next(directory, context.inventory, list(files), changed))


def _content(file: Path) -> bytes | None:
    """Return the file's content, or None if it does not exist. Raises `UsageError`."""
    try:
        return file.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"{file}: {(error.strerror or str(error)).lower()}") from error


def _write(file: Path, content: bytes) -> None:
    try:
        replace_file(file, content, mode=MODE)
    except OSError as error:
        raise KbpgError(f"could not write {file}: {(error.strerror or str(error)).lower()}") from error


def _next(directory: Path, inventory: Inventory, files: Sequence[str], changed: Sequence[str]) -> list[Line]:
    """Return what was done, and what to do with the files."""
    own = ", ".join(name for name in files if not name.startswith(DASHBOARDS))
    steps = [
        f"Prometheus: copy {own} into one directory and start it with them;",
        "  for an existing Prometheus, merge scrape_configs and rule_files into its configuration",
        f"Grafana: Dashboards, New, Import, once for each file in {DASHBOARDS}",
        f"keep {command_for(inventory.path, 'monitoring', 'watch')} running to export the health checks",
    ]
    if inventory.prepare.firewall == "managed" and not wanted(inventory).scrape_from:
        steps.append(
            "add your Prometheus to monitoring.scrape_from in the inventory: the hosts' firewall blocks it until then"
        )
    return [
        Line(f"{directory}: {count(len(changed), 'file')} written, {len(files) - len(changed)} unchanged"),
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {step}") for step in steps),
    ]
