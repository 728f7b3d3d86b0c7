"""Drive kbpg and the five lab hosts. Checks use docker, psycopg and HTTP, never kbpg's own readers."""

import functools
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import yaml
from pytest_socket import socket_allow_hosts
from tests.conftest import LOOPBACK

from kbpg.drills.lab.lab import status
from kbpg.drills.lab.standin import local_name, python_tag, stand_in_name
from kbpg.drills.lab.standin_postgresql import pgvector_tag
from kbpg.inventory.services import Versions
from kbpg.services.saved_logs import RETIRED_PREFIX

KBPG = [str(Path(sys.executable).with_name("kbpg"))]
DB = ("db-master-01", "db-slave-01", "db-slave-02")
PROXIES = ("haproxy-01", "haproxy-02")
HOSTS = (*DB, *PROXIES)
REST = 8008
STATISTICS = 8404
VIRTUAL = "virtual"
"""The name under which `Lab.connect` reaches the virtual IP address."""
VIRTUAL_NUMBER = 142
# Let kbpg cache its bytecode, as it does for users; otherwise every run would compile all its imports
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a finished kbpg command."""

    code: int
    out: str
    err: str
    seconds: float

    @property
    def output(self) -> str:
        return self.out + self.err


@functools.cache
def host_addresses(directory: Path) -> dict[str, str]:
    found = {host.name: host.address for host in status(directory).hosts}
    return {**found, VIRTUAL: f"{found[HOSTS[0]].rpartition('.')[0]}.{VIRTUAL_NUMBER}"}


def versions_of(settings):
    given = settings.get("versions") or {}
    return Versions(**{key: given[key] for key in ("postgresql", "pgvector", "python") if key in given})


def public_images(settings):
    versions = versions_of(settings)
    return {
        "pgvector": pgvector_tag(versions.postgresql, versions.pgvector),
        "python": python_tag(versions.python),
    }


def select_images(settings, before):
    """A stand-in in `build.images` does not follow `versions` by itself. A test's own base image stays."""
    for key, public in public_images(settings).items():
        images = (settings.get("build") or {}).get("images") or {}
        if public == before[key] or images.get(key) not in (None, stand_in_name(before[key])):
            continue
        images.pop(key, None)
        if local_name(public) != public:
            settings["build"]["images"] = images | {key: local_name(public)}


