"""Real drivers connect with the output of `kbpg uri`, and write through PgBouncer across a switchover.

The programs are in `drivers`; this module installs their dependencies.
"""

from __future__ import annotations

import functools
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from tests.lab.commands import credentials_file, run
from tests.lab.harness import Lab

pytestmark = pytest.mark.timeout(900)

PROGRAMS = Path(__file__).parent / "drivers"
PASSWORD = "p@s:s/w%o#r d'q\"b\\cé$HOME`x"
"""Contains every character that is special in one of the output formats."""
SECONDS = 30
"""Seconds of writing. A switchover takes a few seconds, and so does starting the slowest program."""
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


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("drivers")
    return {name: install(driver, directory) for name, driver in DRIVERS.items()}


def test_every_driver_survives_a_switchover(programs, cluster, tmp_path):
    with credentials_file(cluster).open("a") as file:
        file.write(f"POSTGRES_ROLE_DRIVER_PASS={shlex.quote(PASSWORD)}\n")
    cluster.edit(roles=[*cluster.settings["roles"], {"name": "driver", "member_of": ["kb_app"]}])
    run(cluster, "apply-all")
    uri = ("uri", "--role", "driver", "--show-password", "--format")
    texts = {form: run(cluster, *uri, form).out for form in {each.form for each in DRIVERS.values()}}

    results = run_together(
        programs, texts, ("--seconds", str(SECONDS)), tmp_path, lambda: run(cluster, "switchover")
    )
    for name, result in results.items():
        assert (result.get("cancelled"), result.get("errors")) == (True, 0), (name, result)
        rows = f"select count(distinct n) from rows_{name}"  # noqa: S608
        assert cluster.one(cluster.proxies[0], 5432, rows, admin=True) == result["written"], name
