"""Scenarios in which clients share server connections. Runs in a Patroni image on PgBouncer's network.

`python pooled.py NAME` prints the result of the function NAME as JSON. The tests are in test_pooled_sessions.py.
"""

import json
import pathlib
import subprocess
import sys
import time

import psycopg

LEADER, REPLICA, POOLER = 5432, 5434, 6432
DEADLINE = 20
"""Seconds until a server listens or a session is reset. PgBouncer checks for idle ones three times a second."""
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "check": True}


def connect(database, user="kb_app", password="app", port=POOLER, **more):  # noqa: S107 (a test's)
    """Connect over TCP, as every client does."""
    return psycopg.connect(
        host="127.0.0.1", port=port, user=user, password=password, dbname=database, autocommit=True, **more
    )


def ask(connection, statement):
    """Return the statement's single value, its status if it has none, or the name of its error."""
    try:
        found = connection.execute(statement.encode())
    except psycopg.Error as error:
        return type(error).__name__
    return found.fetchone()[0] if found.description else found.statusmessage


def until(look, wanted):
    """Poll for `wanted`, leaving the connections idle in between, and return the last value."""
    ends = time.monotonic() + DEADLINE
    while (found := look()) != wanted and time.monotonic() < ends:
        time.sleep(0.05)
    return found


def start():
    """Create a primary with a cluster's roles, and a replica of it."""
    data = pathlib.Path("/tmp/leader")
    pathlib.Path("/tmp/password").write_text("admin")
    initdb = [
        "initdb",
        "-D",
        data,
        "-U",
        "kb_admin",
        "--pwfile",
        "/tmp/password",
        "-A",
        "scram-sha-256",
        "-N",
    ]
    subprocess.run(initdb, **QUIET)
    with (data / "postgresql.conf").open("a") as file:
        file.write("listen_addresses = '127.0.0.1'\nunix_socket_directories = '/tmp'\nfsync = off\n")
    run("/tmp/leader", LEADER)
    with connect("postgres", "kb_admin", "admin", LEADER) as connection:
        connection.execute("create role pgbouncer_auth login password 'lookup'")
        connection.execute("create role kb_app login password 'app'")
        connection.execute("create role kb_group")
        connection.execute("grant kb_group to kb_app")
        connection.execute("create role kb_reader login password 'reader'")
        connection.execute("alter role kb_reader set default_transaction_read_only = on")
        connection.execute("create database keybuzz owner kb_app")
        connection.execute(pathlib.Path("/tmp/pgbouncer_auth.sql").read_bytes())
    with connect("keybuzz", port=LEADER) as connection:
        connection.execute("create table public.writes (n int)")
    where = f"host=127.0.0.1 port={LEADER} user=kb_admin password=admin"
    subprocess.run(["pg_basebackup", "-d", where, "-D", "/tmp/replica", "-R", "-c", "fast"], **QUIET)
    run("/tmp/replica", REPLICA)


def run(data, port):
    subprocess.run(["pg_ctl", "-D", data, "-w", "-l", f"{data}.log", "-o", f"-p {port}", "start"], **QUIET)


def answers():
    """Wait until the application can log in through PgBouncer."""
    ends = time.monotonic() + DEADLINE
    while True:
        try:
            return ask(connect("keybuzz"), "select 1")
        except psycopg.OperationalError:
            if time.monotonic() > ends:
                raise
            time.sleep(0.05)


LEFT = {
    "settings": ("select set_config('search_path', '', false)", "select current_schema::text", "public"),
    "timeouts": ("set statement_timeout = 12345", "show statement_timeout", "0"),
    "advisory locks": (
        "select pg_advisory_lock(1)",
        "select count(*) from pg_catalog.pg_locks where locktype = 'advisory'",
        0,
    ),
    "temporary tables": (
        "create temporary table left_over ()",
        "select to_regclass('pg_temp.left_over')",
        None,
    ),
    "roles": ("set role kb_group", "select current_user::text", "kb_app"),
    "cursors": (
        "declare c cursor with hold for select 1",
        "select count(*) from pg_catalog.pg_cursors where name = 'c'",
        0,
    ),
    "notifications": ("listen somebody", "select count(*) from pg_catalog.pg_listening_channels()", 0),
    "prepared by SQL": (
        "prepare by_sql as select 1",
        "select count(*) from pg_catalog.pg_prepared_statements where name = 'by_sql'",
        0,
    ),
}
"""Session state: the statement that creates it, the query that shows it, and what another client must see."""


def left():
    """Return what a second client sees of the first one's session state, immediately and eventually."""
    found = {}
    for what, (leave, look, clean) in LEFT.items():
        first, second = connect("keybuzz"), connect("keybuzz")
        ask(first, leave)
        at_once = ask(second, look)
        found[what] = [at_once == clean, until(lambda: ask(second, look), clean) == clean]  # noqa: B023
        first.close()
        second.close()
    return found


def prepared():
    """Return whether a driver's prepared statements keep working after each session reset."""
    client, other = connect("keybuzz"), connect("keybuzz")
    for number in range(5):
        if client.execute("select %s::int + 1", (number,), prepare=True).fetchone() != (number + 1,):
            return False
        ask(other, "set work_mem = '1MB'")
        until(lambda: ask(other, "show work_mem"), "4MB")
    return True


def names():
    """Return the application names of clients on the read-only database, including one that sets none."""
    found = []
    for more in ({"application_name": "shop"}, {"application_name": "bill"}, {"application_name": ""}):
        with connect("keybuzz_ro", **more) as client:
            found.append(ask(client, "show application_name"))
    return found


