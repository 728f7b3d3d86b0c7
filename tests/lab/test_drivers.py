"""Real drivers connect with the output of `kbpg app` and `kbpg uri`, on every port, across a switchover.

The programs are in `drivers`; this module installs their dependencies, and skips a driver if that fails.
"""

from __future__ import annotations

import functools
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import Lab
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.faults, pytest.mark.timeout(1800)]

PROGRAMS = Path(__file__).parent / "drivers"
NAME = "lab_app"
PASSWORD = "p@s:s/w%o#r d'q\"b\\cé$HOME`x"
"""Contains every character that is special in one of the output formats."""
WAYS = {
    "pooled": (),
    "direct": ("--direct",),
    "read-only": ("--read-only",),
    "read-only-pooled": ("--read-only", "--pooled"),
}
SECONDS = 60
"""Seconds of writing. A switchover takes a few seconds, and so does starting the slowest program."""
LONGEST = 20.0
"""Seconds that a row may take on the ports whose clients must reconnect."""
GO = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
JAR = "/usr/share/java/postgresql.jar"


@dataclass(frozen=True)
class Driver:
    """A program in `drivers`, its `kbpg uri` format, and the packages that it needs."""

    form: str
    program: str
    apt: tuple[str, ...] = ()
    pip: str = ""
    npm: str = ""


DRIVERS = {
    "psycopg3": Driver("libpq", "psycopg3.py", pip="psycopg[binary]"),
    "psycopg2": Driver("libpq", "psycopg2_.py", pip="psycopg2-binary"),
    "sqlalchemy": Driver("sqlalchemy", "sqlalchemy_.py", pip="sqlalchemy[postgresql-psycopgbinary]"),
    "django": Driver("django", "django_.py", pip="django psycopg[binary]"),
    "asyncpg": Driver("asyncpg", "asyncpg_.py", pip="asyncpg"),
    "node": Driver("node", "pg.js", ("nodejs", "npm"), npm="pg"),
    "php": Driver("php", "pdo.php", ("php-cli", "php-pgsql")),
    "ruby": Driver("libpq", "pg.rb", ("ruby", "ruby-pg")),
    "perl": Driver("perl", "dbi.pl", ("libdbd-pg-perl",)),
    "java": Driver("jdbc", "Jdbc.java", ("default-jdk-headless", "libpostgresql-jdbc-java")),
    "pq": Driver("pq", "pq.go", ("golang-go", "golang-github-lib-pq-dev")),
    "pgx": Driver("go", "pgx.go", ("golang-go", "golang-github-jackc-pgx-v4-dev")),
}
"""The key is the suffix of the program's table name."""


@dataclass(frozen=True)
class Ready:
    """How an installed program is started."""

    argv: tuple[str, ...]
    environment: Mapping[str, str]


def done(*argv: str | Path, **environment: str) -> None:
    """Run an installation or build command. Raises `CalledProcessError`."""
    more = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", **environment}
    subprocess.run(argv, env=more, check=True, capture_output=True, text=True, timeout=600)


@functools.cache
def apt(*packages: str) -> None:
    """Install the packages that are missing."""
    known = subprocess.run(["dpkg", "--status", *packages], capture_output=True, check=False)
    if known.returncode:
        root = [] if os.geteuid() == 0 else ["sudo", "-n"]
        done(*root, "apt-get", "update", "-q")
        done(*root, "apt-get", "install", "-y", "-q", "--no-install-recommends", *packages)


def install(driver: Driver, directory: Path) -> Ready:
    """Install what a program needs, in `directory` where possible. Raises `SubprocessError` or `OSError`."""
    program, kind = str(PROGRAMS / driver.program), Path(driver.program).suffix
    if driver.apt and not (driver.npm and shutil.which("npm")):
        apt(*driver.apt)
    if kind == ".py":
        python = directory / "venv" / "bin" / "python"
        if not python.exists():
            done(sys.executable, "-m", "venv", directory / "venv")
        done(python, "-m", "pip", "install", "--quiet", *driver.pip.split())
        return Ready((str(python), program), {})
    if kind == ".js":
        done("npm", "install", "--silent", "--prefix", directory, driver.npm)
        return Ready(("node", program), {"NODE_PATH": str(directory / "node_modules")})
    if kind == ".go":
        built = directory / Path(program).stem
        done("go", "build", "-o", built, program, **GO)
        return Ready((str(built),), {})
    if kind == ".java":
        done("javac", "-cp", JAR, "-d", directory, program)
        return Ready(("java", "-cp", f"{JAR}:{directory}", "Jdbc"), {})
    # Debian's own Ruby and Perl have Debian's packages, others that come first in PATH do not
    return Ready(({".php": "php", ".rb": "/usr/bin/ruby", ".pl": "/usr/bin/perl"}[kind], program), {})


def install_all(directory: Path) -> tuple[dict[str, Ready], dict[str, str]]:
    """Return the programs that can be started, and why the others cannot, by name."""
    ready: dict[str, Ready] = {}
    missing: dict[str, str] = {}
    for name, driver in DRIVERS.items():
        try:
            ready[name] = install(driver, directory)
        except (subprocess.SubprocessError, OSError) as error:
            said = str(getattr(error, "stderr", "") or error).strip().splitlines()
            missing[name] = said[-1] if said else str(error)
    return ready, missing


