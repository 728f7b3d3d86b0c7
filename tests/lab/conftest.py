"""Fixtures for the five lab hosts. Checks use docker, psycopg and HTTP, never kbpg's own readers."""

from __future__ import annotations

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
from typing import TYPE_CHECKING, Any

import psycopg
import pytest
import yaml

from kbpg.inventory.services import DEFAULT_MODE
from kbpg.lab.images import ensure_base_images
from kbpg.services.saved_logs import RETIRED_PREFIX

if TYPE_CHECKING:
    from tests.lab.load import Load

KBPG = [str(Path(sys.executable).with_name("kbpg"))]
DB = ("db-master-01", "db-slave-01", "db-slave-02")
PROXIES = ("haproxy-01", "haproxy-02")
HOSTS = (*DB, *PROXIES)
REST = 8008
STATISTICS = 8404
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


class Lab:
    """The running lab and its inventory."""

    def __init__(self, directory: Path, inventory: Path) -> None:
        self.directory = directory
        self.inventory = inventory
        text = inventory.read_text()
        self.settings = yaml.safe_load(text)
        self.addresses = {h["name"]: h["address"] for h in (*self.settings["db"], *self.settings["proxies"])}

    @property
    def pgvector(self) -> str:
        """Return the pgvector version in the lab's inventory, which defaults to 0.8.1."""
        return str((self.settings.get("versions") or {}).get("pgvector", "0.8.1"))

    @property
    def major(self) -> int:
        return int((self.settings.get("versions") or {}).get("postgresql", 16))

    # --- kbpg ---------------------------------------------------------------------------------------

    def start(self, *args: str, inventory: Path | None = None) -> subprocess.Popen[str]:
        argv = [*KBPG, "-i", str(inventory or self.inventory), *args]
        return subprocess.Popen(
            argv, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def kbpg(self, *args: str, inventory: Path | None = None, timeout: float = 300) -> CommandResult:
        started = time.monotonic()
        process = self.start(*args, inventory=inventory)
        out, err = process.communicate(timeout=timeout)
        return CommandResult(process.returncode, out, err, time.monotonic() - started)

    def apply(self, inventory: Path | None = None, timeout: float = 300) -> CommandResult:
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
        change(settings)
        path.write_text(yaml.safe_dump(settings, sort_keys=False))
        return path

    def edit(self, **sections: Any) -> None:
        """Replace sections of this inventory."""
        self.edited(self.inventory, lambda settings: settings.update(sections))

    def findings(self) -> dict[str, dict[str, Any]]:
        """Return the findings of `kbpg diagnose` by id."""
        return {each["id"]: each for each in json.loads(self.kbpg("diagnose", "--json").out)["findings"]}

    def lose_primary(self) -> None:
        """Cut the primary's power until another node has been promoted, and wait for it to rejoin."""
        lost = self.leader()
        subprocess.run(["docker", "kill", f"kbpg-{lost}"], check=True, capture_output=True)
        try:
            others = [host for host in DB if host != lost]
            self.until(lambda: any(self.rest(host)["role"] == "primary" for host in others), 90, "a failover")
        finally:
            subprocess.run(["docker", "start", f"kbpg-{lost}"], check=True, capture_output=True)
        self.await_streaming(120)

    # --- hosts --------------------------------------------------------------------------------------

    def sh(self, host: str, script: str, *, check: bool = True, timeout: float = 60) -> str:
        """Run a script as root on a lab host, with `docker exec`."""
        argv = ["docker", "exec", "-i", f"kbpg-{host}", "sh", "-c", script]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout, check=False)
        assert not check or done.returncode == 0, f"{host}: {script}: {done.stdout}{done.stderr}"
        return done.stdout

    def everywhere(self, script: str, hosts: tuple[str, ...] = HOSTS) -> dict[str, str]:
        with ThreadPoolExecutor(len(hosts)) as pool:
            return dict(zip(hosts, pool.map(lambda h: self.sh(h, script), hosts), strict=True))

    def wipe(self) -> None:
        """Remove all containers, cluster files and credentials. Images are kept."""
        self.everywhere("docker ps -aq | xargs -r docker rm -f >/dev/null; rm -rf /opt/keybuzz")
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
        return bool(self.settings.get("tls", DEFAULT_MODE) == "require")

    def _rest(self, url: str) -> dict[str, Any]:
        verified = ssl.create_default_context(cafile=str(self.ca) if url.startswith("https") else None)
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
        roles = {host: self.rest(host)["role"] for host in DB}
        leaders = [host for host, role in roles.items() if role in ("primary", "master")]
        assert len(leaders) == 1, roles
        return leaders[0]

    def await_streaming(self, deadline: float, *, synchronous: bool = True) -> None:
        """Wait up to `deadline` seconds for a primary with two streaming replicas, one of them `synchronous`."""

        def whole() -> bool:
            try:
                connections = self.rest(self.leader()).get("replication", ())
                replicas = [each for each in connections if each["application_name"] in DB]
                states = [each["state"] for each in replicas]
                counted = {each["sync_state"] for each in replicas} & {"quorum", "sync"}
            except (OSError, AssertionError, KeyError):
                return False
            return states == ["streaming"] * 2 and (bool(counted) or not synchronous)

        self.until(whole, deadline, f"one leader, two streaming replicas{', one synchronous' * synchronous}")

    @staticmethod
    def until(condition: Callable[[], bool], deadline: float, what: str) -> float:
        """Wait up to `deadline` seconds for `condition`, and return how long it took."""
        started = time.monotonic()
        while not condition():
            waited = time.monotonic() - started
            assert waited < deadline, f"not within {deadline:g} s: {what}"
            time.sleep(0.1)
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
            connect_timeout=5,
            autocommit=True,
            prepare_threshold=None,
            **more,
        )

    def one(self, host: str, port: int, query: str, **more: Any) -> Any:
        with self.connect(host, port, **more) as connection:
            row = connection.execute(query.encode()).fetchone()
            return row[0] if row else None


