"""Whether a host needs a reboot, and whether that would stop kbpg."""

from dataclasses import dataclass

from kbpg.common.local import load_host_script
from kbpg.engine.transport.host import Writer

_KERNEL_SCRIPT = "cat /proc/sys/kernel/random/boot_id && readlink /proc/self/ns/pid"
_INITIAL_PID_NAMESPACE = "pid:[4026531836]"
"""The kernel's PROC_PID_INIT_INO: that of processes outside any container."""


def reboot_reason(host: Writer) -> str | None:
    """Raises `HostError`."""
    return host.run(["sh", "-c", load_host_script("reboot-reason.sh")]).stdout.strip() or None


@dataclass(frozen=True)
class _Kernel:
    boot_id: str
    pid_namespace: str


def _read_kernel(host: Writer) -> _Kernel | None:
    """Return None if the machine does not run Linux."""
    output = host.run(["sh", "-c", _KERNEL_SCRIPT], check=False)
    return _Kernel(*output.stdout.split()) if output.ok else None


def runs_controller(host: Writer, controller: Writer) -> bool:
    """Return whether rebooting the host would stop this process. Either of them may be in a container."""
    there = _read_kernel(host)
    here = _read_kernel(controller)
    if here is None or there is None or here.boot_id != there.boot_id:
        return False
    return there.pid_namespace in (here.pid_namespace, _INITIAL_PID_NAMESPACE)
