"""Scenarios without a primary. Runs in a Patroni image that shares its network with HAProxy and PgBouncer.

`python leaderless.py NAME` prints the result of the function NAME as JSON. The tests are in test_leaderless.py.
Only the first of three nodes has a PostgreSQL, and all Patroni responses are faked here.
"""

import contextlib
import http.server
import json
import os
import pathlib
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

NODES = ("127.0.2.1", "127.0.2.2", "127.0.2.3")
PROXY = "127.0.2.11"
CLIENTS = 8
AWAY = 4
"""Seconds without a primary. PgBouncer retries a failed login three times a second."""
DEADLINE = 20
SSL_REQUEST = b"\0\0\0\x08\x04\xd2\x16\x2f"
LOOKUP = """
create role looked_up login password 'app';
create role pgbouncer_auth login password 'lookup';
create schema pgbouncer authorization pgbouncer_auth;
create function pgbouncer.user_lookup(text, out uname name, out phash text) language sql security definer
  as 'select usename, passwd from pg_shadow where usename = $1';
"""
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "check": True}

says = dict.fromkeys(NODES, (503, "replica"))
"""Each node's response to /primary: the HTTP status, and PostgreSQL's role."""


class Patroni(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        status, role = says[self.server.server_address[0]]
        self.send_response(status if self.path == "/primary" else 503)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(json.dumps({"state": "running", "role": role, "timeline": 1}).encode())

    do_OPTIONS = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True


def patronis():
    for node in NODES:
        threading.Thread(target=Server((node, 8008), Patroni).serve_forever, daemon=True).start()


def postgresql(*what):
    options = f"-p 5432 -h {NODES[0]}"
    subprocess.run(["pg_ctl", "-D", "/tmp/data", "-w", "-l", "/tmp/log", "-o", options, *what], **QUIET)


def start():
    """Initialize and start PostgreSQL."""
    pathlib.Path("/tmp/password").write_text("admin")
    options = ["-U", "kb_admin", "--pwfile", "/tmp/password", "-A", "scram-sha-256", "-N"]
    subprocess.run(["initdb", "-D", "/tmp/data", *options], **QUIET)
    with pathlib.Path("/tmp/data/postgresql.conf").open("a") as file:
        file.write("unix_socket_directories = '/tmp'\nfsync = off\n")
    postgresql("start")
    with connect(NODES[0], 5432, "kb_admin", "admin", "postgres") as connection:
        connection.execute("create role kb_app login password 'app'")
        connection.execute("create database keybuzz owner kb_app")
        connection.execute(LOOKUP)


def connect(host="127.0.0.1", port=6432, user="kb_app", password="app", database="keybuzz"):  # noqa: S107
    return psycopg.connect(
        host=host, port=port, user=user, password=password, dbname=database, autocommit=True
    )


class Client(threading.Thread):
    """Writes until `leave` is set, and reconnects after an error."""

    def __init__(self, user):
        super().__init__(daemon=True)
        self.user = user
        self.errors, self.written, self.leaves = [], [], threading.Event()

    def run(self):
        while not self.leaves.is_set():
            try:
                with connect(user=self.user) as connection:
                    if (
                        not self.written
                    ):  # concurrently, so that each has a server connection and none logs in later
                        connection.execute("select pg_sleep(1)")
                    while not self.leaves.wait(0.01):
                        connection.execute("select pg_logical_emit_message(true, 'test', '')")
                        self.written.append(time.monotonic())
            except psycopg.Error as error:
                self.errors.append(str(error).strip())
                time.sleep(0.05)


def until(look):
    """Wait until `look` returns a true value, and return it."""
    ends = time.monotonic() + DEADLINE
    while not (found := look()):
        assert time.monotonic() < ends, "in vain"
        time.sleep(0.02)
    return found


def postmaster():
    return int(pathlib.Path("/tmp/data/postmaster.pid").read_text().split()[0])


@contextlib.contextmanager
def killing():
    os.kill(postmaster(), signal.SIGKILL)
    time.sleep(0.5)
    yield
    postgresql("start")


@contextlib.contextmanager
def shutting_down():
    """Close all sessions and reject logins, as PostgreSQL does until its shutdown checkpoint is written."""
    with connect(NODES[0], 5432, "kb_admin", "admin", "postgres") as connection:
        query = "select pid from pg_stat_activity where backend_type = 'checkpointer'"
        [checkpointer] = connection.execute(query).fetchone()
    os.kill(checkpointer, signal.SIGSTOP)
    os.kill(postmaster(), signal.SIGINT)
    yield
    os.kill(checkpointer, signal.SIGCONT)
    until(lambda: not pathlib.Path("/tmp/data/postmaster.pid").exists())
    postgresql("start")


def away(fault, user="kb_app"):
    """Take the primary down and bring it back while clients write. At first it responds as a standby.

    Return each client's errors, and the seconds from the promotion to the first write.
    """
    patronis()
    says[NODES[0]] = (200, "primary")
    clients = [Client(user) for _ in range(CLIENTS)]
    for client in clients:
        client.start()
    until(lambda: all(client.written for client in clients))
    for client in clients:
        client.errors.clear()
    time.sleep(4)  # after that, HAProxy counts the sessions as long-lived
    with fault():
        says[NODES[0]] = (503, "primary")
        time.sleep(AWAY)
    says[NODES[0]] = (200, "replica")
    time.sleep(1)
    back = time.monotonic()
    says[NODES[0]] = (200, "primary")
    until(lambda: all(client.written[-1] > back for client in clients))
    for client in clients:
        client.leaves.set()
    first = min(at for client in clients for at in client.written if at > back - 0.9)
    return {"errors": [client.errors for client in clients], "first": first - back}


def refused():
    return away(contextlib.nullcontext)


def crashed():
    return away(killing)


def stopped():
    return away(shutting_down, user="looked_up")


def direct():
    """Return the seconds from a promotion until a waiting HAProxy client is logged in."""
    patronis()
    time.sleep(1)
    with ThreadPoolExecutor() as pool:
        waits = pool.submit(connect, PROXY, 5432)
        time.sleep(AWAY)
        assert not waits.done()
        leads = time.monotonic()
        says[NODES[0]] = (200, "primary")
        waits.result(DEADLINE).close()
    return time.monotonic() - leads


def answered():
    """Return the response to a login, or empty bytes if HAProxy closes the connection."""
    with socket.create_connection((PROXY, 5432), DEADLINE) as stream:
        stream.sendall(SSL_REQUEST)
        with contextlib.suppress(ConnectionError):
            return stream.recv(1)
    return b""


def login():
    """Return the response to a login, while no Patroni responds."""
    return answered().decode()


def ended():
    """Return the seconds until HAProxy closes a login for which it has no primary."""
    began = time.monotonic()
    assert answered() == b""
    return time.monotonic() - began


def cut_off():
    """The same, once HAProxy has found every node unreachable."""
    until(lambda: answered() == b"")
    return ended()


def held():
    """The same, while every node reports that it is not the primary."""
    patronis()
    time.sleep(1)
    return ended()


def dying():
    """Return the seconds from a promotion until a login is closed that the former primary never answered."""
    patronis()
    old, new = NODES[1:]
    with contextlib.ExitStack() as stack:
        silent = stack.enter_context(socket.create_server((old, 5432), backlog=0))
        for _ in range(8):  # never accepted: the kernel then drops new connections
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent.getsockname())
        says[old] = (200, "primary")
        time.sleep(1)
        with ThreadPoolExecutor() as pool:
            login = pool.submit(ended)
            with socket.create_connection((PROXY, 5432)) as impatient:
                impatient.sendall(SSL_REQUEST)
                time.sleep(0.5)
                says[old] = (503, "replica")
                time.sleep(1.5)
            assert not login.done()
            leads = time.monotonic()
            says[new] = (200, "primary")
            login.result()
    return time.monotonic() - leads


def across_a_reload():
    """Keep a session open across a reload; return whether it survived, once the loss of its primary has closed it."""
    patronis()
    says[NODES[0]] = (200, "primary")
    time.sleep(1)

    def alive():
        with contextlib.suppress(psycopg.OperationalError):
            return connection.execute("select true").fetchone()[0]
        return False

    with connect(PROXY, 5432) as connection:
        pathlib.Path("/tmp/connected").touch()
        until(pathlib.Path("/tmp/reloaded").exists)
        time.sleep(2)
        survived = alive()
        says[NODES[0]] = (503, "primary")
        until(lambda: not alive())
    return survived


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]]()))