class Lab:
    """The running lab and its inventory."""

    def __init__(self, directory: Path, inventory: Path) -> None:
        self.directory = directory
        self.inventory = inventory
        self.addresses = dict(host_addresses(directory))

    @property
    def settings(self) -> dict[str, Any]:
        return yaml.load(self.inventory.read_text(), yaml.CSafeLoader)

    @property
    def db(self) -> tuple[str, ...]:
        return tuple(each["name"] for each in self.settings["db"])

    @property
    def proxies(self) -> tuple[str, ...]:
        return tuple(each["name"] for each in self.settings["proxies"])

    @property
    def pgvector(self) -> str:
        return versions_of(self.settings).pgvector

    @property
    def major(self) -> int:
        return versions_of(self.settings).postgresql

    # --- kbpg ---------------------------------------------------------------------------------------

    def start(self, *args: str, inventory: Path | None = None) -> subprocess.Popen[str]:
        argv = [*KBPG, "-i", str(inventory or self.inventory), *args]
        return subprocess.Popen(
            argv, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def kbpg(self, *args: str, inventory: Path | None = None, timeout: float = 300) -> CommandResult:
        started = time.monotonic()
        with killed_on_exit(self.start(*args, inventory=inventory)) as process:
            out, err = process.communicate(timeout=timeout)
        return CommandResult(process.returncode, out, err, time.monotonic() - started)

    def apply(self, inventory: Path | None = None, timeout: float = 900) -> CommandResult:
        ran = self.kbpg("apply-all", "--yes", inventory=inventory, timeout=timeout)
        assert ran.code == 0, ran.output
        return ran

    def changed(self, ran: CommandResult) -> set[tuple[str, str]]:
        """Return the (place, resource) pairs in the `--json` output of plan or apply-all."""
        document = json.loads(ran.out)
        found = document["changes"] if "changes" in document else document["outcomes"]
        return {(r["place"], r["resource"]) for r in found if r["status"] != "not attempted"}

    def edited(self, path: Path, change: Callable[[dict[str, Any]], None]) -> Path:
        """Write a modified copy of the inventory. Put it next to the original, so that relative paths still work."""
        settings = yaml.safe_load(self.inventory.read_text())
        before = public_images(settings)
        change(settings)
        select_images(settings, before)
        path.write_text(yaml.safe_dump(settings, sort_keys=False))
        return path

    def edit(self, **sections: Any) -> None:
        """Replace sections of this inventory."""
        self.edited(self.inventory, lambda settings: settings.update(sections))

    def set(self, section, **keys):
        self.edited(self.inventory, lambda settings: settings.setdefault(section, {}).update(keys))

    def set_images(self, **names):
        """Replace some base images, and keep the lab's stand-ins for the others."""
        self.set("build", images=self.settings["build"].get("images", {}) | names)

    def unset(self, section):
        self.edited(self.inventory, lambda settings: settings.pop(section))

    def list_hosts(self, db, proxies):
        entries = {name: {"name": name, "address": self.addresses[name]} for name in HOSTS}
        self.edit(db=[dict(entries[name]) for name in db], proxies=[dict(entries[name]) for name in proxies])

    def use_virtual_ip(self):
        self.set("cluster", virtual_ip=self.addresses[VIRTUAL], proxy_listen="any")

    def allow_connections(self):
        socket_allow_hosts([*LOOPBACK, *self.addresses.values()], allow_unix_socket=True)

    def holders(self, hosts=None):
        script = f"ip -o -4 addr show | grep -F ' {self.addresses[VIRTUAL]}/' || true"
        return [name for name, found in self.everywhere(script, hosts or self.proxies).items() if found]

    def json(self, *words, code=0):
        ran = self.kbpg("--json", "--yes", *words, timeout=900)
        assert ran.code == code, ran.output
        assert "Traceback" not in ran.err
        return json.loads(ran.out)

    def containers(self, host):
        return set(self.sh(host, "docker ps --format '{{.Names}}'").split())

    def assert_healthy(self):
        self.await_streaming(90)
        self.until(lambda: self.kbpg("diagnose").code == 0, 40, Diagnosis(self))
        assert self.json("status")["status"] == "healthy"
        planned = self.kbpg("plan")
        assert planned.code == 0, planned.output

    def interrupt(self, failpoint: str, *args: str, timeout: float = 600) -> None:
        """Run a command, which must reach `failpoint` and be killed there."""
        argv = [*KBPG, "-i", str(self.inventory), *args]
        environment = {**ENVIRONMENT, "KBPG_FAILPOINT": failpoint}
        ran = subprocess.run(
            argv, env=environment, capture_output=True, text=True, timeout=timeout, check=False
        )
        assert ran.returncode == -signal.SIGKILL, f"{failpoint} was not reached: {ran.stdout}{ran.stderr}"

    def findings(self) -> dict[str, dict[str, Any]]:
        """Return the findings of `kbpg diagnose` by id."""
        return {each["id"]: each for each in json.loads(self.kbpg("diagnose", "--json").out)["findings"]}

    def lose_primary(self) -> None:
        """Cut the primary's power until another node has been promoted, and wait for it to rejoin."""
        lost = self.leader()
        subprocess.run(["docker", "kill", f"kbpg-{lost}"], check=True, capture_output=True)
        try:
            others = [host for host in self.db if host != lost]
            self.until(lambda: any(self.rest(host)["role"] == "primary" for host in others), 90, "a failover")
        finally:
            subprocess.run(["docker", "start", f"kbpg-{lost}"], check=True, capture_output=True)
        self.await_streaming(120)

    # --- hosts --------------------------------------------------------------------------------------

    def sh(self, host: str, script: str, *, check: bool = True, timeout: float = 60) -> str:
        """Run a script as root on a lab host, with `docker exec`."""
        no_proxy = "--env=no_proxy=*"  # Docker gives its configured proxy to every container
        argv = ["docker", "exec", "-i", no_proxy, f"kbpg-{host}", "sh", "-c", script]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout, check=False)
        assert not check or done.returncode == 0, f"{host}: {script}: {done.stdout}{done.stderr}"
        return done.stdout

    def everywhere(self, script: str, hosts: tuple[str, ...] = HOSTS) -> dict[str, str]:
        with ThreadPoolExecutor(len(hosts)) as pool:
            return dict(zip(hosts, pool.map(lambda h: self.sh(h, script), hosts), strict=True))

    def wipe(self) -> None:
        """Remove all containers, cluster files and credentials. Images are kept."""
        files = "/opt/keybuzz /kbpg-data-* /var/lib/docker/kbpg-data-*"  # the soak test moves the data
        self.everywhere(f"docker ps -aq | xargs -r docker rm -f >/dev/null; rm -rf {files}")
        shutil.rmtree(self.directory / "credentials", ignore_errors=True)

    def started(self) -> dict[tuple[str, str], str]:
        """Return each container's ID and start time, by host and name. Compare two results to detect restarts."""
        form = "docker ps -aq | xargs -r docker inspect --format '{{.Name}} {{.Id}} {{.State.StartedAt}}'"
        found = self.everywhere(form)
        return {
            (host, line.split()[0].lstrip("/")): line.split(" ", 1)[1]
            for host, text in found.items()
            for line in text.splitlines()
            if RETIRED_PREFIX not in line  # removed as soon as its log is saved
        }

    def rest(self, host: str, path: str = "/patroni") -> dict[str, Any]:
        """Query Patroni's REST API, with or without TLS. The body is returned for error statuses too."""
        has_firewall = self.settings["prepare"].get("firewall", "managed") == "managed"
        if has_firewall:  # it does not admit this machine
            body = self.sh(host, f"curl -s -m 3 {self.curl(host, REST, path)}", check=False)
            if not body:
                raise ConnectionError(f"Patroni on {host} did not respond")
            return json.loads(body)
        try:
            return self._rest(f"https://{self.addresses[host]}:{REST}{path}")
        except (urllib.error.URLError, FileNotFoundError) as error:
            reason = getattr(error, "reason", error)
            if not isinstance(reason, (ssl.SSLError, FileNotFoundError)):
                raise
            return self._rest(f"http://{self.addresses[host]}:{REST}{path}")

    def curl(self, host: str, port: int, path: str) -> str:
        """Return the curl arguments with which a host reaches its own Patroni or HAProxy, in the current TLS mode."""
        program = "patroni" if port == REST else "haproxy"
        tls = f"/opt/keybuzz/{program}/tls"
        url = f"{self.addresses[host]}:{port}{path}"
        if not self.encrypted:
            return f"'http://{url}'"
        own = f"--cert {tls}/server.crt --key {tls}/server.key " if port == REST else ""
        return f"--cacert {tls}/ca.crt {own}'https://{url}'"

    @property
    def encrypted(self) -> bool:
        """Whether the lab's inventory requires TLS."""
        return self.settings.get("tls") in (None, "require")

    def _rest(self, url: str) -> dict[str, Any]:
        verified = ssl.create_default_context(cafile=self.ca) if url.startswith("https") else None
        try:
            with urllib.request.urlopen(url, timeout=3, context=verified) as answer:  # noqa: S310
                return dict(json.load(answer))
        except urllib.error.HTTPError as error:
            return dict(json.load(error))

    @property
    def ca(self) -> Path:
        """Return the path of the cluster's CA certificate."""
        return self.directory / "credentials" / "pki" / "ca.crt"

    def leader(self) -> str:
        roles = {host: self.rest(host)["role"] for host in self.db}
        leaders = [host for host, role in roles.items() if role in ("primary", "master")]
        assert len(leaders) == 1, roles
        return leaders[0]

    def await_streaming(self, deadline: float, *, synchronous: bool = True) -> None:
        """Wait up to `deadline` seconds for a primary whose replicas all stream, one of them `synchronous`."""

        def streaming() -> bool:
            try:
                connections = self.rest(self.leader()).get("replication", ())
                replicas = [each for each in connections if each["application_name"] in self.db]
                states = [each["state"] for each in replicas]
                counted = {each["sync_state"] for each in replicas} & {"quorum", "sync"}
            except OSError, AssertionError, KeyError:
                return False
            return states == ["streaming"] * (len(self.db) - 1) and bool(
                counted or not synchronous or not states
            )

        self.until(
            streaming,
            deadline,
            f"one primary, all replicas streaming{', one synchronous' * synchronous}",
            interval=0.4,
        )

    @staticmethod
    def until(condition: Callable[[], bool], deadline: float, what: str, interval: float = 0.1) -> float:
        """Wait up to `deadline` seconds for `condition`, and return how long it took."""
        started = time.monotonic()
        while not condition():
            waited = time.monotonic() - started
            assert waited < deadline, f"not within {deadline:g} s: {what}"
            time.sleep(interval)
        return time.monotonic() - started

    # --- databases ----------------------------------------------------------------------------------

    @property
    def credentials(self) -> dict[str, str]:
        """Return the credentials as a shell reads them."""
        path = self.directory / "credentials" / "postgres.env"
        names = "POSTGRES_SUPERUSER POSTGRES_SUPERPASS POSTGRES_APP_USER POSTGRES_APP_PASS"
        script = f'. "$1"; for n in {names}; do eval "printf \'%s\\0\' \\"\\${{$n}}\\""; done'
        out = subprocess.run(["sh", "-c", script, "sh", str(path)], capture_output=True, check=True).stdout
        return dict(zip(names.split(), out.decode().split("\0"), strict=False))

    def psql(self, uri: str, query: str) -> subprocess.CompletedProcess[str]:
        """Run psql with a URI from `kbpg uri`.

        It runs in the Patroni image, on this machine's network, with the credentials directory mounted at its usual
        path.
        """
        where = self.directory / "credentials"
        run = ["docker", "run", "--rm", "--network", "host", "--user", "0", "--volume", f"{where}:{where}:ro"]
        argv = [*run, "--entrypoint", "psql", f"patroni-pg{self.major}-raft:latest", uri, "-Atc", query]
        return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60)

    def connect(self, host: str, port: int, *, admin: bool = False, **more: Any) -> psycopg.Connection[Any]:
        which = "SUPER" if admin else "APP_"
        user, password = f"POSTGRES_{which}USER", f"POSTGRES_{which}PASS"
        return psycopg.connect(
            host=self.addresses[host],
            port=port,
            dbname=more.pop("dbname", "keybuzz"),
            user=self.credentials[user],
            password=self.credentials[password],
            connect_timeout=more.pop("connect_timeout", 5),
            autocommit=True,
            prepare_threshold=None,
            **more,
        )

    def one(self, host: str, port: int, query: str, **more: Any) -> Any:
        with self.connect(host, port, **more) as connection:
            row = connection.execute(query.encode()).fetchone()
            return row[0] if row else None


class Diagnosis:
    """Formats as the current diagnosis, for the message of a timeout."""

    def __init__(self, cluster):
        self._cluster = cluster

    def __str__(self):
        return self._cluster.kbpg("diagnose").output


@contextmanager
def killed_on_exit(process: subprocess.Popen[str]) -> Iterator[subprocess.Popen[str]]:
    """Kill the process when the block exits, if it is still running."""
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate(timeout=30)
