"""Installation on hosts that differ from plain lab hosts, as real servers do."""

import json
import shlex
import subprocess
import time

import pytest
from tests.lab.commands import assert_no_secrets, container_logs, credentials_file, run
from tests.lab.harness import DB, PROXIES, killed_on_exit

PASSWORD_PREFIX = "Zq7xVw3k"
"""No quoting changes this part, so a search for it finds the password in any form."""
PASSWORD = PASSWORD_PREFIX + "a'b\"c$d\\e%f@g:h/i ü"
LISTING = (
    "find / -xdev \\( -path /proc -o -path /sys -o -path /var/lib/docker -o -path /tmp -o -path /var/log \\)"
    " -prune -o -type f -printf '%p %s %m %T@\\n' | sort; docker ps -a --format '{{.Names}}'"
)
PROCESSES = r"""cat /proc/[0-9]*/cmdline /proc/[0-9]*/environ | tr '\0' ' '
docker ps -aq | xargs -r docker inspect; true"""
UFW = """set -e; mkdir -p /etc/ufw; echo ENABLED=yes > /etc/ufw/ufw.conf
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
iptables -A INPUT -p tcp --dport 22 -j ACCEPT
iptables -A INPUT -j DROP"""
"""The rules of `ufw allow ssh; ufw enable`."""
RUST_COREUTILS = "/usr/lib/cargo/bin/coreutils"
DAEMON_JSON = "/etc/docker/daemon.json"
DOCKER_SETTINGS = {
    "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 1024, "Hard": 4096}},
    "log-opts": {"max-size": "10m", "max-file": "3", "compress": "true", "tag": "{{.Name}}"},
    "default-shm-size": "128M",
    "default-ipc-mode": "shareable",
    "default-cgroupns-mode": "private",
    "init": True,
    "no-new-privileges": True,
}
"""Too few open files for HAProxy, Docker's own init process, and other common settings."""
RESTART_DOCKER = (
    "old=$(cat /run/docker.pid); kill -TERM $old; while kill -0 $old 2>/dev/null; do sleep 0.05; done; "
    "until docker version >/dev/null 2>&1; do sleep 0.1; done"
)
"""The lab host starts its Docker daemon again, as systemd would."""


@pytest.fixture
def servers(bare):
    """A login with sudo, two hosts with Rust coreutils, and one with its own Docker settings."""
    bare.set("ssh", user="kbpg")
    link = f"[ ! -e /usr/bin/$name ] || ln -sf {RUST_COREUTILS}/$name /usr/local/bin/"
    bare.everywhere(f"for name in $(ls {RUST_COREUTILS}); do {link}; done", (DB[0], PROXIES[0]))
    assert bare.sh(DB[0], "readlink -f $(which install)").strip() == "/usr/bin/coreutils"
    settings = shlex.quote(json.dumps(DOCKER_SETTINGS))
    bare.sh(PROXIES[1], f"mkdir -p /etc/docker; echo {settings} >{DAEMON_JSON}; {RESTART_DOCKER}")
    return bare


def test_interrupted_installation_is_finished_and_exposes_no_secret(servers):
    check_that_plan_changes_nothing(servers)
    check_that_a_firewall_and_a_missing_volume_are_refused(servers)
    write_credentials(servers)

    samples = []
    output = install_until_ssh_is_lost(servers, samples)
    generated = credentials_file(servers).read_bytes()
    with killed_on_exit(servers.start("apply-all")) as process:
        while process.poll() is None:
            samples.append(sample_processes(servers, process))
        output += "".join(process.communicate())
    assert process.returncode == 0, output
    assert credentials_file(servers).read_bytes() == generated
    texts = {"processes": "".join(samples), "output": output, "logs": container_logs(servers)}
    assert_no_secrets(servers, texts, chosen=PASSWORD_PREFIX)

    check_logins(servers)
    check_docker_settings(servers)
    run(servers, "plan")


def check_that_plan_changes_nothing(lab):
    before = lab.everywhere(LISTING)
    changes = lab.changed(run(lab, "plan", "--json", code=3))
    assert {(host, "container:patroni") for host in DB} <= changes
    assert lab.everywhere(LISTING) == before
    assert not credentials_file(lab).exists()


def check_that_a_firewall_and_a_missing_volume_are_refused(lab):
    lab.sh(DB[1], "echo '/dev/sdb /opt/keybuzz/postgres ext4 nofail,defaults 0 0' >>/etc/fstab")
    lab.sh(DB[2], UFW)
    try:
        output = " ".join(run(lab, "apply-all", code=1).output.split())
    finally:
        lab.sh(DB[1], "sed -i /sdb/d /etc/fstab")
        lab.sh(DB[2], "iptables -F INPUT; rm -r /etc/ufw")
    assert "/opt/keybuzz/postgres is in /etc/fstab but not mounted" in output
    assert f"ufw allow proto tcp from {lab.addresses[PROXIES[0]]} to any port 5432,8008" in output
    assert not lab.started()


def write_credentials(lab):
    path, quoted = credentials_file(lab), PASSWORD.replace("'", "'\\''")
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.touch(mode=0o600)
    path.write_text(
        f"POSTGRES_SUPERUSER=kb_admin\nPOSTGRES_SUPERPASS='{quoted}'\n"
        f"POSTGRES_APP_USER=kb_app\nPOSTGRES_APP_PASS='{quoted}'\n"
    )


def sample_processes(lab, process):
    """Return what `ps` and `docker inspect` show of kbpg, a db host and a proxy."""
    time.sleep(0.3)
    argv = ["ps", "-ww", "-o", "args=", "--pid", str(process.pid), "--ppid", str(process.pid)]
    local = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    return local + "".join(lab.everywhere(PROCESSES, (DB[0], PROXIES[1])).values())


def install_until_ssh_is_lost(lab, samples):
    host = DB[1]
    with killed_on_exit(lab.start("apply-all")) as process:
        while process.poll() is None and not lab.sh(host, "docker ps -q -f name=^patroni$"):
            samples.append(sample_processes(lab, process))
        lab.sh(host, "kill -KILL $(pgrep -u kbpg sshd-session)", check=False)
        out, err = process.communicate(timeout=240)
    assert process.returncode == 1, out + err
    assert host in err
    assert "02 patroni" in err
    assert "Traceback" not in err
    return out + err


def check_logins(lab):
    assert lab.credentials["POSTGRES_APP_PASS"] == PASSWORD
    for port in (5432, 6432):
        assert lab.one(PROXIES[0], port, "select current_user") == "kb_app"
        assert lab.one(PROXIES[1], port, "select current_user", admin=True) == "kb_admin"
    done = lab.psql(run(lab, "uri", "--show-password").out.strip(), "select '[1,2]'::vector <-> '[1,3]'")
    assert (done.returncode, done.stdout) == (0, "1\n"), done.stderr


def check_docker_settings(lab):
    """kbpg adds only live-restore, with which sessions survive a restart of Docker."""
    proxy = PROXIES[1]
    assert json.loads(lab.sh(proxy, f"cat {DAEMON_JSON}")) == DOCKER_SETTINGS | {"live-restore": True}
    for name in ("haproxy", "pgbouncer"):
        assert int(lab.sh(proxy, f"docker exec {name} sh -c 'ulimit -Hn'")) > 4096
        assert lab.sh(proxy, f"docker exec {name} cat /proc/1/cmdline").startswith(
            f"bash\0/etc/{name}/supervise"
        )
    with lab.connect(proxy, 6432) as connection, connection.transaction():
        lab.everywhere(RESTART_DOCKER, (lab.leader(), proxy))
        connection.execute("select pg_current_xact_id()")
