"""Upgrade a host's packages, and find those whose installation has not finished.

apt counts such a package as upgraded, but its host may not boot.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace

from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.session_rule import SessionRule
from kbpg.common.errors import CommandFailed, HostError
from kbpg.engine.model import Interruption, Runtime
from kbpg.engine.transport.host import Writer
from kbpg.services.patroni import read_node
from kbpg.steps.resources import system

_DISRUPTIVE_PACKAGE = re.compile(r"docker|moby|containerd|runc|systemd|udev|netplan|network-manager")
_SIMULATE_UPGRADE = ("env", "LC_ALL=C", "apt-get", "--simulate", "upgrade", "--with-new-pkgs")
_LIST_STATES = r"""
command -v dpkg-query >/dev/null || exit 0
dpkg-query --show --showformat '${db:Status-Status} ${binary:Package}\n'
"""
_UNFINISHED = re.compile(r"^(?:half-\w+|unpacked|triggers-\w+) ([a-z0-9][a-z0-9+.:-]*)$", re.MULTILINE)


def pending_packages(host: Writer) -> list[str]:
    """Return what an upgrade would install, according to the host's current package lists. Raises `HostError`."""
    output = host.run(_SIMULATE_UPGRADE)
    return re.findall(r"^Inst (\S+)", output.stdout, re.MULTILINE)


def may_interrupt_services(packages: Iterable[str]) -> bool:
    """Return whether upgrading these may restart the containers or the network."""
    return any(_DISRUPTIVE_PACKAGE.match(name) for name in packages)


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
    """Raises `HostError`, with a remedy if a package is left unfinished, or `LongTransactions` before any change."""
    may_interrupt = may_interrupt_services(pending_packages(runtime.host))
    with _after_open_transactions(runtime) if may_interrupt else nullcontext():
        try:
            system.install_upgrades(runtime)
        except CommandFailed as error:
            require_finished_setup(runtime, error.detail)
            raise


@contextmanager
def _after_open_transactions(runtime: Runtime) -> Iterator[None]:
    """PgBouncer is not paused: apt may run for minutes, and the guard needs the Docker that is being upgraded."""
    name = runtime.place
    interruption = Interruption.of_proxies([name] if runtime.context.inventory.is_proxy(name) else [])
    with ExitStack() as stack:
        if name in runtime.context.db_names:
            stack.enter_context(draining_replica(runtime, name))
            node = read_node(runtime, name)
            interruption = replace(interruption, primary=bool(node and node.is_primary))
        if interruption:
            rule = SessionRule(runtime, interruption)
            rule.await_advisory_locks()
            rule.await_quiet_instant()
            rule.cut_long_transactions()
            rule.report_disconnects()
        yield


def _repair_command(runtime: Runtime, names: Sequence[str]) -> str:
    """apt refuses to run after dpkg was interrupted, and dpkg alone cannot fetch a package."""
    script = (
        "export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1; "
        "dpkg --force-confold --configure -a; apt-get update; "
        f"apt-get -yf -o DPkg::Options::=--force-confold --no-remove --only-upgrade install {' '.join(names)}"
    )
    return runtime.context.ssh_command(runtime.place, script)
