"""`kbpg images`, and what the images contain."""

import json
import re
import subprocess

import pytest
from tests.fakes.ports import reserved_port
from tests.golden.containers import log
from tests.lab.backups import MARKS, Cluster, new_cluster, shared_cluster, until
from tests.lab.conftest import DB, HOSTS, PROXIES
from tests.lab.load import writing

from kbpg.lab.images import DEBIAN, PGVECTOR, PYTHON
from kbpg.operations.images import parse_dpkg_status
from kbpg.services.templates import templates_directory

pytestmark = MARKS

REGISTRY = "kbpg-test-registry"


def docker(*argv, stdin=None):
    return subprocess.run(["docker", *argv], input=stdin, capture_output=True, text=True, check=True).stdout


def running_images(lab):
    return lab.everywhere(
        "docker inspect --format '{{.Name}} {{.Image}}' $(docker ps -q) | grep -v former | sort"
    )


@pytest.fixture
def registry(tmp_path):
    """The address of a registry on this machine."""
    dockerfile = "FROM debian:trixie-slim\nRUN apt-get update && apt-get install -y docker-registry\n"
    docker("build", "--network=host", "--tag", REGISTRY, "-", stdin=dockerfile)
    address = f"127.0.0.1:{reserved_port()}"
    config = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": "/srv"}}, "http": {"addr": address}}
    (tmp_path / "config.yml").write_text(json.dumps(config))
    options = ["--detach", "--network=host", f"--volume={tmp_path}/config.yml:/config.yml:ro"]
    container = docker("run", *options, REGISTRY, "docker-registry", "serve", "/config.yml").strip()
    try:
        until(lambda: "listening on" in log(container), 30, "the registry")
        yield address
    finally:
        docker("rm", "--force", container)
        if tags := docker("images", "--format={{.Repository}}:{{.Tag}}", f"{address}/*:latest").split():
            docker("rmi", *tags)


def publish(registry, name, dockerfile):
    """Push an image, and leave the local one of that name as it was."""
    tag = f"{registry}/{name}:latest"
    before = docker("images", "--quiet", tag).strip()
    docker("build", "--tag", tag, "-", stdin=dockerfile)
    docker("push", tag)
    docker(*(("tag", before, tag) if before else ("rmi", tag)))
    return tag


def test_plan_warns_if_the_builder_cannot_get_a_base_image(lab, registry):
    present, absent = publish(registry, "debian", f"FROM {DEBIAN}\n"), f"{registry}/absent:latest"

    def warnings(image):
        path = lab.edited(
            lab.directory / "images.yaml", lambda s: s["build"].update(images={"debian": image})
        )
        return set(re.findall(r"cannot fetch (\S+):", Cluster(lab, path).run("plan", "--json").out))

    assert warnings(present) == set()
    assert warnings(absent) == {absent}


def test_update_and_rollback_under_load(lab, registry):
    bases = {"debian": DEBIAN, "python": PYTHON, "pgvector": PGVECTOR}
    images = {name: publish(registry, name, f"FROM {base}\n") for name, base in bases.items()}
    path = lab.edited(lab.directory / "images.yaml", lambda s: s["build"].update(images=images))
    cluster = Cluster(lab, path)
    cluster.ok("apply-all")
    before, inventory = running_images(lab), path.read_text()
    newer = "sed -i '/^Package: hostname$/,/^$/s/^Version: .*/Version: 99/' /var/lib/dpkg/status"
    publish(registry, "debian", f"FROM {DEBIAN}\nRUN {newer}\n")

    declined = cluster.run("images", "update")
    assert declined.code == 1, declined.output
    assert "→ 99" in declined.err
    assert path.read_text() == inventory
    cluster.ok("plan")

    with writing(lab) as load:
        for command in (("update", "--no-pull"), ("rollback",)):
            load.reset()
            ran = cluster.ok("images", *command, "--yes")
            load.keep_writing_for(1)
            print(f"images {command[0]}: {ran.seconds:.0f} s, {load.seen()}")
            assert ("building" in ran.output) == (command[0] == "update")
            assert all(
                (before[h] == now) == (command[0] == "rollback") for h, now in running_images(lab).items()
            )
            assert_errors_only_at_own_restart(load)
            cluster.ok("plan")
        assert load.stop().lost == 0


