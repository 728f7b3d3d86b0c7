"""Time status, diagnose and a no-op apply-all, relative to pyinfra only connecting to the same hosts.

    KBPG_LAB=.lab script/bench commands --pyinfra PATH

The lab's cluster is replaced by one with backups and monitoring. The commands alternate within each round.
A command's round trips are the time that the delay adds to it, divided by that delay.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from tests.conftest import LAB
from tests.lab import snapshots
from tests.lab.harness import ENVIRONMENT, HOSTS, KBPG, Lab

ROUND_TRIP = 0.100
Endpoints = dict[str, tuple[str, int]]


async def copy_delayed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            loop.call_later(ROUND_TRIP / 2, writer.write, data)
    await asyncio.sleep(ROUND_TRIP / 2)
    writer.close()


async def forward(address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await asyncio.sleep(ROUND_TRIP)  # the TCP handshake
    from_host, to_host = await asyncio.open_connection(address, 22)
    await asyncio.gather(copy_delayed(reader, to_host), copy_delayed(from_host, writer))


def start_forwarders(lab: Lab) -> Endpoints:
    """Return a delayed SSH port on the loopback interface for each host, and trust the host's key there."""
    loop, endpoints, known_hosts = asyncio.new_event_loop(), {}, lab.directory / "known_hosts"
    keys = dict(line.split(" ", 1) for line in known_hosts.read_text().splitlines())
    for name in HOSTS:
        address = lab.addresses[name]
        server = loop.run_until_complete(asyncio.start_server(partial(forward, address), "127.0.0.1", 0))
        endpoints[name] = server.sockets[0].getsockname()
        with known_hosts.open("a") as file:
            print(f"[127.0.0.1]:{endpoints[name][1]}", keys[address], file=file)
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return endpoints


def write_inventories(lab: Lab, databases: int, endpoints: Endpoints) -> None:
    settings = lab.settings
    for entry in (*settings["db"], *settings["proxies"]):
        entry["ssh"] = dict(zip(("host", "port"), endpoints[entry["name"]], strict=True))
    settings["databases"] = [{"name": f"app{n}", "pool_size": 1} for n in range(1, databases)]
    lab.edit(**settings)
    login = {
        "ssh_user": "root",
        "ssh_key": str(lab.directory / "id_ed25519"),
        "ssh_known_hosts_file": str(lab.directory / "known_hosts"),
        "ssh_strict_host_key_checking": "yes",
    }
    hosts = [
        (name, {**login, "ssh_hostname": host, "ssh_port": port}) for name, (host, port) in endpoints.items()
    ]
    (lab.directory / "pyinfra_hosts.py").write_text(f"hosts = {hosts!r}\n")


@dataclass(frozen=True)
class Timing:
    """Seconds until the command's exit and its first line of output, and the controller's CPU time."""

    wall: float
    first_line: float
    cpu: float


def time_command(argv: list[str]) -> Timing:
    started = time.monotonic()
    with subprocess.Popen(
        argv, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout
        output = process.stdout.readline()
        first_line = time.monotonic() - started
        output += process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise SystemExit(f"{' '.join(argv)} exited with {os.waitstatus_to_exitcode(status)}:\n{output}")
    return Timing(time.monotonic() - started, first_line, usage.ru_utime + usage.ru_stime)


def measure(lab: Lab, pyinfra: str, runs: int) -> dict[str, float]:
    """Print the medians, and return each command's wall time."""
    commands = {"pyinfra": [pyinfra, str(lab.directory / "pyinfra_hosts.py"), "exec", "--", "true"]}
    commands |= {
        name: [*KBPG, "-i", str(lab.inventory), name] for name in ("apply-all", "diagnose", "status")
    }
    _warm_up, *rounds = (
        {name: time_command(argv) for name, argv in commands.items()} for _ in range(runs + 1)
    )
    medians = {}
    for name in commands:
        seconds = [each[name].wall for each in rounds]
        medians[name] = statistics.median(seconds)
        ratio = statistics.median(each[name].wall / each["pyinfra"].wall for each in rounds)
        cpu = statistics.median(each[name].cpu for each in rounds)
        cpu_ratio = statistics.median(each[name].cpu / each["pyinfra"].cpu for each in rounds)
        first_line = statistics.median(each[name].first_line for each in rounds)
        print(
            f"  {name:<10} {medians[name]:5.2f} s ({min(seconds):.2f} to {max(seconds):.2f}), ratio {ratio:.1f};"
            f" CPU {cpu:.2f} s, ratio {cpu_ratio:.1f}; first line {first_line:.2f} s",
            flush=True,
        )
    return medians


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pyinfra", default="pyinfra", help="the pyinfra program")
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    lab = snapshots.restore(LAB, "monitored")

    def measure_with(title: str, databases: int, endpoints: Endpoints) -> dict[str, float]:
        write_inventories(lab, databases, endpoints)
        lab.apply(timeout=900)
        lab.assert_healthy()
        print(title)
        return measure(lab, options.pyinfra, options.runs)

    direct = {name: (lab.addresses[name], 22) for name in HOSTS}
    near = measure_with("4 databases", 4, direct)
    far = measure_with(f"4 databases, {ROUND_TRIP * 1000:.0f} ms round trip", 4, start_forwarders(lab))
    print("  round trips:", ", ".join(f"{name} {(far[name] - near[name]) / ROUND_TRIP:.0f}" for name in near))
    measure_with("40 databases", 40, direct)


if __name__ == "__main__":
    main()
