"""A real S3 server over TLS: MinIO on a lab host. `script/test` installs the program."""

import os
import secrets
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.lab.backups import WAL
from tests.lab.faults import psql
from tests.lab.harness import killed_on_exit

PROGRAM = Path(f"/var/tmp/kbpg-minio-{os.getuid()}/bin/minio")
HOST = "haproxy-02"
PORT = 9000
SLOW_PORT = 9001
HOME = "/srv/minio"
BUCKET = "backups"
ACCESS_KEY = "kbpg-lab"


class S3Server:
    """It runs until its host is reset for the next test."""

    def __init__(self, lab):
        assert PROGRAM.exists(), "MinIO is missing: script/test backup installs it"
        self._lab = lab
        self._address = lab.addresses[HOST]
        self._secret = secrets.token_hex(16)
        lab.sh(HOST, f"mkdir -p {HOME}/certs {HOME}/data/{BUCKET}")
        subprocess.run(["docker", "cp", PROGRAM, f"kbpg-{HOST}:{HOME}"], check=True)
        lab.sh(
            HOST,
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=minio"
            f" -addext subjectAltName=IP:{self._address}"
            f" -keyout {HOME}/certs/private.key -out {HOME}/certs/public.crt",
        )
        self.start()

    def start(self):
        self._lab.sh(
            HOST,
            f"cd {HOME}; MINIO_UPDATE=off MINIO_BROWSER=off"
            f" MINIO_ROOT_USER={ACCESS_KEY} MINIO_ROOT_PASSWORD={self._secret}"
            f" setsid ./minio server --certs-dir certs --address :{PORT} data < /dev/null >> log 2>&1 &"
            " echo $! > pid",
        )
        ready = (
            f"curl -sf --cacert {HOME}/certs/public.crt https://{self._address}:{PORT}/minio/health/cluster"
        )
        self._lab.sh(HOST, f"timeout 50 sh -c 'until {ready}; do sleep 0.5; done' || ! cat {HOME}/log")

    def stop(self):
        self._lab.sh(HOST, f"kill -KILL $(cat {HOME}/pid)")

    def run_client(self, script, key=None):
        """Run commands of MinIO's client, whose alias `store` has this key and secret, or the administrator's."""
        if not self._lab.sh(HOST, f"ls {HOME}/mc", check=False):
            subprocess.run(["docker", "cp", PROGRAM.with_name("mc"), f"kbpg-{HOST}:{HOME}"], check=True)
        login = ":".join(key or (ACCESS_KEY, self._secret))
        return self._lab.sh(
            HOST,
            f"set -e; cd {HOME}; export PATH={HOME}:$PATH SSL_CERT_FILE=certs/public.crt MC_CONFIG_DIR=client"
            f" MC_HOST_store=https://{login}@{self._address}:{PORT}; {script}",
            timeout=180,
        )

    def add_to_inventory(self, lab=None, bucket=BUCKET, key=None):
        """Make it the last repository. `apply-all` is left to the caller."""
        lab = lab or self._lab
        name, secret = key or (ACCESS_KEY, self._secret)
        (lab.directory / "s3-ca.crt").write_text(lab.sh(HOST, f"cat {HOME}/certs/public.crt"))
        credentials = lab.directory / "credentials" / "postgres.env"
        credentials.parent.mkdir(mode=0o700, exist_ok=True)
        credentials.touch(mode=0o600)
        with credentials.open("a") as file:
            file.write(f"BACKUP_S3_KEY={name}\nBACKUP_S3_SECRET={secret}\n")
        repository = {
            "type": "s3",
            "address": self._address,
            "port": PORT,
            "bucket": bucket,
            "region": "us-east-1",
            "path_style": True,
            "ca": "s3-ca.crt",
        }
        others = lab.settings.get("backup", {}).get("repositories", [])
        lab.set("backup", repositories=[*others, repository], restore_test_every=0)

    def archived(self):
        """Return the WAL segments in the bucket. MinIO keeps each object in a directory."""
        find = f"find {HOME}/data/{BUCKET}/keybuzz/archive -path '*-*.zst/xl.meta'"
        paths = self._lab.sh(HOST, find, check=False).split()
        return {Path(each).parent.name.partition("-")[0] for each in paths}

    def request(self, host, path, options):
        """Send a request for a file of the repository with curl, from a db host."""
        login = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {ACCESS_KEY}:{self._secret}"
        url = f"https://{self._address}:{PORT}/{BUCKET}/keybuzz/{path}"
        self._lab.sh(host, f"curl -sSf --cacert /opt/keybuzz/backup/s3-ca.crt {login} {options} {url}")

    def has_backup(self):
        return bool(self._lab.sh(HOST, f"ls -d {HOME}/data/{BUCKET}/*/backup/*/backup.history", check=False))

    @contextmanager
    def responding_after(self, seconds):
        """Serve on `SLOW_PORT` too, with this delay."""
        pid = subprocess.check_output(
            ["docker", "inspect", "-f", "{{.State.Pid}}", f"kbpg-{HOST}"], text=True
        )
        script = Path(__file__).with_name("slow_responses.py")
        argv = ["nsenter", "-n", "-t", pid.strip(), sys.executable, "-I", script]
        argv += map(str, (SLOW_PORT, PORT, seconds))
        with killed_on_exit(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)) as process:
            assert process.stdout.readline() == "listening\n"
            yield


def write_segments(lab, primary, count):
    """Complete this many almost empty WAL segments, and return their names."""
    switch = "select pg_walfile_name(pg_switch_wal()) from pg_logical_emit_message(false, '', '');\n"
    return psql(lab, primary, switch * count).split()


def await_archiver(lab, primary, segment):
    """Wait until PostgreSQL counts a segment as archived."""
    lab.sh(primary, f"while [ -e {WAL}/archive_status/{segment}.ready ]; do sleep 0.05; done", timeout=240)


@contextmanager
def archiving_paused(lab, primary):
    """Let a backlog build up. The agent is frozen too, because it would step in."""
    archiver = psql(lab, primary, "select pid from pg_stat_activity where backend_type = 'archiver'")
    lab.sh(primary, f"docker pause pgbackrest && docker exec patroni sh -c 'kill -STOP {archiver}'")
    try:
        yield
    finally:
        lab.sh(primary, f"docker unpause pgbackrest; docker exec patroni sh -c 'kill -CONT {archiver}'")
