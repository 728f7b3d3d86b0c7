"""One container with PostgreSQL, kbpg's backup files, two versions of pgBackRest, a repository server and sshd."""

import base64
import contextlib
import functools
import json
import subprocess
import textwrap
from dataclasses import replace

from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker
from tests.lab.backups import until

from kbpg.capabilities.backup.services.pgbackrest import AGENT_ZIP, CONFIG_FILE, render_backup_files
from kbpg.common.secret import Secret
from kbpg.inventory.pgbackrest import OLDEST_PINNED

NEWEST, OLDEST = "newest", OLDEST_PINNED
"""The newest is whichever the image's apt sources offer."""
HOST, SFTP = 1, 2
"""The numbers of the repositories."""
IMAGE = "kbpg-test-pgbackrest:latest"
DOCKERFILE = f"""
FROM {PATRONI_IMAGE}
USER 0
RUN set -e; apt-get update; apt-get install -y --no-install-recommends openssh-server openssl zstd; \\
    apt-get install -y --no-install-recommends pgbackrest; \\
    install -D /usr/bin/pgbackrest /opt/{NEWEST}/pgbackrest; \\
    apt-get install -y --no-install-recommends --allow-downgrades "pgbackrest={OLDEST}-*"; \\
    install -D /usr/bin/pgbackrest /opt/{OLDEST}/pgbackrest; \\
    install -d -o 999 -g 999 /etc/pgbackrest /var/lib/pgbackrest /opt/bin /srv/sftp
ENV PATH=/opt/bin:$PATH PGHOST=127.0.0.1 PGUSER=kb_admin PGDATABASE=postgres
USER 999:999
"""
PREPARE = f"""
base64 -d /etc/pgbackrest/{AGENT_ZIP}.txt > /tmp/{AGENT_ZIP}
python3 -m zipfile -e /tmp/{AGENT_ZIP} /tmp/agent
mkdir /etc/patroni/tls && cd /etc/patroni/tls && ln -s "$PWD" /etc/pgbackrest/tls
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.crt \\
    -subj /CN=db-1 -addext subjectAltName=IP:127.0.0.1
cp server.crt ca.crt
initdb -U kb_admin -A trust --data-checksums --no-sync
cat >> "$PGDATA/postgresql.conf" <<END
unix_socket_directories = ''
fsync = off
autovacuum = off
archive_mode = always
archive_command = 'sh /etc/pgbackrest/archive.sh %p kb'
END
pg_ctl start -l /tmp/postgresql.log
"""
SLOW_LINK = """
import os, time
while data := os.read(0, 32768):
    os.write(1, data)
    time.sleep(len(data) / 400_000 * os.path.exists("/tmp/slow"))
"""
IMPORTS = """
import json
from pathlib import Path
from kbpg.on_host.backup import backups, host, recovery, sftp_relay, uploader
from kbpg.on_host.backup.instance import Instance
from kbpg.on_host.backup.repository import Repo
"""


@functools.cache
def image():
    built = docker("build", "--network", "host", "-t", IMAGE, "-", stdin=DOCKERFILE.encode(), deadline=600)
    assert built.returncode == 0, (built.stdout + built.stderr).decode()
    return IMAGE


def backup_files(directory):
    """The db host's files, except that pgbackrest.conf is the server's. One SSH key serves both ends."""
    key = directory / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    fingerprint = subprocess.check_output(["ssh-keygen", "-lf", key], text=True).split()[1]
    sftp = {"type": "sftp", "address": "192.0.2.12", "port": 2222, "user": "postgres", "path": "/srv/sftp"}
    sftp |= {"key": str(key), "fingerprint": fingerprint}
    cluster = context(
        f"backup: {json.dumps({'repositories': [{'type': 'host'}, sftp], 'disk_reserve': 0})}\n"
    )
    credentials = replace(cluster.credentials, external={"BACKUP_KEY": Secret("the-backup-key")})
    cluster = replace(cluster, credentials=credentials)
    files = render_backup_files(cluster, cluster.inventory.first_db)
    server = render_backup_files(cluster, cluster.inventory.repository_host)[CONFIG_FILE]
    files[CONFIG_FILE] = server.replace(b"/tmp/pgbackrest", b"/tmp/server-locks")
    files[f"{AGENT_ZIP}.txt"] = base64.b64encode(files.pop(AGENT_ZIP))
    files |= {"sftp.pub": key.with_suffix(".pub").read_bytes(), "slow.py": SLOW_LINK.encode()}
    return {
        f"/etc/pgbackrest/{name}": content.decode().replace("192.0.2.12", "127.0.0.1")
        for name, content in files.items()
    }


