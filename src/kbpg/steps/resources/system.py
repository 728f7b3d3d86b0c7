"""Distribution packages (Docker, a time service, nftables) and kernel settings."""

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from kbpg.common.errors import CommandFailed, NotConverged
from kbpg.common.wait import Poll
from kbpg.engine.facts import Facts, ShellFact
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, State, Want
from kbpg.engine.transport.host import Output
from kbpg.services.machine import SystemFact, read_system_info
from kbpg.steps.resources.firewall import RulesFact

APT_TIMEOUT = 600.0
"""Seconds for a download and installation; Docker is about 100 MB."""
UPGRADE_TIMEOUT = 3600.0
LOCK_DEADLINE = 300.0
"""Seconds to wait for another apt process: a new machine updates itself after its first boot."""
START_DEADLINE = 60.0
"""Seconds for a newly installed daemon to respond; dockerd takes 1 to 5."""
INTERVAL = 0.5

_APT = (
    "env",
    "DEBIAN_FRONTEND=noninteractive",
    "NEEDRESTART_SUSPEND=1",
    "apt-get",
    "--yes",
    "--option=DPkg::Lock::Timeout=300",
    "--option=DPkg::Options::=--force-confold",
)


def install_packages(runtime: Runtime, packages: Sequence[str]) -> None:
    """Install packages from the host's own sources, skipping optional ones that its release does not have.

    Raises `CommandFailed`, after waiting up to 300 s for another apt process to finish.
    """
    _run_apt_get(runtime, "update")
    known = runtime.host.run(["apt-cache", "search", "--names-only", "^(" + "|".join(packages) + ")$"]).stdout
    there = {line.split(" ", 1)[0] for line in known.splitlines()}
    # The first package is required: if the release lacks it, let apt-get report that.
    desired = [name for name in packages if name in there or name == packages[0]]
    _run_apt_get(runtime, "install", "--no-install-recommends", *desired)


def await_other_apt(runtime: Runtime) -> None:
    """Wait up to 300 s for another apt process to finish."""
    with suppress(CommandFailed):
        _run_apt_get(runtime, "check")


def update_reachable_package_lists(runtime: Runtime) -> None:
    """Raises `CommandFailed`."""
    _run_apt_get(runtime, "update")


def update_package_lists(runtime: Runtime) -> None:
    """Raises `CommandFailed` if a source cannot be reached, which by default is only a warning."""
    _run_apt_get(runtime, "update", "--option=APT::Update::Error-Mode=any")


def install_upgrades(runtime: Runtime) -> None:
    """Upgrade all packages, new kernels included; none is removed. Raises `CommandFailed`."""
    _run_apt_get(runtime, "upgrade", "--with-new-pkgs", timeout=UPGRADE_TIMEOUT)


def _run_apt_get(runtime: Runtime, *words: str, timeout: float = APT_TIMEOUT) -> None:
    argv = [*_APT, *words]
    for _ in Poll(LOCK_DEADLINE, INTERVAL):
        output = runtime.host.run(argv, timeout=timeout, check=False)
        if output.ok:
            return
        if not is_apt_lock_error(output):
            break
    message = output.stderr or output.stdout
    raise CommandFailed(runtime.place, f"apt-get {' '.join(words)}", output.status, message)


def is_apt_lock_error(output: Output) -> bool:
    return "Could not get lock" in output.stderr or "Unable to lock" in output.stderr


