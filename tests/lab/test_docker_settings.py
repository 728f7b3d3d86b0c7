"""kbpg works with a host's existing daemon.json, and containers survive a Docker restart."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator

import pytest
from tests.lab.conftest import DB, HOSTS, PROXIES, Lab
from tests.lab.load import writing
from tests.plugins.benchmarks import SpeedLimit

pytestmark = [pytest.mark.lab, pytest.mark.faults]

PATH = "/etc/docker/daemon.json"
SETTINGS = {
    "default-ulimits": {
        "nofile": {"Name": "nofile", "Soft": 1024, "Hard": 4096},
        "core": {"Name": "core", "Soft": 0, "Hard": 0},
    },
    "log-driver": "json-file",
    "log-opts": {"max-size": "10m", "max-file": "3", "compress": "true", "tag": "{{.Name}}"},
    "default-shm-size": "128M",
    "default-ipc-mode": "shareable",
    "default-cgroupns-mode": "private",
    "init": True,
    "icc": True,  # the lab's Docker has no iptables, without which `false` is refused
    "no-new-privileges": True,
    "live-restore": True,
    "userland-proxy": False,
    "exec-opts": ["native.cgroupdriver=cgroupfs"],
    "dns": ["192.0.2.53"],
    "dns-opts": ["timeout:1"],
    "labels": ["site=köln"],
    "max-concurrent-downloads": 3,
}
"""Too few open files for HAProxy, Docker's own init process, and other common settings."""
RESTART = (
    "old=$(cat /run/docker.pid); kill -TERM $old; while kill -0 $old 2>/dev/null; do sleep 0.05; done; "
    "until docker version >/dev/null 2>&1; do sleep 0.1; done"
)
"""The lab host restarts its Docker daemon, as systemd would."""
LIVE = "docker info --format '{{.LiveRestoreEnabled}}'"


def read(lab: Lab, host: str) -> str:
    """Return a host's daemon.json with its line endings unchanged, or an empty string if there is none."""
    return base64.b64decode(lab.sh(host, f"base64 {PATH} 2>/dev/null || true")).decode()


def write(lab: Lab, host: str, text: str) -> None:
    """Write a host's daemon.json byte for byte. An empty text removes the file."""
    octal = "".join(f"\\{byte:03o}" for byte in text.encode())
    lab.sh(host, f"mkdir -p /etc/docker; printf '{octal}' >{PATH}; [ -s {PATH} ] || rm {PATH}")


@pytest.fixture
def settled(converged: Lab) -> Iterator[Lab]:
    """Restores each changed daemon.json afterwards, and restarts that Docker."""
    before = {host: read(converged, host) for host in HOSTS}
    yield converged
    for host, text in before.items():
        if read(converged, host) != text:
            # Remove them first: a daemon with another data root (userns-remap) would not know of them
            converged.sh(host, "docker ps -aq | xargs -r docker rm -f >/dev/null")
            write(converged, host, text)
            converged.sh(host, RESTART)
    converged.apply()
    converged.await_streaming(60)


def test_installation_keeps_custom_docker_settings(settled: Lab) -> None:
    lab = settled
    replica = next(host for host in DB if host != lab.leader())
    wanted = {replica: SETTINGS, PROXIES[1]: {**SETTINGS, "userns-remap": "default"}}
    texts = {host: json.dumps(each, indent=4, ensure_ascii=False) + "\n" for host, each in wanted.items()}
    for host, text in texts.items():
        lab.sh(host, "docker ps -aq | xargs -r docker rm -f >/dev/null")
        write(lab, host, text)
        lab.sh(host, RESTART)
        assert lab.sh(host, LIVE).strip() == "true"
    lab.apply()
    lab.await_streaming(60)
    started = lab.started()
    ran = lab.apply()
    assert "no changes were needed" in ran.output
    assert lab.kbpg("plan").code == 0
    assert lab.started() == started
    assert {host: read(lab, host) for host in texts} == texts
    # More than the host's default, and the service itself is PID 1
    for name in ("haproxy", "pgbouncer"):
        assert int(lab.sh(PROXIES[1], f"docker exec {name} sh -c 'ulimit -Hn'")) > 4096
        assert name in lab.sh(PROXIES[1], f"docker exec {name} cat /proc/1/comm")
    assert lab.kbpg("diagnose").code == 0


