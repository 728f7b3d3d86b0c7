"""Updates of all images: after the notice about their age, and unattended, killed and rolled back by hand."""

import pytest
from tests.lab.harness import DB, HOSTS, PROXIES
from tests.lab.load import writing
from tests.lab.package_repository import package_repository
from tests.lab.windows import open_window

from kbpg.drills.lab.docker import docker

RUN = ("maintenance", "run", "--now")
WRAPPER = "/usr/local/bin/docker"
BACKDATE_IMAGES = f"""cat > {WRAPPER} <<'END' && chmod +x {WRAPPER}
#!/bin/sh
[ "$1" = history ] || exec /usr/bin/docker "$@"
/usr/bin/docker "$@" | sed 's/^[0-9]*-[0-9]*-[0-9]*T/2026-01-01T/'
END"""
"""Editing an image's own dates would change its id, so that its containers would be out of date."""


def built_images():
    return set(docker("images", "--all", "--quiet", "--filter", "label=kbpg.revision").split())


def test_an_update_that_finds_nothing_clears_the_notice_about_old_images(cluster):
    started = cluster.started()
    try:
        cluster.everywhere(BACKDATE_IMAGES)
        notice = cluster.findings()["image-old"]
        assert notice["severity"] == "notice"
        assert notice["remedy"].endswith(" images update")
        assert cluster.json("images", "update")["outcomes"] == []
        diagnosis = cluster.json("diagnose")
    finally:
        cluster.everywhere(f"rm -f {WRAPPER}")
    assert "image-old" not in {each["id"] for each in diagnosis["findings"]}
    assert cluster.started() == started


@pytest.mark.layout("backup")
def test_a_killed_update_is_finished_and_can_be_rolled_back(cluster):
    open_window(cluster, ["images"])
    cluster.apply()
    inventory = cluster.inventory.read_text()
    # Patroni is updated first, then etcd, then the proxies
    proxy_rollout = 3 if cluster.settings.get("consensus") == "etcd" else 2

    with package_repository(cluster, bases=("pgvector", "debian")) as repository:
        original = repository.installed_version(DB[0])
        version = repository.publish_update()
        with writing(cluster):
            cluster.interrupt(f"image-update.record:{proxy_rollout}", *RUN)
        unrecorded = cluster.changed(cluster.kbpg("plan", "--json"))
        assert {place for place, resource in unrecorded if resource.startswith("container:")} == set(PROXIES)

        print(cluster.json(*RUN))
        assert {repository.installed_version(host) for host in HOSTS} == {version}
        assert not cluster.changed(cluster.kbpg("plan", "--json"))
        assert not [name for name in cluster.findings() if "image" in name or "drift" in name]

        started = cluster.started()
        images = built_images()
        cluster.json(*RUN)
        assert cluster.started() == started
        assert built_images() == images
        assert cluster.json("images", "update", "--no-pull")["outcomes"] == []
        assert cluster.started() == started

    cluster.json("images", "rollback")
    assert {repository.installed_version(host) for host in PROXIES} == {original}
    assert {repository.installed_version(host) for host in DB} == {version}
    assert not cluster.changed(cluster.kbpg("plan", "--json"))
    assert cluster.inventory.read_text() == inventory