def assert_errors_only_at_own_restart(load):
    """The proxies restart one after the other, so a client's errors never overlap with the other proxy's."""
    for client in load.clients:
        assert not [
            text for _, text in client.errors if "read-only" in text or "login has been failing" in text
        ]
    events = sorted((at, client.proxy) for client in load.clients for at, _ in client.errors)
    bursts = [
        proxy for (_, proxy), (_, former) in zip(events, [(0, ""), *events], strict=False) if proxy != former
    ]
    assert bursts == list(PROXIES)


def test_offline_installation_from_a_saved_file(bare, tmp_path):
    lab, file = bare, tmp_path / "images.tar"
    Cluster(lab, lab.inventory).ok("images", "save", str(file))
    lab.everywhere("docker image prune --all --force")
    # Lab hosts reach no registry, and without a controller's Docker a build would fail
    offline = lab.edited(lab.directory / "offline.yaml", lambda s: s["build"].update({"on": "first_db"}))
    cluster = Cluster(lab, offline)

    assert cluster.json("images", "load", str(file))["loaded"] == list(HOSTS)
    assert cluster.json("images", "load", str(file))["loaded"] == []
    ran = cluster.ok("apply-all")
    assert "building" not in ran.output
    assert "sending" not in ran.output

    other = lab.edited(lab.directory / "other.yaml", lambda s: s["build"].update(revision="other"))
    assert "does not have this inventory's" in Cluster(lab, other).run("images", "load", str(file)).err
    with file.open("r+b") as cut:
        cut.truncate(file.stat().st_size // 2)
    assert "is incomplete" in cluster.run("images", "load", str(file)).err


def test_the_backup_container_has_ca_certificates(lab):
    shared_cluster(lab)
    assert int(lab.sh(DB[0], "docker exec pgbackrest grep -c BEGIN /etc/ssl/certs/ca-certificates.crt")) > 100


def test_images_have_package_records(lab):
    cluster = new_cluster(lab, lambda settings: settings.update(monitoring={"server": PROXIES[0]}))
    for image, packages in (
        ("kbpg-pgbouncer", {"pgbouncer"}),
        ("kbpg-exporters", {"prometheus-node-exporter", "libc6"}),
        ("kbpg-prometheus", {"prometheus", "prometheus-alertmanager", "libc6"}),
        ("patroni-pg16-raft", {"tini", "tzdata"}),
    ):
        container = docker("create", f"{image}:latest", "none").strip()
        try:
            assert (
                packages
                <= parse_dpkg_status(
                    docker("cp", f"{container}:/var/lib/dpkg/status.d", "-").replace("\0", "\n")
                ).keys()
            )
        finally:
            docker("rm", "--volumes", container)

    assert "pgbouncer-vulnerable" not in cluster.findings()
    inside = "nsenter -m -p -t $(docker inspect -f '{{.State.Pid}}' pgbouncer)"
    older = f"""{inside} sh -c 'echo Version: 1.24.1-1+deb13u2 > /run/pgbouncer/older
        mount --bind /run/pgbouncer/older /var/lib/dpkg/status.d/pgbouncer'"""
    with cluster.fault(older, f"{inside} umount /var/lib/dpkg/status.d/pgbouncer", PROXIES[0]):
        assert "deb13u2" in cluster.findings()["pgbouncer-vulnerable"]["seen"]


@pytest.mark.parametrize(("version", "patches"), [("3.3.6", True), ("4.1.5", False)])
def test_oldest_and_unpatched_patroni_fail_over(bare, version, patches):
    def change(settings):
        settings["versions"]["patroni"] = version
        settings["build"] |= {} if patches else {"patch_patroni": False}
        settings["failover"] = "fast"

    lab = bare
    cluster = Cluster(lab, lab.edited(lab.directory / "patroni.yaml", change))
    cluster.ok("apply-all")
    lab.await_streaming(60)
    applied = lab.sh(DB[0], "docker exec patroni ls /usr/local/share/kbpg", check=False).split()
    fitting = {file.name for file in (templates_directory() / "patroni/patches").iterdir()} - {
        "rest-shutdown.patch"
    }
    assert set(applied) == (fitting if patches else set())
    assert ("raft-unpatched" in cluster.findings()) is not patches
    table, primary = cluster.create_table(1), lab.leader()
    assert lab.rest(primary)["patroni"]["version"] == version
    with cluster.powered_off(primary):
        cluster.await_primary(other_than=primary)
    assert cluster.rows(table) == [1]
    lab.wipe()
