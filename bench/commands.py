"""Time status, diagnose and a no-op apply-all, relative to pyinfra only connecting to the same hosts.

    KBPG_LAB=.lab script/bench commands --pyinfra PATH

The lab's cluster is replaced by one with backups and monitoring. The commands alternate within each round.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import threading
import time
from contextlib import suppress
from functools import partial

from tests.conftest import LAB
from tests.lab import snapshots
from tests.lab.harness import ENVIRONMENT, HOSTS, KBPG, Lab

ROUND_TRIP = 0.050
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


def seconds_of(argv: list[str]) -> float:
    started = time.monotonic()
    ran = subprocess.run(argv, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    if ran.returncode:
        raise SystemExit(f"{' '.join(argv)} exited with {ran.returncode}:\n{ran.stdout}{ran.stderr}")
    return time.monotonic() - started


def measure(lab: Lab, pyinfra: str, runs: int) -> None:
    commands = {"pyinfra": [pyinfra, str(lab.directory / "pyinfra_hosts.py"), "exec", "--", "true"]}
    commands |= {
        name: [*KBPG, "-i", str(lab.inventory), name] for name in ("apply-all", "diagnose", "status")
    }
    _warm_up, *rounds = ({name: seconds_of(argv) for name, argv in commands.items()} for _ in range(runs + 1))
    for name in commands:
        seconds = [each[name] for each in rounds]
        ratio = statistics.median(each[name] / each["pyinfra"] for each in rounds)
        spread = f"{min(seconds):.2f} to {max(seconds):.2f}"
        print(f"  {name:<10} {statistics.median(seconds):5.2f} s ({spread}), ratio {ratio:.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pyinfra", default="pyinfra", help="the pyinfra program")
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    lab = snapshots.restore(LAB, "monitored")
    direct = {name: (lab.addresses[name], 22) for name in HOSTS}
    for title, databases, endpoints in (
        ("4 databases", 4, direct),
        ("4 databases, 50 ms round trip", 4, start_forwarders(lab)),
        ("40 databases", 40, direct),
    ):
        write_inventories(lab, databases, endpoints)
        lab.apply(timeout=900)
        lab.assert_healthy()
        print(title)
        measure(lab, options.pyinfra, options.runs)


if __name__ == "__main__":
    main()
