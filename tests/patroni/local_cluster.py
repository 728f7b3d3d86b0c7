"""Patroni nodes on this machine, with kbpg's hooks, a real etcd and real PostgreSQL servers."""

import base64
import http.client
import json
import os
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg
import pytest
from tests.fakes.ports import reserved_port
from tests.migration.servers import programs

from kbpg.common.wait import Poll

NOBODY = 65534
USER = NOBODY if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""
TIMEOUT = 180
DYNAMIC = {
    "ttl": 60,
    "loop_wait": 1,
    "retry_timeout": 10,
    "maximum_lag_on_failover": 2**40,
    "postgresql": {"use_pg_rewind": True, "parameters": {"wal_keep_size": "64MB"}},
}


def until(check):
    found = Poll(TIMEOUT, 0.2).until(check, OSError, psycopg.OperationalError)
    assert found, "timed out"
    return found


class Api:
    def __init__(self, port):
        self.port = port
        self.tls = None

    def request(self, path, method="GET", headers=(), body=None):
        if self.tls:
            connection = http.client.HTTPSConnection(
                "127.0.0.1", self.port, timeout=TIMEOUT, context=self.tls
            )
        else:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT)
        with closing(connection):
            connection.request(method, path, body and json.dumps(body), dict(headers))
            response = connection.getresponse()
            response.text = response.read().decode()
            return response

    def read(self, path):
        return json.loads(self.request(path).text)

    def wait_for_primary(self):
        until(lambda: self.request("/primary").status == 200)


def node_configuration(directory, name, rest_port, dynamic):
    postgresql = f"127.0.0.1:{reserved_port()}"
    return {
        "scope": "test",
        "name": name,
        "restapi": {"listen": f"127.0.0.1:{rest_port}", "connect_address": f"127.0.0.1:{rest_port}"},
        "bootstrap": {"dcs": dynamic, "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}]},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": postgresql,
            "connect_address": postgresql,
            "data_dir": f"{directory}/pgdata",
            "bin_dir": str(programs(16)),
            "pgpass": f"{directory}/pgpass",
            "basebackup": ["no-sync", {"checkpoint": "fast"}],
            "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "replicator"}},
            "parameters": {"unix_socket_directories": str(directory), "fsync": "off"},
        },
    }


def start_patroni(build, directory, configuration, *, without="", **options):
    """`without` is the name of a hook to leave out."""
    (directory / "patroni.yml").write_text(json.dumps(configuration))
    launcher = shutil.copy(Path(__file__).with_name("outside_container.py"), directory)
    if USER:
        shutil.chown(directory, USER)
    environment = {"PYTHONPATH": f"{build.zip}:{build.packages}", "PATH": os.defpath, "WITHOUT_HOOK": without}
    environment["COVERAGE_PROCESS_START"] = os.environ.get("COVERAGE_PROCESS_START", "")
    argv = [sys.executable, launcher, "guard", "patroni", "patroni.yml"]
    return subprocess.Popen(argv, cwd=directory, env=environment, user=USER, **options)


class Node(Api):
    """Edit `configuration` before `start`."""

    def __init__(self, cluster, name):
        super().__init__(reserved_port())
        self._cluster = cluster
        self._process = None
        self.directory = cluster.directory / name
        self.directory.mkdir()
        self.data = self.directory / "pgdata"
        self.configuration = node_configuration(self.directory, name, self.port, DYNAMIC)
        self.configuration["etcd3"] = {"host": f"127.0.0.1:{cluster.etcd.port}"}
        self.configuration["log"] = {"level": "INFO"}

    def start(self):
        cluster = self._cluster
        with (self.directory / "log").open("w") as log:
            self._process = start_patroni(
                cluster.build,
                self.directory,
                self.configuration,
                without=cluster.without,
                stdout=log,
                stderr=log,
            )
        return self

    def stop(self):
        if self._process:
            self._process.terminate()
            self._process.wait(TIMEOUT)
            print(self.log)
        self._process = None

    def reload(self):
        (self.directory / "patroni.yml").write_text(json.dumps(self.configuration))
        assert self.request("/reload", "POST").status == 202

    @property
    def log(self):
        return (self.directory / "log").read_text()

    def first_logged(self, *messages):
        """Wait for any of these, and return the one that came first."""
        until(lambda: any(each in self.log for each in messages))
        log = self.log
        return min((each for each in messages if each in log), key=log.index)

    def connect(self):
        port = self.configuration["postgresql"]["listen"].partition(":")[2]
        return psycopg.connect(host="127.0.0.1", port=port, user="admin", dbname="postgres", autocommit=True)

    def query(self, text):
        with self.connect() as connection:
            cursor = connection.execute(text)
            row = cursor.fetchone() if cursor.description else None
            return row and row[0]

    def wait_for_streaming(self):
        until(lambda: self.query("select status = 'streaming' from pg_stat_wal_receiver"))


class Etcd(Api):
    def put(self, key, value):
        self._call("put", key=f"/service/test/{key}", value=value)

    def delete_all_keys(self):
        self._call("deleterange", key="/service/", range_end="/service0")

    def _call(self, method, **fields):
        body = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        assert self.request(f"/v3/kv/{method}", "POST", body=body).status == 200


class Cluster:
    def __init__(self, build, directory, without, stack):
        self.build = build
        self.directory = directory
        self.without = without
        self._stack = stack
        self.etcd = Etcd(reserved_port())

    def node(self, name):
        node = Node(self, name)
        self._stack.callback(node.stop)
        return node

    def primary(self, **sections):
        node = self.node("a")
        node.configuration |= sections
        node.start().wait_for_primary()
        return node

    def answer_with(self, status, address=("127.0.0.1", 0)):
        """Stand in for another node's REST API, and return its URL."""

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(status).encode())

        server = self._stack.enter_context(ThreadingHTTPServer(address, Handler))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._stack.callback(server.shutdown)
        return f"http://{address[0]}:{server.server_port}/patroni"


def etcd_program():
    """script/test installs it there."""
    path = Path(f"/var/tmp/kbpg-etcd-{os.geteuid()}/bin/etcd")
    return path if path.exists() else pytest.skip("needs etcd")


@contextmanager
def local_cluster(build, directory, without=""):
    directory.chmod(0o755)
    with ExitStack() as stack:
        cluster = Cluster(build, directory, without, stack)
        clients = f"http://127.0.0.1:{cluster.etcd.port}"
        argv = [
            etcd_program(),
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls=http://127.0.0.1:{reserved_port()}",
        ]
        etcd = stack.enter_context(subprocess.Popen(argv, stderr=subprocess.DEVNULL))
        stack.callback(etcd.kill)
        until(lambda: cluster.etcd.read("/health")["health"] == "true")
        yield cluster
