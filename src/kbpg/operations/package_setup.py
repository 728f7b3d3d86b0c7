"""Packages whose installation has not finished. apt counts them as upgraded, but their host may not boot."""

import re
from collections.abc import Sequence

from kbpg.common.errors import CommandFailed, HostError
from kbpg.engine.model import Runtime
from kbpg.engine.transport.host import Writer
from kbpg.steps.resources import system

_LIST_STATES = r"""
command -v dpkg-query >/dev/null || exit 0
dpkg-query --show --showformat '${db:Status-Status} ${binary:Package}\n'
"""
_UNFINISHED = re.compile(r"^(?:half-\w+|unpacked|triggers-\w+) ([a-z0-9][a-z0-9+.:-]*)$", re.MULTILINE)


def unfinished_packages(host: Writer) -> list[str]:
    """This includes those that apt is installing now. Raises `HostError`."""
    return _UNFINISHED.findall(host.run(["sh", "-c", _LIST_STATES]).stdout)


def require_finished_setup(runtime: Runtime, apt_output: Sequence[str] = ()) -> None:
    """Raises `HostError` with the command that repairs the host of `runtime`."""
    if not unfinished_packages(runtime.host):
        return
    system.await_other_apt(runtime)
    if names := unfinished_packages(runtime.host):
        raise HostError(
            runtime.place,
            f"the setup of {', '.join(names)} has not finished, so this host must not be rebooted",
            detail=[
                *apt_output,
                "the command below repeats the setup or installs a newer version, and shows any error",
            ],
            hint=_repair_command(runtime, names),
        )


def install_upgrades(runtime: Runtime) -> None:
    """Raises `HostError`, with a remedy if a package is left unfinished."""
    try:
        system.install_upgrades(runtime)
    except CommandFailed as error:
        require_finished_setup(runtime, error.detail)
        raise


def _repair_command(runtime: Runtime, names: Sequence[str]) -> str:
    """apt refuses to run after dpkg was interrupted, and dpkg alone cannot fetch a package."""
    script = (
        "export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1; "
        "dpkg --force-confold --configure -a; apt-get update; "
        f"apt-get -yf -o DPkg::Options::=--force-confold --no-remove --only-upgrade install {' '.join(names)}"
    )
    return runtime.context.ssh_command(runtime.place, script)
