"""Run kbpg on a cluster whose inventory a test changes, and check its effect on clients and data."""

import subprocess

import psycopg
from tests.lab.faults import psql
from tests.lab.harness import ENVIRONMENT, KBPG


def run(lab, *words, code=0):
    """Run kbpg, and require this exit code."""
    ran = lab.kbpg(*words, timeout=600)
    print(f"kbpg {' '.join(words)}: exit {ran.code} after {ran.seconds:.0f} s")
    assert ran.code == code, ran.output
    assert "Traceback" not in ran.err
    return ran


def run_with_input(lab, text, *words):
    argv = [*KBPG, "-i", str(lab.inventory), *words]
    return subprocess.run(argv, input=text, env=ENVIRONMENT, capture_output=True, text=True, timeout=300)


def credentials_file(lab):
    return lab.directory / "credentials" / "postgres.env"


def passwords(lab):
    """Return the passwords by variable name. Only generated ones are unquoted correctly."""
    pairs = (line.split("=", 1) for line in credentials_file(lab).read_text().splitlines() if "PASS=" in line)
    return {name: value.strip("'") for name, value in pairs}


def container_logs(lab):
    return "".join(lab.everywhere("for c in $(docker ps -q); do docker logs $c 2>&1; done").values())


def assert_no_secrets(lab, texts, *directories, **more):
    """Search `texts`, the journal and `directories` for the passwords, the private keys and `more`."""
    keys = {path.name: path.read_text().splitlines()[1] for path in lab.ca.parent.glob("*.key")}
    secrets = passwords(lab) | keys | more
    assert {"ca.key", "POSTGRES_SUPERPASS"} <= secrets.keys()
    files = [p for root in (lab.directory / ".kbpg", *directories) for p in root.rglob("*") if p.is_file()]
    places = texts | {str(path): path.read_text(errors="replace") for path in files}
    leaks = [(name, place) for name in secrets for place in places if secrets[name] in places[place]]
    assert not leaks


def ask(connection, statement):
    """Return the statement's first value, None if it has none, or its SQLSTATE on an error."""
    try:
        cursor = connection.execute(statement)
    except psycopg.Error as error:
        if not error.sqlstate:
            raise
        return error.sqlstate
    return cursor.fetchone()[0] if cursor.description else None


def write_row(lab):
    with lab.connect(lab.proxies[0], 6432) as connection:
        connection.execute("create table public.kept as select 42 as n")


def assert_row_on(lab, *hosts):
    assert {psql(lab, host, "table public.kept", "keybuzz") for host in hosts} == {"42"}