def run_together(
    programs: Mapping[str, Ready],
    texts: Mapping[str, str],
    options: Sequence[str],
    directory: Path,
    meanwhile: Callable[[], object],
) -> dict[str, dict[str, Any]]:
    """Start all programs, run an action once all are ready to write, and return their final output."""
    running = {name: start(name, each, texts, options, directory) for name, each in programs.items()}
    try:
        for name, process in running.items():
            output = directory / f"{name}.out"
            Lab.until(lambda p=process, o=output: o.read_text() or p.poll() is not None, 60, f"{name} begins")
        meanwhile()
        early = [name for name, process in running.items() if process.poll() is not None]
        assert not early, f"{early} ended too soon, see {directory}"
        return {name: ended(process, directory / name) for name, process in running.items()}
    finally:
        for process in running.values():
            if process.poll() is None:
                process.kill()
                process.wait(timeout=30)


def start(
    name: str, ready: Ready, texts: Mapping[str, str], options: Sequence[str], directory: Path
) -> subprocess.Popen[bytes]:
    """Start a program with its connection settings on standard input, and its output redirected to files."""
    given = directory / f"{name}.in"
    given.touch(mode=0o600)
    given.write_text(texts[DRIVERS[name].form], encoding="utf-8")
    environment = {**os.environ, "LANG": "C.UTF-8", **ready.environment}
    out, err = (directory / f"{name}.{end}" for end in ("out", "err"))
    with given.open() as text, out.open("w") as said, err.open("w") as errors:
        return subprocess.Popen(
            [*ready.argv, *options], env=environment, stdin=text, stdout=said, stderr=errors
        )


def ended(process: subprocess.Popen[bytes], files: Path) -> dict[str, Any]:
    """Return a program's final output and its first errors."""
    code = process.wait(timeout=SECONDS + 120)
    lines, said = (files.with_suffix(end).read_text().splitlines() for end in (".out", ".err"))
    if code or len(lines) != 2:
        return {"failed": code, "said": said[-10:]}
    return {**json.loads(lines[1]), "said": said[:3]}


# --- the lab -------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Ready], dict[str, str]]:
    return install_all(tmp_path_factory.mktemp("drivers"))


@pytest.fixture(scope="module")
def application(lab: Lab) -> Iterator[Path]:
    """An inventory to which `kbpg app` has added an application, whose password has special characters."""
    lab.apply()
    lab.await_streaming(60)
    credentials, inventory = lab.directory / "credentials" / "postgres.env", lab.directory / "drivers.yaml"
    kept = credentials.read_text()
    try:
        credentials.write_text(f"{kept}POSTGRES_ROLE_{NAME.upper()}_PASS={shlex.quote(PASSWORD)}\n")
        # Some drivers encrypt cancel requests; only this setting routes them to the right replica
        lab.edited(inventory, lambda settings: settings.setdefault("haproxy", {}).update(balance="source"))
        lab.apply(inventory)
        ran = lab.kbpg("app", NAME, "--yes", "--format", "docker", inventory=inventory)
        assert ran.code == 0, ran.output
        assert f"PGPASSWORD={PASSWORD}" in ran.out.splitlines()
        text = inventory.read_text()
        again = lab.kbpg("app", NAME, "--format", "docker", inventory=inventory)
        assert (again.code, again.out, inventory.read_text()) == (0, ran.out, text), again.output
        yield inventory
    finally:
        inventory.unlink(missing_ok=True)
        lab.apply()
        with lab.connect("haproxy-01", 5432, admin=True, dbname="postgres") as connection:
            connection.execute(f"drop database if exists {NAME} with (force)".encode())
            connection.execute(f"drop role if exists {NAME}".encode())
        credentials.write_text(kept)


def written(lab: Lab, name: str) -> int:
    """Return the number of distinct rows in a driver's table."""
    query = f"select count(distinct n) from rows_{name}"  # noqa: S608
    return int(lab.one("haproxy-01", 5432, query, admin=True, dbname=NAME))


@pytest.fixture(scope="module", params=WAYS)
def seen(
    request: pytest.FixtureRequest,
    lab: Lab,
    application: Path,
    programs: tuple[dict[str, Ready], dict[str, str]],
    tmp_path_factory: pytest.TempPathFactory,
) -> tuple[str, dict[str, dict[str, Any]]]:
    """Each driver's results across a switchover, through one of the ports."""
    way, ready = str(request.param), programs[0]
    given = ("uri", *WAYS[way], "--database", NAME, "--role", NAME, "--show-password", "--format")
    forms = dict.fromkeys(DRIVERS[name].form for name in ready)
    texts = {form: lab.kbpg(*given, form, inventory=application).out for form in forms}
    with lab.connect("haproxy-01", 5432, admin=True, dbname=NAME) as connection:
        for name in ready:
            connection.execute(f"drop table if exists rows_{name}".encode())

    def switch() -> None:
        ran = lab.kbpg("switchover", inventory=application)
        assert ran.code == 0, ran.output

    lab.await_streaming(60)
    options = ("--seconds", str(SECONDS), *(("--read",) if way.startswith("read") else ()))
    found = run_together(ready, texts, options, tmp_path_factory.mktemp(way), switch)
    for name, each in found.items():
        print(f"\n{way} {name}: {each}")
    return way, found


@pytest.mark.parametrize("name", DRIVERS)
def test_driver_survives_a_switchover(
    seen: tuple[str, dict[str, dict[str, Any]]],
    lab: Lab,
    programs: tuple[dict[str, Ready], dict[str, str]],
    name: str,
    speed_limit: SpeedLimit,
) -> None:
    if name in programs[1]:
        pytest.skip(f"{name} cannot be installed: {programs[1][name]}")
    way, result = seen[0], seen[1][name]
    assert "failed" not in result, result
    assert result["cancelled"], result
    assert result["written"] > SECONDS, result
    speed_limit(result["longest"], LONGEST)
    if way == "pooled":
        assert result["errors"] == 0, result  # PgBouncer makes its clients wait
    if not way.startswith("read"):
        assert written(lab, name) == result["written"]