def test_simultaneous_docker_restarts_do_not_affect_clients(converged: Lab, speed_limit: SpeedLimit) -> None:
    lab = converged
    assert set(lab.everywhere(LIVE).values()) == {"true\n"}
    started = lab.started()
    with writing(lab) as load:
        load.keep_writing_for(1)
        load.reset()
        lab.everywhere(RESTART)
        load.keep_writing_for(2)
        seen = load.stop()
    print(seen)
    assert (seen.errors, seen.lost) == ((), 0), str(seen)
    speed_limit(seen.worst, 1)
    assert lab.started() == started
    assert lab.kbpg("diagnose").code == 0


def test_existing_cluster_gets_live_restore_without_a_restart(settled: Lab) -> None:
    lab, host = settled, PROXIES[0]
    mine = '{\r\n  "log-driver": "journald",\r\n  "live-restore": false\r\n}'
    write(lab, host, mine)
    lab.sh(host, f"kill -HUP $(cat /run/docker.pid); until [ $({LIVE}) = false ]; do sleep 0.1; done")
    started = lab.started()

    found = json.loads(lab.kbpg("diagnose", "--json").out)["findings"]
    assert [(f["id"], f["host"]) for f in found if f["severity"] != "notice"] == [("docker-restart", host)]
    planned = json.loads(lab.kbpg("plan", "--json").out)["changes"]
    assert [(c["place"], c["resource"], c["impact"]) for c in planned] == [
        (host, "docker:live-restore", "none")
    ]
    lab.apply()
    assert read(lab, host) == mine.replace("false", "true")
    assert lab.sh(host, LIVE).strip() == "true"
    assert lab.started() == started

    write(lab, host, mine.replace("{", "{ // ours", 1))
    found = json.loads(lab.kbpg("diagnose", "--json").out)["findings"]
    (broken,) = [f for f in found if f["severity"] != "notice"]
    assert (broken["id"], broken["host"]) == ("docker-settings", host)
    assert "line 1: JSON does not allow comments" in broken["seen"]
    planned = lab.kbpg("plan")
    assert planned.code == 0, planned.output
    assert "Docker will fail at its next start" in planned.out
    lab.apply()
    write(lab, host, mine.replace("false", "true"))


def test_a_healthy_cluster_is_healthy_every_time(converged: Lab) -> None:
    """HAProxy checks every node continuously, so nearly every diagnosis overlaps with a health check."""
    seen = [converged.kbpg("diagnose") for _ in range(20)]
    assert [ran.output for ran in seen if ran.code != 0] == []


def test_wiped_proxy_is_one_finding_and_is_repaired(converged: Lab) -> None:
    lab, host = converged, PROXIES[1]
    lab.sh(
        host,
        "docker ps -aq | xargs -r docker rm -f >/dev/null; docker images -q | xargs -r docker rmi -f >/dev/null",
    )
    lab.sh(host, "rm -rf /opt/keybuzz")
    found = json.loads(lab.kbpg("diagnose", "--json").out)["findings"]
    assert [(f["id"], f["host"]) for f in found if f["severity"] != "notice"] == [("host-empty", host)]
    repaired = lab.kbpg("diagnose", "--repair", "--yes")
    assert repaired.code == 0, repaired.output
    assert lab.kbpg("plan").code == 0


def test_destroy_restores_the_original_docker_settings(lab: Lab) -> None:
    mine = '{"mtu": 1400}\n'
    lab.apply()
    for host in HOSTS:
        lab.sh(host, "rm -f /opt/keybuzz/kbpg/live-restore.json")
        write(lab, host, mine if host == PROXIES[0] else "")
    lab.apply()
    assert lab.kbpg("destroy", "--yes").code == 0
    assert {host: read(lab, host) for host in HOSTS} == dict.fromkeys(HOSTS, "") | {PROXIES[0]: mine}
    assert set(lab.everywhere(LIVE).values()) == {"false\n"}
    lab.apply()
    lab.await_streaming(60)
