"""Reversible ways to break a running cluster, for which no finding was written."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.lab.backups import DATA, REPOSITORY, REPOSITORY_HOST
from tests.lab.faults import psql

BASE = "/opt/keybuzz"
ASIDE = '"/opt/keybuzz/aside$(echo "$f" | tr / -)"'
PUT_BACK = f'rm -rf "$f"; mv {ASIDE} "$f"'
DAMAGES = {
    "remove": (f'mv "$f" {ASIDE}', PUT_BACK),
    "overwrite": (f'mv "$f" {ASIDE}; cp -p {ASIDE} "$f"; echo "{{ damaged (" > "$f"', PUT_BACK),
    "empty": (f'mv "$f" {ASIDE}; cp -p {ASIDE} "$f"; : > "$f"', PUT_BACK),
    "chown": (f'stat -c %u:%g "$f" > {ASIDE}; chown 7:7 "$f"', f'chown $(cat {ASIDE}) "$f"; rm {ASIDE}'),
    "chmod": (f'stat -c %a "$f" > {ASIDE}; chmod 0 "$f"', f'chmod $(cat {ASIDE}) "$f"; rm {ASIDE}'),
}
"""Each has the script that damages the file `$f`, and the one that restores it."""
DIRECTORY_DAMAGES = ("remove", "chown", "chmod")

NODE_FILES = (
    f"{BASE}/patroni/node.zip",
    f"{BASE}/patroni/secrets.yml",
    f"{DATA}/pgdata/postgresql.auto.conf",
    f"{DATA}/pgdata/postgresql.base.conf",
    f"{DATA}/pgdata/pg_ident.conf",
    f"{DATA}/pgdata/patroni.dynamic.json",
    f"{DATA}/pgdata/postmaster.opts",
    f"{DATA}/pgdata/pg_logical/replorigin_checkpoint",
    f"{DATA}/pgdata/pg_replslot/*/state",
    f"{DATA}/pgdata/pg_multixact/offsets/0*",
    f"{DATA}/pgdata/pg_notify/",
    f"{DATA}/pgdata/pg_twophase/",
    f"{DATA}/pgdata/pg_snapshots/",
    f"{DATA}/pgdata/pg_dynshmem/",
    f"{DATA}/pgdata/pg_stat/",
)
ETCD_FILES = (
    f"{BASE}/etcd/rejected.crl",
    f"{BASE}/postgres/etcd/peers",
    f"{BASE}/postgres/etcd/data/member/snap/db",
    f"{BASE}/postgres/etcd/data/member/wal/*.wal",
)
RAFT_FILES = (f"{BASE}/postgres/raft/*.journal",)
PROXY_FILES = (
    f"{BASE}/haproxy/cancel.lua",
    f"{BASE}/haproxy/tls/server.pem",
    f"{BASE}/pgbouncer/start.sh",
    f"{BASE}/pgbouncer/tls/server.key",
)
REPOSITORY_FILES = (
    f"{REPOSITORY}/backup/*/*F/",
    f"{REPOSITORY}/backup/*/*F/bundle/1",
    f"{REPOSITORY}/backup/*/*F/backup.manifest",
    f"{REPOSITORY}/backup/*/*F/pg_data/backup_label*",
    f"{REPOSITORY}/backup/*/backup.info.copy",
    f"{REPOSITORY}/archive/*/*/0*/",
)

READ_FILE = "execute on function pg_read_binary_file(text)"
STATEMENTS = (
    ("alter role replicator valid until '2001-01-01'", "alter role replicator valid until 'infinity'"),
    ("alter role replicator noreplication", "alter role replicator replication"),
    ("alter role replicator connection limit 0", "alter role replicator connection limit -1"),
    ("alter role rewind_user connection limit 0", "alter role rewind_user connection limit -1"),
    ("alter role pgbouncer_auth connection limit 0", "alter role pgbouncer_auth connection limit -1"),
    ("alter role kb_app valid until '2001-01-01'", "alter role kb_app valid until 'infinity'"),
    ("alter database keybuzz connection limit 0", "alter database keybuzz connection limit -1"),
    (f"revoke {READ_FILE} from rewind_user", f"grant {READ_FILE} to rewind_user"),
)
SETTINGS = (
    ("role kb_app in database keybuzz", "default_transaction_read_only", "on"),
    ("role kb_app", "session_preload_libraries", "absent"),
    ("role rewind_user", "local_preload_libraries", "absent"),
    ("role rewind_user", "default_transaction_read_only", "on"),
    ("role replicator", "idle_session_timeout", "1s"),
    ("role kb_admin", "lock_timeout", "1ms"),
)
PARAMETERS = (
    "shared_preload_libraries = 'absent'",
    "ssl_dh_params_file = 'absent'",
    "max_stack_depth = '100GB'",
    "no_such_parameter = 1",
    "huge_pages = on",
)
"""They are appended to postgresql.auto.conf without a reload."""


@dataclass(frozen=True)
class Breakage:
    name: str
    apply: Callable[[], object]
    undo: Callable[[], object]
    is_in_repository: bool = False


def choose_breakages(cluster, rng):
    """The seed decides their order, the host, and how each file is damaged."""
    replicas = cluster.replicas()
    store_files = ETCD_FILES if cluster.settings.get("consensus") == "etcd" else RAFT_FILES
    chosen = [
        *(damaged_file(cluster, rng, rng.choice(replicas), each) for each in (*NODE_FILES, *store_files)),
        *(damaged_file(cluster, rng, rng.choice(cluster.proxies), each) for each in PROXY_FILES),
        *(damaged_file(cluster, rng, REPOSITORY_HOST, each) for each in REPOSITORY_FILES),
        *(statement(cluster, *each) for each in STATEMENTS),
        *(
            statement(cluster, f"alter {target} set {name} = '{value}'", f"alter {target} reset {name}")
            for target, name, value in SETTINGS
        ),
        *(parameter(cluster, rng.choice(cluster.db), each) for each in PARAMETERS),
        *(blocked_port(cluster, *rng.sample(replicas, 2), port) for port in (5432, 8008)),
    ]
    rng.shuffle(chosen)
    return chosen


def script(cluster, host, name, apply, undo, **more):
    run = partial(cluster.sh, host)
    return Breakage(f"{host}: {name}", partial(run, apply), partial(run, undo), **more)


def damaged_file(cluster, rng, host, pattern):
    path = cluster.sh(host, f"ls -d {pattern}").split()[-1].rstrip("/")
    kind = rng.choice(DIRECTORY_DAMAGES if pattern.endswith("/") else list(DAMAGES))
    scripts = [f"set -e; f='{path}'; {each}" for each in DAMAGES[kind]]
    return script(cluster, host, f"{kind} {path}", *scripts, is_in_repository=path.startswith(REPOSITORY))


def statement(cluster, apply, undo):
    run = partial(psql, cluster, cluster.leader())
    return Breakage(apply, partial(run, apply), partial(run, undo))


def parameter(cluster, host, line):
    file = f"{DATA}/pgdata/postgresql.auto.conf"
    return script(cluster, host, line, f'echo "{line}" >> {file}', f"sed -i '$d' {file}")


def blocked_port(cluster, source, target, port):
    """Only the containers' user is blocked, so that a test of the port from the host succeeds."""
    rule = f"ip daddr {cluster.addresses[target]} tcp dport {port} meta skuid 999 reject"
    table = f"table inet blocked{port}"
    add = f"echo '{table} {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}' | nft -f -"
    return script(cluster, source, f"block {target}:{port}", add, f"nft delete {table}")