def start_service(runtime: Runtime, service: str, answers: str, *, deadline: float = START_DEADLINE) -> None:
    """Start and enable a service, and wait until the shell command `answers` succeeds.

    Raises `NotConverged` after `deadline` seconds, with the command's output and the service's log.
    """
    systemd = runtime.host.run(["test", "-d", "/run/systemd/system"], check=False).ok
    argv = ["systemctl", "enable", "--now", service] if systemd else ["service", service, "start"]
    started = runtime.host.run(argv, check=False)
    # Poll on the host: one round trip and one journal entry
    wait = (
        "n=0; until said=$({} 2>&1); do n=$((n+1)); "
        '[ $n -le $1 ] || {{ printf "%s\\n" "$said"; exit 1; }}; sleep 0.5; done'
    )
    argument = str(int(deadline * 2))
    waiting = ["sh", "-c", wait.format(answers), "wait", argument]
    output = runtime.host.run(waiting, timeout=deadline * 2 + 30, check=False)
    if output.ok:
        return
    log = (
        ["journalctl", "--no-pager", "-n", "5", "-u", service]
        if systemd
        else ["tail", "-n", "5", f"/var/log/{service}.log"]
    )
    outputs = [each.stdout + each.stderr for each in (started, output, runtime.host.run(log, check=False))]
    raise NotConverged(
        f"{service} was installed, but did not respond within {deadline:g} s",
        detail=[line for text in outputs for line in text.strip().splitlines()],
        hint=f"on the host: `{' '.join(argv)}`",
    )


