"""`kbpg monitoring`: export health checks as metrics periodically, test alerts, and write Prometheus files."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from kbpg.capabilities.monitoring import prometheus
from kbpg.capabilities.monitoring.alert_test import AlertTestResult, send_test_alert
from kbpg.capabilities.monitoring.deliveries import Delivery
from kbpg.capabilities.monitoring.metrics import metrics_from_diagnosis, render_metrics
from kbpg.cli.console import Console, Line, Style, print_stderr
from kbpg.cli.declarations import declares
from kbpg.cli.inspecting.diagnose import format_diagnosis_summary, open_session_and_diagnose
from kbpg.cli.options import command_group
from kbpg.cli.output import format_count
from kbpg.cli.report.files import prepare_report_directory
from kbpg.cli.session import Session, read_context
from kbpg.cli.session_setup import open_command
from kbpg.common.errors import (
    CommandFailed,
    CredentialsError,
    Exit,
    HostError,
    KbpgError,
    Refused,
    UsageError,
    describe_os_error,
)
from kbpg.common.local import format_kbpg_command, replace_file
from kbpg.common.parallel import parallel_map, signal_handler
from kbpg.common.prompts import SUDO_PASSWORD_VARIABLE, subprocess_environment
from kbpg.common.secret import mask_json_strings
from kbpg.common.wait import periodically
from kbpg.credentials.certificate_store import certificate_file_name
from kbpg.drills.measurements import load_measurements_by_fault
from kbpg.engine.needs import NO_SESSION, READ_FOR_DIAGNOSIS, Access, Needs
from kbpg.engine.options import Options
from kbpg.engine.transport.host import Writer
from kbpg.health.diagnose import Diagnosis
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.monitoring import Monitoring
from kbpg.inventory.types import CA
from kbpg.services.layout import host_paths
from kbpg.services.templates import templates_directory

app = command_group("Export health checks as metrics, test alerts, and write Prometheus and Grafana files.")
ALERT_TEST_NEEDS = Needs(Access.DIAGNOSE, secrets=frozenset())


@app.command("watch")
@declares(READ_FOR_DIAGNOSIS)
def watch(
    ctx: typer.Context,
    once: Annotated[
        bool, typer.Option("--once", help="Run the checks once and exit, for cron or a systemd timer.")
    ] = False,
) -> None:
    """Run the checks of diagnose every monitoring.check_every, and export the findings as metrics.

    The exporters on the proxies serve them. Ctrl-C stops it. Exit code 1 if no proxy accepted the metrics.
    """
    raise typer.Exit(check_and_export_once(ctx.obj) if once else check_and_export_periodically(ctx.obj))


@app.command("config")
@declares(NO_SESSION)
def config(
    ctx: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Output directory; created if missing.")
    ],
) -> None:
    """Write scrape configuration, alert rules and dashboards for your own Prometheus and Grafana.

    No host is contacted. Asks before overwriting a file with different content.
    """
    write_monitoring_config(ctx.obj, directory)


@app.command("test-alert")
@declares(ALERT_TEST_NEEDS)
def alert_test(
    ctx: typer.Context,
    label: Annotated[
        list[str] | None,
        typer.Option(
            "--label", metavar="NAME=VALUE", help="Set a label, such as severity=warning; may be repeated."
        ),
    ] = None,
    timeout: Annotated[
        int,
        typer.Option(
            "--timeout", metavar="SECONDS", min=1, max=3600, help="How long to wait for the receivers."
        ),
    ] = 90,
) -> None:
    """Send a critical test alert through Alertmanager, and report whether each receiver accepted it.

    Exit code 1 if a receiver that the route selects, or the heartbeat's service, does not accept its call.
    """
    options: Options = ctx.obj
    labels = dict(map(_parse_label, label or ()))
    monitoring = require_monitoring_config(load(options.inventory_path))
    if not (monitoring.server and monitoring.receivers):
        raise UsageError(
            "kbpg sends no alerts for this cluster", hint="set monitoring.server and monitoring.receivers"
        )
    server = monitoring.server
    with open_command(options, "monitoring test-alert", ALERT_TEST_NEEDS, only=[server]) as (
        console,
        _,
        runtime,
    ):
        result = send_test_alert(runtime.for_place(server), labels, timeout)
        console.report(asdict(result), _format_alert_test(result))
    raise typer.Exit(Exit.OK if result.passed else Exit.FAILED)


def require_monitoring_config(inventory: Inventory) -> Monitoring:
    """Return the inventory's `monitoring:` section. Raises `UsageError` if there is none."""
    if inventory.monitoring is None:
        raise UsageError(
            f"{inventory.path}: monitoring is not enabled: there is no `monitoring:` section",
            hint=f"add `monitoring: {{}}`, then run {format_kbpg_command(inventory.path, 'apply-all')}",
        )
    return inventory.monitoring


# --- monitoring test-alert ---