OFF = (
    "reset all",
    "discard all",
    "set default_transaction_read_only = off",
    "set session characteristics as transaction read write",
)
"""Statements that turn off the read-only default. Drivers' pools send the first two automatically."""
WRITE = "insert into public.writes values (1)"


def guarded():
    """Return the results of writes through the read-only database before and after each of `OFF`, for both clients.

    There is only one server connection, so the other client gets the one that was made writable.
    """
    found = {"before": ask(connect("keybuzz_ro"), WRITE)}
    for statement in OFF:
        with connect("keybuzz_ro") as first, connect("keybuzz_ro") as second:
            ask(first, statement)
            found[statement] = [ask(each, WRITE) for each in (second, first)]
    return found


def own_settings():
    """Return a role's own read-only setting after another client changed it, and whether the primary accepts
    writes.
    """
    first, second = connect("keybuzz", "kb_reader", "reader"), connect("keybuzz", "kb_reader", "reader")
    ask(first, "set default_transaction_read_only = off")
    return [ask(second, "show default_transaction_read_only"), ask(connect("keybuzz"), WRITE)]


def reads_alone():
    """Return the results of writes after one client made its session read-only, for both clients."""
    with connect("keybuzz") as first, connect("keybuzz") as second:
        ask(first, "set session characteristics as transaction read only")
        return [ask(each, WRITE) for each in (second, first)]


def dropped():
    """Return the result of dropping an unlisted database that was used through PgBouncer."""
    with connect("postgres", "kb_admin", "admin", LEADER) as server:
        ask(server, "create database unlisted owner kb_app")
        with connect("unlisted") as client:
            ask(client, "select 1")
        return ask(server, "drop database unlisted")


def startup():
    """Return the responses to startup parameters, sent directly or in `options`."""
    found = {}
    for words in (
        "jit=off",
        "extra_float_digits=2",
        "geqo=off",
        "DateStyle=ISO",
        "work_mem=1MB",
    ):
        try:
            with connect("keybuzz", options=f"-c {words}") as client:
                found[words] = ask(client, "select 1")
        except psycopg.OperationalError as error:
            found[words] = str(error).rpartition("FATAL: ")[2].strip()
    return found


def startup_search_path():
    """Return a client's search_path before and after a session reset, if it has one in its startup packet."""
    client = connect("keybuzz", options="-c search_path=x")
    before = ask(client, "show search_path")
    ask(client, "set work_mem = '1MB'")
    until(lambda: ask(client, "show work_mem"), "4MB")
    return [before, ask(client, "show search_path")]


def search_paths():
    """Return the paths of a client with one in its startup packet, another such client, and a client without."""
    found = {}
    for statement in ("select 1", "set search_path = y", "reset search_path", "reset all", "discard all"):
        first, second = (connect("keybuzz", options="-c search_path=x") for _ in range(2))
        clients = (first, second, connect("keybuzz"))
        found[statement] = []
        for client in clients:
            ask(first, statement)
            time.sleep(0.1)  # until the reset has finished, the next client would get another connection
            found[statement].append(ask(client, "show search_path").strip())
    return found


def backends_used():
    client = connect("keybuzz")
    pids = set()
    for _ in range(30):
        with client.transaction():
            ask(client, "set local search_path = x")
            pids.add(ask(client, "select pg_backend_pid()"))
        time.sleep(0.02)
    return len(pids)


def after_failed_reset():
    """Return what another client sees of a setting. A replica rejects the reset's queries as serializable."""
    first, second = connect("keybuzz_ro"), connect("keybuzz_ro")
    seen = []
    for _ in range(10):
        ask(first, "set app.tenant = 'a'; set default_transaction_isolation = serializable")
        time.sleep(0.05)
        seen.append(ask(second, "select coalesce(current_setting('app.tenant', true), '')"))
    return seen


def failed_copies():
    """Return the result of one more client, after 60 had a large COPY fail, rolled back and stayed connected."""
    server = connect("postgres", "kb_admin", "admin", LEADER)
    aborted = "select count(*) from pg_stat_activity where state = 'idle in transaction (aborted)'"
    clients = []
    for _ in range(60):
        clients.append(client := connect("keybuzz"))
        try:
            with client.transaction(), client.cursor().copy("copy public.writes from stdin") as copy:
                copy.write(b"no number\n" + b"1\n" * 50_000)
                until(lambda: ask(server, aborted), 1)  # the server fails before the client has finished
        except psycopg.errors.InvalidTextRepresentation:
            continue
        return "the COPY did not fail"
    return connect("keybuzz").execute("select 1").fetchone()[0]


PASSWORDS = {"kb_app": "app", "kb_reader": "reader"}


def verifiers():
    """Return the SCRAM verifiers of two roles, as PostgreSQL stores them."""
    with connect("postgres", "kb_admin", "admin", LEADER) as connection:
        found = connection.execute("select rolname, rolpassword from pg_authid where rolpassword is not null")
        return {name: verifier for name, verifier in found if name in PASSWORDS}


def let_in():
    """Return the results of logging in through PgBouncer as each of the two roles."""
    found = {}
    for user, password in PASSWORDS.items():
        try:
            with connect("keybuzz", user, password) as connection:
                found[user] = ask(connection, "select 1")
        except psycopg.OperationalError as error:
            found[user] = str(error).rpartition("FATAL: ")[2].strip()
    return found


def lookup(schema, gone):
    with connect("postgres", "kb_admin", "admin", LEADER) as connection:
        connection.execute(f"alter schema {schema} rename to {gone}")


def without_lookup():
    """Return the same while PgBouncer's auth_query fails."""
    lookup("pgbouncer", "elsewhere")
    try:
        return let_in()
    finally:
        lookup("elsewhere", "pgbouncer")


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]]()))