@pytest.fixture(scope="session")
def lab(lab_inventory: Path) -> Lab:
    return Lab(lab_inventory.parent, lab_inventory)


@pytest.fixture
def bare(lab: Lab) -> Lab:
    """Empty hosts. The next `bare` or `cluster` fixture cleans up whatever the test leaves."""
    lab.wipe()
    return lab


@pytest.fixture
def cluster(lab: Lab) -> Lab:
    """A cluster that matches the lab's inventory."""
    lab.apply()
    return lab


@pytest.fixture(scope="module")
def converged(lab: Lab) -> Iterator[Lab]:
    """A healthy cluster that matches the lab's inventory, before and after the module's tests."""
    lab.apply()
    lab.await_streaming(60)
    yield lab
    lab.apply()
    lab.await_streaming(60)


def backing_up(settings: dict[str, Any]) -> None:
    settings["backup"] = {"repositories": [{"type": "host"}], "restore_test_every": 0}


def listed(lab: Lab, path: Path) -> dict[str, Any]:
    """Return the JSON output of `kbpg backup list`."""
    ran = lab.kbpg("backup", "list", "--json", inventory=path)
    assert ran.code == 0, ran.output
    return dict(json.loads(ran.out))


@pytest.fixture(scope="module")
def backed(lab: Lab) -> Iterator[Path]:
    """A cluster with a repository on its last proxy, and a first backup in it."""
    path = lab.edited(lab.directory / "backup.yaml", backing_up)
    lab.apply(path, timeout=600)
    lab.await_streaming(60)
    lab.until(lambda: bool(listed(lab, path)["backups"]), 120, "the first backup")
    yield path
    lab.apply()
    lab.everywhere("rm -rf /opt/keybuzz/backup /opt/keybuzz/postgres/data/pgdata.*")
    path.unlink()


EARLIER = "1d8b9d5"
"""The last commit that wrote format 2."""


def without_protect(settings: dict[str, Any]) -> None:
    """Earlier commits reject the key."""
    settings["cluster"].pop("protect", None)


def install_earlier_version(inventory, directory, commit=EARLIER):
    root = Path(__file__).parents[2]
    source = subprocess.run(["git", "-C", root, "archive", commit], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", directory], input=source.stdout, check=True)
    environment = {**ENVIRONMENT, "PYTHONPATH": str(directory / "src")}
    earlier = Lab(inventory.parent, inventory).edited(inventory.with_name("earlier.yaml"), without_protect)
    argv = [sys.executable, "-m", "kbpg", "-i", earlier, "apply-all"]
    subprocess.run(argv, env=environment, cwd=directory, check=True, timeout=600)
    earlier.unlink()


@contextmanager
def own_cluster(lab: Lab, major: int, **settings: Any) -> Iterator[Lab]:
    """A new cluster with an inventory of its own, which tests may change with `edit`. It is removed afterwards."""

    def change(inventory: dict[str, Any]) -> None:
        inventory["versions"]["postgresql"] = major
        inventory.update(settings)

    ensure_base_images(print, major)
    lab.wipe()
    own = Lab(lab.directory, lab.edited(lab.directory / "own.yaml", change))
    try:
        own.apply(timeout=900)
        own.await_streaming(60)
        yield own
    finally:
        lab.wipe()
        own.inventory.unlink()


@pytest.fixture
def instant(converged: Lab) -> Iterator[Path]:
    """The lab's inventory with `failover: instant`, applied."""
    path = converged.edited(
        converged.directory / "instant.yaml", lambda settings: settings.update(failover="instant")
    )
    converged.apply(path)
    yield path
    path.unlink()


@pytest.fixture
def load(converged: Lab) -> Iterator[Load]:
    """Twenty clients that are already writing through both PgBouncers."""
    from tests.lab.load import writing

    with writing(converged) as found:
        found.keep_writing_for(1)
        yield found


@contextmanager
def killed_on_exit(process: subprocess.Popen[str]) -> Iterator[subprocess.Popen[str]]:
    """Kill the process when the block exits, if it is still running."""
    try:
        yield process
    finally:
        if process.poll() is None:
            os.kill(process.pid, signal.SIGKILL)
        process.communicate(timeout=30)
