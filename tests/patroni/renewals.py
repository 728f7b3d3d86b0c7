"""Renew the leader lock with Patroni's own client, against three stand-in etcd members that return errors.

This runs in the environment of a `Build`, with a simulated clock. It reads a list of cases on standard input, and
prints a result for each. Its argument is a list of the hooks to leave out.
"""

import base64
import json
import logging
import sys
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RETRY_TIMEOUT = 10
REQUEST_SECONDS = 0.1
HEADER = {"cluster_id": "1", "revision": "1", "raft_term": "1"}
HTTP_STATUS = (200, 408, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401)
"""By gRPC code, as in etcd's gateway."""
KEEPALIVE = "lease/keepalive"
LOGIN = "auth/authenticate"
MEMBER_LIST = "cluster/member/list"


@dataclass(frozen=True)
class Case:
    """The error is returned for `path`: `once`, always by the `member` in use, or always by `all` members."""

    path: str = ""
    scope: str = "once"
    code: int = 2
    message: str = "malformed header: missing HTTP content-type"
    status: int | None = None
    body: str | None = None
    operation: str = "renew"
    lease_expired: bool = False
    token_expired: bool = False
    member_list_failed: bool = False
    rival: bool = False

    def error_response(self):
        status = HTTP_STATUS[self.code]
        error = {"error": self.message, "code": self.code, "message": self.message}
        if self.path == KEEPALIVE:
            error = {"error": {"grpc_code": self.code, "http_code": status, "message": self.message}}
        return self.status or status, json.dumps(error) if self.body is None else self.body


class Clock:
    now = 1_000_000.0

    def time(self):
        return self.now

    monotonic = time  # Patroni 5 uses this one

    def sleep(self, seconds):
        self.now += seconds

    def __getattr__(self, name):
        return getattr(time, name)


def encode(text):
    return base64.b64encode(text.encode()).decode()


class Members:
    """Their shared state: one token, one lease, and the leader key."""

    def __init__(self, clock):
        self._clock = clock
        self.urls = [self._start_member() for _ in range(3)]
        self.reset()

    def reset(self):
        self.case = Case()
        self._failing = None
        self._token = "first"
        self._lease = "1"
        self._owner = "a"
        self.errors = 0
        self.grants = 0
        self.is_lock_confirmed = False

    def begin(self, case, member_in_use):
        self.reset()
        self.case = case
        self._failing = member_in_use
        if case.token_expired:
            self._token = "second"
        if case.lease_expired:
            self._lease = None
        if case.lease_expired or case.operation == "acquire":
            self._owner = "b" if case.rival else None

    def _start_member(self):
        members = self

        class Handler(BaseHTTPRequestHandler):
            disable_nagle_algorithm = True

            def do_POST(self):
                request = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
                path = self.path.removeprefix("/v3/")
                status, body = members.respond(url, path, self.headers["Authorization"], request)
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body.encode())

            do_GET = do_POST  # noqa: N815

            def log_message(self, *_):
                pass

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return url

    def respond(self, member, path, token, request):
        self._clock.sleep(REQUEST_SECONDS)
        fails = {"once": not self.errors, "member": member == self._failing, "all": True}[self.case.scope]
        if path == self.case.path and fails:
            self.errors += 1
            return self.case.error_response()
        if path not in ("/version", LOGIN, MEMBER_LIST) and token != self._token:
            return Case(path, code=16, message="etcdserver: invalid auth token").error_response()
        result = {"header": HEADER, **self._execute(path, request)}
        return 200, json.dumps({"result": result} if path == KEEPALIVE else result)

    def _execute(self, path, request):
        match path:
            case "/version":
                return {"etcdserver": "3.5.16", "etcdcluster": "3.5.0"}
            case "auth/authenticate":
                return {"token": self._token}
            case "cluster/member/list":
                return {"members": [{"clientURLs": [url]} for url in self.urls]}
            case "kv/range":
                key = {"key": encode("/service/test/leader"), "value": encode("a"), "mod_revision": "1"}
                return {"kvs": [{**key, "lease": "1"}]}
            case "lease/grant":
                self.grants += 1
                self._lease = "2" if self.case.lease_expired else "1"
                return {"ID": self._lease}
            case "lease/keepalive" if request["ID"] == self._lease:
                self.is_lock_confirmed = self._owner == "a"
                return {"TTL": "30"}
            case "kv/txn" if self._owner != "b":
                self.is_lock_confirmed = True
                return {"succeeded": True}
        return {}


def run_case(case, members, clock):
    members.reset()
    hosts = [url.removeprefix("http://") for url in members.urls]
    settings = {"scope": "test", "name": "a", "ttl": 30, "loop_wait": 10, "retry_timeout": RETRY_TIMEOUT}
    login = {"username": "patroni", "password": "password"}
    # As patronictl, it starts no thread that would send requests of its own
    store = etcd3.Etcd3({**settings, **login, "hosts": hosts, "patronictl": True}, Null())
    store.create_lease()
    cluster = store.get_cluster()
    if case.path == MEMBER_LIST:
        clock.sleep(3600)  # makes the client refresh its list
    store._client._update_machines_cache = case.member_list_failed
    operations = {
        "renew": lambda: store.update_leader(cluster, None),
        "acquire": store.attempt_to_acquire_leader,
        "read": store.get_cluster,
        "write": lambda: store.set_sync_state_value("{}", "1"),
    }

    members.begin(case, store._client._base_uri)
    began = clock.now
    try:
        outcome = "succeeded" if operations[case.operation]() else "refused"
    except DCSError:
        outcome = "unreachable"
    return {
        "outcome": outcome,
        "seconds": clock.now - began,
        "errors": members.errors,
        "grants": members.grants,
        "is_lock_confirmed": members.is_lock_confirmed,
    }


def main():
    logging.disable()
    left_out = json.loads(sys.argv[1])
    for hook in etcd_client.load_hooks():
        if hook.name not in left_out:
            hook.install()
    clock = Clock()
    for module in (etcd, etcd3, utils):
        module.time = clock
    members = Members(clock)
    print(json.dumps([run_case(Case(**case), members, clock) for case in json.load(sys.stdin)]))


if __name__ == "__main__":
    from patroni.dcs import etcd, etcd3
    from patroni.exceptions import DCSError
    from patroni.postgresql.mpp import Null

    from kbpg.on_host.node.adapter import etcd_client
    from patroni import utils

    main()