class Docker(Resource):
    """Docker is installed and can start containers. The preflight checks that it responds and is recent enough.

    Docker's package only recommends apparmor, which minimal systems lack, and some versions cannot start a container
    without it (`System.lacks_required_apparmor_parser`).
    """

    id = "package:docker"
    facts = (SystemFact(),)

    def want(self, facts: Facts) -> Want:
        return {"docker": "installed", "apparmor": True}

    def have(self, facts: Facts) -> Want:
        system = facts.get(SystemFact())
        if system.docker == "missing":
            return ABSENT
        # kbpg can install it only on Debian and Ubuntu
        return {
            "docker": "installed",
            "apparmor": not (system.lacks_required_apparmor_parser and system.is_debian_based),
        }

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return ["install docker.io" if change.have is ABSENT else "install apparmor, which this Docker needs"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Install Docker and wait for the daemon. The client is a separate package since Debian 13."""
        if change.have is ABSENT:
            runtime.report("installing Docker")
            system = read_system_info(runtime)
            more = ["apparmor"] if system and not system.apparmor else []
            install_packages(runtime, ["docker.io", "docker-cli", *more])
            start_service(runtime, "docker", "docker version")
        else:
            runtime.report("installing AppArmor")
            install_packages(runtime, ["apparmor"])


class DockerAtBoot(Resource):
    """systemd starts Docker at boot. Its socket alone would start it only when a client connects."""

    id = "unit:docker.service"
    facts = (SystemFact(),)

    def want(self, facts: Facts) -> Want:
        return {"at boot": "enabled"}

    def have(self, facts: Facts) -> Want:
        return {"at boot": "disabled" if facts.get(SystemFact()).docker_disabled else "enabled"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Enable the unit; nothing is restarted."""
        runtime.host.run(["systemctl", "enable", "docker.service"])


class TimeService(Resource):
    """A time service is running (`TIME_SERVICES`); if none is, chrony is installed."""

    id = "package:time-service"
    facts = (SystemFact(),)

    def want(self, facts: Facts) -> Want:
        return {"time service": "running"}

    def have(self, facts: Facts) -> Want:
        return self.want(facts) if facts.get(SystemFact()).time_service else ABSENT

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return ["install and start chrony"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        runtime.report("installing chrony")
        install_packages(runtime, ["chrony"])
        start_service(runtime, "chrony", "chronyc -n tracking")


class Nftables(Resource):
    """`nft` is installed. Debian's package starts no service and adds no rules."""

    id = "package:nftables"
    facts = (RulesFact(),)

    def want(self, facts: Facts) -> Want:
        return {"nftables": "installed"}

    def have(self, facts: Facts) -> Want:
        return self.want(facts) if facts.get(RulesFact()).nft else ABSENT

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return ["install nftables"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        runtime.report("installing nftables")
        try:
            install_packages(runtime, ["nftables"])
        except CommandFailed as error:
            error.hint = "install nftables on the host, or set prepare.firewall: off"
            raise


# --- Kernel settings: set in /proc/sys, and saved in a file for the next boot ---


SYSCTL_FILE = "/etc/sysctl.d/60-kbpg.conf"


@dataclass(frozen=True)
class KernelSetting:
    """A kernel setting and its value; with `at_least`, a larger value is kept."""

    name: str
    value: int
    at_least: bool = False

    def desired_value(self, have: int) -> int:
        return max(have, self.value) if self.at_least else self.value


# vm.overcommit_memory stays as it is. PostgreSQL's documentation recommends 2 for dedicated machines, but with
# it Docker's own processes, which reserve far more than they use, fail to start on hosts with little memory.
COMMON_SYSCTLS = (
    # Length of the accept queue; HAProxy, PgBouncer and PostgreSQL request up to this many.
    KernelSetting("net.core.somaxconn", 16384, at_least=True),
    # Detect a dead peer after 120 s instead of 2 hours. The services set shorter times on their own sockets; this
    # covers sockets that set none.
    KernelSetting("net.ipv4.tcp_keepalive_time", 60),
    KernelSetting("net.ipv4.tcp_keepalive_intvl", 10),
    KernelSetting("net.ipv4.tcp_keepalive_probes", 6),
    # Fail a connection attempt after 4 to 15 s (depending on the kernel) instead of two minutes. Retransmissions back
    # off, so a walreceiver that started connecting at the beginning of a one-minute partition would not retry until
    # up to a minute after it. libpq's connect_timeout does not apply to it (libpqwalreceiver.c).
    KernelSetting("net.ipv4.tcp_syn_retries", 3),
    KernelSetting("fs.file-max", 1_000_000, at_least=True),
)
DB_HOST_SYSCTLS = (
    # Anonymous memory is swapped only to avoid running out: a swapped-out shared_buffers is worse than no cache.
    KernelSetting("vm.swappiness", 1),
    *COMMON_SYSCTLS,
)


@dataclass(frozen=True)
class SysctlFact(ShellFact[Mapping[str, int]]):
    """The values of `names`, omitting those that the kernel (or the network namespace) does not have."""

    names: tuple[str, ...]

    @property
    def script(self) -> str:
        """Print lines such as `vm/swappiness:60`. The shell's `read` would get only one digit from /proc/sys."""
        paths = " ".join(shlex.quote(name.replace(".", "/")) for name in self.names)
        return f"cd /proc/sys && {{ grep -H . {paths} 2>/dev/null; true; }}"

    def parse(self, output: Output) -> Mapping[str, int]:
        lines = (line.partition(":") for line in output.stdout.splitlines())
        return {path.replace("/", "."): int(value) for path, _, value in lines}


def sysctl_fact(settings: Sequence[KernelSetting]) -> SysctlFact:
    return SysctlFact(tuple(setting.name for setting in settings))


def render_sysctl_file(settings: Sequence[KernelSetting], have: Mapping[str, int]) -> bytes:
    """Return the sysctl.d file: the desired values of the settings that the kernel has."""
    lines = [f"{each.name} = {each.desired_value(have[each.name])}" for each in settings if each.name in have]
    return "\n".join(
        ["# Written by kbpg; changes made here are undone by its next run.", *lines, ""]
    ).encode()


class Sysctls(Resource):
    id = "sysctl"

    def __init__(self, settings: Sequence[KernelSetting]) -> None:
        self._settings = {setting.name: setting for setting in settings}
        self._fact = sysctl_fact(settings)
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {
            name: self._settings[name].desired_value(value) for name, value in facts.get(self._fact).items()
        }

    def have(self, facts: Facts) -> Want:
        return dict(facts.get(self._fact))

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write directly to /proc/sys, since `sysctl` may not be installed."""
        desired: State = change.want if isinstance(change.want, Mapping) else {}
        for name in change.changed_keys():
            path = "/proc/sys/" + name.replace(".", "/")
            runtime.host.run(["tee", path], stdin=f"{desired[name]}\n".encode())
