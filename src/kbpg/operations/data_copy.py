"""Run templates/host/move_data.py on a db host, in a container, because hosts need not have Python."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from kbpg.common.errors import HostError, Refused
from kbpg.common.local import load_host_script
from kbpg.common.meter import Meter, StallTimer
from kbpg.engine.facts import ShellFact
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Output, Writer
from kbpg.services.layout import DATA_COPIER, host_paths
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.container import ONE_OFF_OPTIONS

STALL_TIMEOUT = 600.0
_AS_ROOT = ("--user=0:0", "--cap-add=CHOWN", "--cap-add=DAC_OVERRIDE", "--cap-add=FOWNER")


@dataclass(frozen=True)
class CopyStatus:
    """`exit_code` is None while the copy is running."""

    exit_code: int | None
    bytes_done: int
    error: str


@dataclass(frozen=True)
class CopyFact(ShellFact[CopyStatus]):
    live = True
    script = (
        f"docker inspect --format '{{{{.State.Running}}}} {{{{.State.ExitCode}}}}' {DATA_COPIER} && "
        f"docker logs --tail 3 {DATA_COPIER}"
    )

    def parse(self, output: Output) -> CopyStatus:
        if not output.ok:
            return CopyStatus(output.status, 0, output.stderr.strip())
        running, exit_code, *counts = output.stdout.split()
        bytes_done = int(counts[-1]) if counts else 0
        return CopyStatus(None if running == "true" else int(exit_code), bytes_done, output.stderr.strip())


def copy_data(runtime: Runtime, target: str, size: int) -> None:
    """Make `target` a verified copy of the data, of about `size` bytes. Raises `KbpgError`."""
    source = host_paths(runtime.context).data_mount
    # Detached, so that it does not hold the lock of a kbpg that was killed
    options = ["--detach", "--rm=false", "--log-driver=json-file"]
    options += [f"{_mount_option(source)},readonly", _mount_option(target)]
    remove_copier(runtime.host)
    try:
        _run_script(runtime, options, "copy", source, target)
        _await_copy(runtime, size)
    finally:
        with suppress(HostError):
            remove_copier(runtime.host)


def remove_copier(host: Writer) -> None:
    host.run(["docker", "rm", "--force", "--volumes", DATA_COPIER], check=False)


def link_data(runtime: Runtime, target: str, old: str) -> None:
    """Rename the data to `old` and put a link to `target` in its place, atomically.

    Raises `Refused` if that has failed, and `HostError` if it may still happen.
    """
    paths = host_paths(runtime.context)
    _run_script(runtime, [_mount_option(paths.postgres_dir)], "link", paths.data_mount, target, old)


def _mount_option(path: str) -> str:
    """Unlike --volume, this never creates a missing directory."""
    return f"--mount=type=bind,source={path},target={path}"


def _run_script(runtime: Runtime, options: Sequence[str], *arguments: str) -> None:
    image = patroni_image(runtime.context).name
    python = ["python3", "-I", "-c", load_host_script("move_data.py"), *arguments]
    run = ["docker", "run", *ONE_OFF_OPTIONS, *_AS_ROOT, "--name", DATA_COPIER, "--pull=never"]
    output = runtime.host.run([*run, *options, image, *python], check=False)
    if not output.ok:
        raise Refused(f"could not move the data of {runtime.place}: {output.stderr.strip()}")


def _await_copy(runtime: Runtime, size: int) -> None:
    timer = StallTimer(STALL_TIMEOUT)
    meter = Meter(f"{runtime.place}: copying", runtime.report)
    for _ in replace(runtime.poll(each=[runtime.place], over=timer.expired), interval=1.0):
        status = runtime.read(CopyFact(), runtime.place)
        if status is None:
            continue
        if status.exit_code == 0:
            return
        if status.exit_code:
            reason = status.error or f"exit code {status.exit_code}"
            raise HostError(runtime.place, f"could not copy the data: {reason}")
        timer.observe(status.bytes_done)
        meter.update(size - status.bytes_done)
    raise HostError(runtime.place, f"the copy has made no progress for {STALL_TIMEOUT:g} s")