class Node:
    def __init__(self, name):
        self.name = name

    def sh(self, script):
        done = docker("exec", self.name, "sh", "-ec", script, deadline=240)
        assert done.returncode == 0, (done.stdout + done.stderr).decode(errors="replace")
        return done.stdout.decode().strip()

    def sql(self, statement):
        return self.sh(f'psql -XAtq -c "{statement}"')

    def agent(self, code, repository=HOST):
        """Run the agent's code with the variable `repo`, and return what it prints."""
        start = f"{IMPORTS}repo = Repo({repository}, host.own_stanza())"
        return self.sh(f"PYTHONPATH=/tmp/agent python3 - <<'END'\n{start}\n{textwrap.dedent(code)}\nEND")

    def back_up(self, kind="full", repository=HOST):
        return self.agent(f"print(backups.take_backup(repo, {kind!r}).label)", repository)

    def restore(self, label, repository=HOST):
        """Restore the files of a backup to /tmp/copy."""
        self.sh("rm -rf /tmp/copy")
        code = f"""
            (backup,) = (each for each in repo.backups() if each.label == {label!r})
            recovery._restore_files(Instance(Path("/tmp/copy")), repo, backup, lambda *_: None)"""
        self.agent(code, repository)

    def archived(self, repository):
        return set(self.agent("print(*repo.list_wal_archive())", repository).split())

    def number_of(self, version):
        return self.sh(f"/opt/{version}/pgbackrest version").split()[1]

    def use_client(self, version):
        self.sh(f"ln -sf /opt/{version}/pgbackrest /opt/bin/")

    def use_server(self, version):
        self._restart("server", f"/opt/{version}/pgbackrest server", 8432)

    def start_sshd(self, *options):
        options += (
            "AuthorizedKeysFile=/etc/pgbackrest/sftp.pub",
            "StrictModes=no",
            "LogLevel=VERBOSE",
            "Subsystem=sftp python3 /etc/pgbackrest/slow.py | /usr/lib/openssh/sftp-server",
        )
        command = "/usr/sbin/sshd -D -e -f /dev/null -p 2222 -h /etc/pgbackrest/sftp.key"
        self._restart("sshd", " ".join([command, *(f"-o '{each}'" for each in options)]), 2222)

    def _restart(self, service, command, port):
        def listens():
            return self.sh(f"grep ':{port:04X} 00000000:0000 0A' /proc/net/tcp || true")

        self.sh(f"[ ! -e /tmp/{service}.pid ] || kill $(cat /tmp/{service}.pid)")
        until(lambda: not listens(), 30, f"{service} to stop")
        self.sh(f"{command} > /tmp/{service}.log 2>&1 & echo $! > /tmp/{service}.pid")
        until(listens, 30, f"{service} to listen")


@contextlib.contextmanager
def running_node(directory, version):
    files = backup_files(directory)
    files["/etc/patroni/secrets.yml"] = "postgresql: {authentication: {superuser: {password: unused}}}"
    repository = "--tmpfs=/repository:uid=999,size=64m"
    with container(image(), ("sleep", "infinity"), files, repository) as name:
        assert docker("start", name).returncode == 0
        node = Node(name)
        node.sh(PREPARE)
        node.use_client(version)
        node.use_server(version)
        node.start_sshd()
        for number in (HOST, SFTP):
            node.agent("repo.create_stanza()", number)
        yield node
