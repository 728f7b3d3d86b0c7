"""`kbpg images`, and what the images contain."""

import subprocess

import pytest
from tests.lab.backups import MARKS, Cluster, new_cluster
from tests.lab.conftest import DB, HOSTS, PROXIES
from tests.lab.load import writing

from kbpg.operations.images import parse_records

pytestmark = MARKS

NEW_BASE = "kbpg-test-base:latest"


def docker(*argv, stdin=None):
    return subprocess.run(["docker", *argv], input=stdin, capture_output=True, text=True, check=True).stdout


def running_images(lab):
    return lab.everywhere(
        "docker inspect --format '{{.Name}} {{.Image}}' $(docker ps -q) | grep -v former | sort"
    )


def test_update_and_rollback_under_load(lab):
    docker("tag", "debian:trixie-slim", NEW_BASE)
    path = lab.edited(lab.directory / "images.yaml", lambda s: s["build"].update(images={"debian": NEW_BASE}))
    cluster = Cluster(lab, path)
    cluster.ok("apply-all")
    before, inventory = running_images(lab), path.read_text()
    newer = "sed -i '/^Package: hostname$/,/^$/s/^Version: .*/Version: 99/' /var/lib/dpkg/status"
    docker("build", "--tag", NEW_BASE, "-", stdin=f"FROM debian:trixie-slim\nRUN {newer}\n")
    try:
        declined = cluster.run("images", "update", "--no-pull")
        assert declined.code == 1, declined.everything
        assert "→ 99" in declined.err
        assert path.read_text() == inventory
        cluster.ok("plan")

        with writing(lab) as load:
            for command in (("update", "--no-pull"), ("rollback",)):
                load.reset()
                ran = cluster.ok("images", *command, "--yes")
                load.go_on_for(1)
                print(f"images {command[0]}: {ran.seconds:.0f} s, {load.seen()}")
                assert ("building" in ran.everything) == (command[0] == "update")
                assert all(
                    (before[h] == now) == (command[0] == "rollback") for h, now in running_images(lab).items()
                )
                assert_errors_only_at_own_restart(load)
                cluster.ok("plan")
            assert load.stop().lost == 0
    finally:
        docker("rmi", NEW_BASE)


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
    lab.everywhere("docker images -q | sort -u | xargs -r docker rmi -f")
    # Lab hosts reach no registry, and without a controller's Docker a build would fail
    offline = lab.edited(lab.directory / "offline.yaml", lambda s: s["build"].update({"on": "first_db"}))
    cluster = Cluster(lab, offline)

    assert cluster.json("images", "load", str(file))["loaded"] == list(HOSTS)
    assert cluster.json("images", "load", str(file))["loaded"] == []
    ran = cluster.ok("apply-all")
    assert "building" not in ran.everything
    assert "sending" not in ran.everything

    other = lab.edited(lab.directory / "other.yaml", lambda s: s["build"].update(revision="other"))
    assert "does not have this inventory's" in Cluster(lab, other).run("images", "load", str(file)).err
    with file.open("r+b") as cut:
        cut.truncate(file.stat().st_size // 2)
    assert "is incomplete" in cluster.run("images", "load", str(file)).err


def test_images_have_ca_certificates_and_package_records(lab):
    cluster = new_cluster(lab, lambda settings: settings.update(monitoring={"server": PROXIES[0]}))
    assert int(lab.sh(DB[0], "docker exec pgbackrest grep -c BEGIN /etc/ssl/certs/ca-certificates.crt")) > 100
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
                <= parse_records(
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
        settings["build"]["patch_patroni"] = patches
        settings["failover"] = "fast"

    lab = bare
    cluster = Cluster(lab, lab.edited(lab.directory / "patroni.yaml", change))
    cluster.ok("apply-all")
    lab.await_whole(60)
    applied = lab.sh(DB[0], "docker exec patroni ls /usr/local/share/kbpg", check=False).split()
    assert len(applied) == 5 * patches
    table, primary = cluster.create_table(1), lab.leader()
    assert lab.rest(primary)["patroni"]["version"] == version
    with cluster.powered_off(primary):
        cluster.await_primary(other_than=primary)
    assert cluster.rows(table) == [1]
    lab.wipe()