def _parse_label(text: str) -> tuple[str, str]:
    found = re.fullmatch(r"([A-Za-z_][A-Za-z0-9_]*)=(.+)", text)
    if not found:
        raise UsageError(f"--label {text}: expected NAME=VALUE")
    return found[1], found[2]


def _format_alert_test(result: AlertTestResult) -> Iterator[Line]:
    yield Line(" ".join(f"{name}={value}" for name, value in result.labels.items()), Style.QUIET)
    for each in result.deliveries:
        name = f"{each.receiver}/{each.integration}" if each.integration else each.receiver
        yield _format_delivery(name, each)
    for name in result.not_routed:
        yield Line(f"{name}: not tested: its route needs other labels; see --label", Style.WARNING)
    if result.heartbeat:
        yield _format_delivery("heartbeat", result.heartbeat)


def _format_delivery(name: str, delivery: Delivery) -> Line:
    if delivery.accepted:
        return Line(f"{name}: accepted", Style.GOOD)
    return Line(f"{name}: failed: {delivery.error}", Style.BAD)


# --- monitoring watch ---


def check_and_export_once(options: Options) -> int:
    """Run the checks once, write the metrics to every proxy and return the exit code. Raises `KbpgError`."""
    require_monitoring_config(read_context(options, credentials_exist=True)[0].inventory)
    with (
        Console.from_options(options) as console,
        open_session_and_diagnose(options, console, "monitoring watch") as (session, diagnosis),
    ):
        refused = _write_metrics_to_proxies(session, _render_metrics(options, diagnosis).encode())
        taken = [name for name in session.context.proxy_names if name not in refused]
        if options.json:
            console.stop_spinner()
            found = mask_json_strings(round_result_to_json(diagnosis, taken, refused), options.mask_secrets)
            print(json.dumps(found, ensure_ascii=False), flush=True)
        else:
            console.log(
                Line(f"could not update the metrics on {name}: {error.reason}", Style.WARNING)
                for name, error in refused.items()
            )
            at = datetime.now().astimezone()
            line = format_diagnosis_summary(diagnosis)
            console.print_result([replace(line, text=f"{at:%H:%M:%S} {line.text}")])
    if not taken:
        raise KbpgError(
            "could not write the metrics to any proxy",
            hint=next((e.hint for e in refused.values() if e.hint), None),
        )
    return int(Exit.OK)


def round_result_to_json(
    diagnosis: Diagnosis, taken: list[str], refused: Mapping[str, HostError]
) -> dict[str, Any]:
    """Return what `--json` prints for one round of checks; its keys are in docs/json.md."""
    return {
        "at": datetime.now().astimezone().isoformat(timespec="seconds"),
        "worst": str(diagnosis.worst_severity),
        "findings": len(diagnosis.findings),
        "written": taken,
        "not_written": {name: error.reason for name, error in refused.items()},
    }


def _render_metrics(options: Options, diagnosis: Diagnosis) -> str:
    snapshot = diagnosis.snapshot
    assert snapshot is not None  # noqa: S101 (a full diagnosis always has one)
    measured = load_measurements_by_fault(
        options.state_directory, snapshot.inventory, snapshot.system_identifier, options.capabilities
    )
    return render_metrics(
        metrics_from_diagnosis(diagnosis, snapshot, measured, finished=time.time()), options.mask_secrets
    )


def _write_metrics_to_proxies(session: Session, page: bytes) -> dict[str, HostError]:
    """Write the metrics file on every proxy, and return the errors by proxy name."""
    path = host_paths(session.context).watch_metrics_file

    def write_to_proxy(host: Writer) -> HostError | None:
        try:
            host.write(path, page, owner="0:0", mode=0o644)
        except CommandFailed as error:
            if "no such" not in error.output.lower():
                return error
            hint = format_kbpg_command(session.context.inventory.path, "apply-all")
            return HostError(host.name, "the exporters are not installed yet", hint=hint)
        except HostError as error:
            return error
        return None

    names = session.context.proxy_names
    there = [session.hosts[name] for name in names if name in session.hosts]
    ended = dict(zip((host.name for host in there), parallel_map(write_to_proxy, there), strict=True))
    lost = {name: error for name, error in session.unreachable.items() if name in names}
    return {**lost, **{name: error for name, error in ended.items() if error}}


CHECK_TIMEOUT = 600
"""Seconds allowed for one round of checks. It normally takes a few, and each host query has its own timeout."""


def check_and_export_periodically(options: Options) -> int:
    """Run the checks periodically, regardless of errors, until Ctrl-C or SIGTERM. Return 0.

    Each round is a separate process, so it picks up changes to the inventory, passwords and certificates, and leaves
    nothing in memory. Raises `KbpgError` if the first round cannot start.
    """
    every = require_monitoring_config(read_context(options, credentials_exist=True)[0].inventory).check_every
    with suppress(KeyboardInterrupt), signal_handler(signal.SIGTERM, signal.default_int_handler):
        for _ in periodically(lambda: every):  # noqa: B023 (the latest value)
            _run_checks_in_subprocess(options)
            with suppress(KbpgError):  # being edited; the subprocess has reported the error
                every = require_monitoring_config(load(options.inventory_path)).check_every
    return int(Exit.OK)


