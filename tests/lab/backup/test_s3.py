"""A real S3 server as the second repository: distant, down, and slow."""

import re
import shlex

import pytest
from tests.lab import s3
from tests.lab.backups import REPOSITORY_HOST, sampling, until
from tests.lab.latency import delayed
from tests.lab.load import no_client_errors

pytestmark = pytest.mark.layout("backup")

COUNT_UPLOADS = "pgrep -cf '[r]epo2.conf .*archive-push '"
QUERY_A_NEW_STANZA = """
from kbpg.on_host.backup.repository import Repo
repo = Repo(2, "keybuzz-1")
repo.create_stanza()
print(repo.info()[0]["status"]["message"])
"""


@pytest.fixture
def server(cluster):
    server = s3.S3Server(cluster)
    server.add_to_inventory()
    cluster.apply()
    until(server.has_backup, 120, "the first backup to S3")
    return server


def archive_a_burst_in_parallel(cluster, server):
    primary = cluster.leader()
    with delayed(cluster, [primary], [s3.HOST], 0.05):
        with s3.archiving_paused(cluster, primary):
            segments = s3.write_segments(cluster, primary, 40)
        with sampling(lambda: int(cluster.sh(primary, COUNT_UPLOADS, check=False))) as uploads:
            s3.await_archiver(cluster, primary, segments[-1])
    assert max(uploads) >= 8
    assert set(segments) <= server.archived() & cluster.archived()


def switch_over_during_an_outage(cluster, server):
    """The WAL of the former primary reaches S3 from the spools."""
    cluster.await_streaming(120)
    server.stop()
    segments = set(s3.write_segments(cluster, cluster.leader(), 6))
    until(lambda: segments <= cluster.archived(), 60, "the other repository to get the WAL")
    with no_client_errors(cluster):
        cluster.json("switchover")
    server.start()
    until(lambda: segments <= server.archived(), 120, "S3 to get the WAL")


def test_the_archive_on_s3_keeps_up_and_stays_complete(cluster, server):
    table = cluster.create_table(1)
    archive_a_burst_in_parallel(cluster, server)
    cluster.insert(table, 2)
    switch_over_during_an_outage(cluster, server)
    cluster.insert(table, 3)
    cluster.await_streaming(120)
    cluster.archive(120)

    cluster.sh(REPOSITORY_HOST, "docker stop pgbackrest")
    assert cluster.restored_rows(table, "latest") == [1, 2, 3]


def test_lost_objects_are_reported_and_an_info_file_is_uploaded_by_hand(cluster, server):
    def usable():
        listed = cluster.json("backup", "list")["backups"]
        return {each["backup"] for each in listed if each["repository"] == "s3" and each["usable"]}

    primary, stanza = cluster.leader(), f"keybuzz-{cluster.identifier()}"
    (label,) = until(usable, 60, "the backup to be listed")
    cluster.back_up()
    for name in ("archive.info", "archive.info.copy"):
        server.request(primary, f"archive/{stanza}/{name}", "-X DELETE")
    refusal = cluster.fails("backup", "repair")
    path, host, copy = re.search(r"no readable (\S+), .* upload (\S+):(\S+) as", refusal).groups()
    server.request(host, path, f"-X PUT --data-binary @{copy} -H 'Content-Type: application/octet-stream'")
    cluster.json("backup", "repair")
    assert label in usable()

    server.request(primary, f"backup/{stanza}/{label}/bundle/1", "-X DELETE")
    assert not usable()


def test_a_repository_moves_only_after_it_has_caught_up(cluster, server):
    repositories = cluster.settings["backup"]["repositories"]
    server.stop()
    segments = set(s3.write_segments(cluster, cluster.leader(), 3))
    until(lambda: segments <= cluster.archived(), 60, "the other repository to get the WAL")

    cluster.set("backup", repositories=repositories[::-1])
    until(lambda: "keep the order" in cluster.kbpg("plan").output, 60, "plan to report the backlog")
    assert "until the s3 repository has caught up" in cluster.fails("apply-all")

    server.start()
    until(lambda: "keep the order" not in cluster.kbpg("plan").output, 120, "S3 to catch up")
    cluster.apply()
    segments.add(cluster.archive(120))
    assert segments <= server.archived() & cluster.archived()


def test_a_repository_that_responds_after_seconds_is_usable(cluster, server):
    environment = f"-e PYTHONPATH=/etc/pgbackrest/agent.zip -e PGBACKREST_REPO2_STORAGE_PORT={s3.SLOW_PORT}"
    command = f"docker exec {environment} pgbackrest python3 -c {shlex.quote(QUERY_A_NEW_STANZA)}"
    with server.responding_after(2.5):
        assert cluster.sh(cluster.leader(), command, timeout=240) == "no valid backups\n"
