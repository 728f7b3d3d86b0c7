"""A cluster built without kbpg, with `docker run` and its own configuration, for the adoption tests."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import yaml
from tests.lab.harness import DB, PROXIES, Lab

SUPER, APP, REPLICATION, REWIND = "hand-super-1", "hand-app-22", "hand-repl-333", "hand-rewind-4"
RAFT, REST = "hand-raft-55555", "hand-rest-66666"
FOUR = f"POSTGRES_SUPERUSER=kb_admin\nPOSTGRES_SUPERPASS={SUPER}\nPOSTGRES_APP_USER=kb_app\nPOSTGRES_APP_PASS={APP}\n"
"""A credentials file with both users and their passwords, and nothing else."""
HAPROXY = """\
global
    maxconn 500
defaults
    mode tcp
    timeout connect 3s
    timeout client 1h
    timeout server 1h
listen pg
    bind *:5432
    option httpchk OPTIONS /primary
    http-check expect status 200
    default-server check port 8008 inter 1s fall 2 rise 2 on-marked-down shutdown-sessions
"""
PGBOUNCER = """\
[databases]
* = host=127.0.0.1 port=5432
[pgbouncer]
listen_addr = *
listen_port = 6432
auth_type = scram-sha-256
auth_file = /etc/pgbouncer/userlist.txt
pool_mode = transaction
server_login_retry = 1
"""


def patroni_yml(lab: Lab, host: str) -> dict[str, Any]:
    """Return a single-file configuration with other timers, another REST user, a wide pg_hba and inline passwords."""
    at = lab.addresses
    return {
        "scope": "keybuzz",
        "name": host,
        "restapi": {
            "listen": f"{at[host]}:8008",
            "connect_address": f"{at[host]}:8008",
            "authentication": {"username": "operator", "password": REST},
        },
        "raft": {
            "self_addr": f"{at[host]}:7000",
            "bind_addr": f"{at[host]}:7000",
            "partner_addrs": [f"{at[other]}:7000" for other in DB if other != host],
            "data_dir": "/var/lib/raft",
            "password": RAFT,
        },
        "bootstrap": {
            "dcs": {
                "ttl": 30,
                "loop_wait": 10,
                "retry_timeout": 10,
                "postgresql": {"use_pg_rewind": True, "parameters": {"max_connections": 100}},
            },
            "initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}, "data-checksums"],
        },
        "postgresql": {
            "listen": f"{at[host]},127.0.0.1:5432",
            "connect_address": f"{at[host]}:5432",
            "data_dir": "/var/lib/postgresql/data/pgdata",
            "bin_dir": "/usr/lib/postgresql/16/bin",
            "pgpass": "/tmp/pgpass",
            "parameters": {"unix_socket_directories": "/tmp"},
            "pg_hba": [
                "local all all trust",
                "host replication replicator 0.0.0.0/0 scram-sha-256",
                "host all all 0.0.0.0/0 scram-sha-256",
            ],
            "authentication": {
                "superuser": {"username": "kb_admin", "password": SUPER},
                "replication": {"username": "replicator", "password": REPLICATION},
                "rewind": {"username": "rewind_user", "password": REWIND},
            },
        },
    }


def keybuzz_yml(lab: Lab, host: str) -> dict[str, Any]:
    """Return the configuration with the data directly in its mount, and without a Raft password."""
    config = patroni_yml(lab, host)
    config["postgresql"]["data_dir"] = "/var/lib/postgresql/data"
    del config["raft"]["password"]
    return config


def _put(lab: Lab, host: str, path: str, text: str, owner: str = "999:999") -> None:
    lab.sh(host, f"mkdir -p $(dirname {path}) && cat >{path} <<'END'\n{text}\nEND\nchown {owner} {path}")


def start_node(lab: Lab, host: str, config: dict[str, Any]) -> None:
    """Start Patroni with `docker run` and one configuration file, on the existing data directories."""
    _put(lab, host, "/opt/keybuzz/patroni/patroni.yml", yaml.safe_dump(config))
    lab.sh(
        host,
        "cd /opt/keybuzz && mkdir -p postgres/data postgres/raft && chown 999:999 postgres/data postgres/raft"
        " && chmod 0700 postgres/data && docker run -d --name patroni --network host --restart always"
        # the image's own label would identify kbpg
        " --label kbpg.inputs= --shm-size 256m"
        " -v /opt/keybuzz/postgres/data:/var/lib/postgresql/data -v /opt/keybuzz/postgres/raft:/var/lib/raft"
        " -v /opt/keybuzz/patroni/patroni.yml:/etc/patroni.yml:ro"
        " patroni-pg16-raft:latest patroni /etc/patroni.yml",
    )


def start_proxy(lab: Lab, host: str) -> None:
    """Start HAProxy and PgBouncer with `docker run`."""
    servers = "".join(f"    server {name} {lab.addresses[name]}:5432\n" for name in DB)
    _put(lab, host, "/opt/keybuzz/haproxy/haproxy.cfg", HAPROXY + servers)
    _put(lab, host, "/opt/keybuzz/pgbouncer/pgbouncer.ini", PGBOUNCER)
    users = f'"kb_admin" "{SUPER}"\n"kb_app" "{APP}"'
    _put(lab, host, "/opt/keybuzz/pgbouncer/userlist.txt", users)
    lab.sh(
        host,
        "docker run -d --name haproxy --network host --restart always --label kbpg.inputs="
        " -v /opt/keybuzz/haproxy:/etc/haproxy:ro kbpg-haproxy:latest haproxy -W -db -f /etc/haproxy/haproxy.cfg"
        " && docker run -d --name pgbouncer --network host --restart always --label kbpg.inputs="
        " -v /opt/keybuzz/pgbouncer:/etc/pgbouncer:ro kbpg-pgbouncer:latest pgbouncer /etc/pgbouncer/pgbouncer.ini",
    )


def sql(lab: Lab, statement: str, database: str = "postgres") -> str:
    """Run a statement on the primary, over its Unix socket."""
    command = "docker exec -i -u 999 patroni psql -v ON_ERROR_STOP=1 -h /tmp -U kb_admin"
    return lab.sh(lab.leader(), f"{command} -d {database} -Atq <<'SQL'\n{statement}\nSQL").strip()


def build(lab: Lab, configure: Callable[[Lab, str], dict[str, Any]] = patroni_yml) -> None:
    """Build the cluster on empty hosts that have the images, and write a credentials file with four variables."""
    start_node(lab, DB[0], configure(lab, DB[0]))

    def leads() -> bool:
        with suppress(OSError, AssertionError, KeyError):
            return lab.leader() in DB
        return False

    for host in DB[1:]:
        start_node(lab, host, configure(lab, host))
    lab.until(leads, 60, "a leader")
    lab.await_streaming(deadline=90, synchronous=False)
    sql(lab, f"create role kb_app login password '{APP}'")
    sql(lab, "create database keybuzz owner kb_app")
    for host in PROXIES:
        start_proxy(lab, host)
    path = lab.directory / "credentials" / "postgres.env"
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.write_text(FOUR)
    path.chmod(0o600)