def _run_checks_in_subprocess(options: Options) -> None:
    """Run one round in a non-interactive kbpg subprocess, which reports its own errors."""
    given = options.passwords.given
    environment = subprocess_environment()
    if given:
        environment[SUDO_PASSWORD_VARIABLE] = given.reveal()
    # In its own process group, so that Ctrl-C reaches only this process
    process = subprocess.Popen(
        _watch_once_command_line(options), stdin=subprocess.DEVNULL, env=environment, process_group=0
    )
    try:
        process.wait(CHECK_TIMEOUT)
    except subprocess.TimeoutExpired:
        print_stderr(f"error: health checks timed out after {CHECK_TIMEOUT} s")
    finally:
        process.kill()
        process.wait()


def _watch_once_command_line(options: Options) -> list[str]:
    flags = {
        "--json": options.json,
        "--no-color": not options.color,
        "--accept-new-host-keys": options.accept_new_host_keys,
    }
    return [
        *(
            sys.executable,
            "-P",
            "-m",
            "kbpg",
            "-i",
            str(options.inventory_path),
            "monitoring",
            "watch",
            "--once",
        ),
        *(name for name, given in flags.items() if given),
        *("-v" for _ in range(options.verbose)),
    ]


# --- monitoring config ---


DASHBOARD_DIRECTORY = "dashboards"
FILE_MODE = 0o644
"""Nothing in the files is secret."""


def write_monitoring_config(options: Options, directory: Path) -> None:
    """Write the files and print the next steps. Raises `UsageError`, or `Refused` if overwriting is declined."""
    context, _ = read_context(options, credentials_exist=True)
    require_monitoring_config(context.inventory)
    ca_file = certificate_file_name(CA)
    if ca_file in context.pki.fresh:  # just generated in memory, so no host has a certificate from this CA
        raise CredentialsError(
            f"{context.inventory.pki_path / ca_file}: no such file",
            hint=f"build the cluster first: {format_kbpg_command(context.inventory.path, 'apply-all')}",
        )
    files = {
        **prometheus.render_prometheus_files(context),
        **{
            f"{DASHBOARD_DIRECTORY}/{file.name}": file.read_bytes()
            for file in sorted(dashboards_directory().glob("*.json"))
        },
    }
    there = {name: _read_file_if_exists(directory / name) for name in files}
    changed = [name for name, content in there.items() if content != files[name]]
    others = [name for name in changed if there[name] is not None]
    with Console.from_options(options) as console:
        if others and not options.yes:
            question = f"replace {', '.join(others)} in {directory}?"
            if not (sys.stdin.isatty() and console.confirm(question)):
                raise Refused(
                    f"{directory}: nothing was written: existing files differ: {', '.join(others)}",
                    hint="use --yes to overwrite them, or choose another directory",
                )
        prepare_report_directory(directory / DASHBOARD_DIRECTORY)
        for name in changed:
            _write_file(directory / name, files[name])
        document = {"directory": str(directory), "files": list(files), "written": changed}
        console.report(document, _format_next_steps(directory, context.inventory, list(files), changed))


def _read_file_if_exists(file: Path) -> bytes | None:
    """Return the file's content, or None if it does not exist. Raises `UsageError`."""
    try:
        return file.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"{file}: {describe_os_error(error)}") from error


def _write_file(file: Path, content: bytes) -> None:
    try:
        replace_file(file, content, mode=FILE_MODE)
    except OSError as error:
        raise KbpgError(f"could not write {file}: {describe_os_error(error)}") from error


def _format_next_steps(
    directory: Path, inventory: Inventory, files: Sequence[str], changed: Sequence[str]
) -> list[Line]:
    own = ", ".join(name for name in files if not name.startswith(DASHBOARD_DIRECTORY))
    steps = [
        f"Prometheus: copy {own} into one directory and start it with them;",
        "  for an existing Prometheus, merge scrape_configs and rule_files into its configuration",
        f"Grafana: Dashboards, New, Import, once for each file in {DASHBOARD_DIRECTORY}",
        f"keep {format_kbpg_command(inventory.path, 'monitoring', 'watch')} running to export the health checks",
    ]
    if inventory.prepare.firewall == "managed" and not require_monitoring_config(inventory).scrape_from:
        steps.append(
            "add your Prometheus to monitoring.scrape_from in the inventory: the hosts' firewall blocks it until then"
        )
    return [
        Line(
            f"{directory}: {format_count(len(changed), 'file')} written, {len(files) - len(changed)} unchanged"
        ),
        Line(),
        Line("next steps", Style.TITLE),
        *(Line(f"  {step}") for step in steps),
    ]


def dashboards_directory() -> Path:
    """script/dashboards.py generates its files."""
    return templates_directory() / "monitoring" / "dashboards"
