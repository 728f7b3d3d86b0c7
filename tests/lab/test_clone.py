"""`kbpg restore --from`: a second cluster built from the repository of the first."""

import pytest
from tests.lab.backups import (
    MARKS,
    PROXY,
    REPOSITORY,
    REPOSITORY_HOST,
    SCHEDULER_TIMEOUT,
    Cluster,
    shared_cluster,
    until,
)
from tests.lab.conftest import DB, Lab

pytestmark = MARKS


@pytest.fixture
def clone(lab, tmp_path):
    """An inventory with the source's cluster name and db hosts, and its repository on the other proxy."""

    def edit(settings):
        settings["proxies"] = [each for each in settings["proxies"] if each["name"] == PROXY]
        settings["backup"] = {"repositories": [{"type": "host", "host": PROXY}], "restore_test_every": 0}
        for key in ("key", "known_hosts"):
            settings["ssh"][key] = str(lab.directory / settings["ssh"][key])

    inventory = lab.edited(tmp_path / "inventory.yaml", edit)
    yield Cluster(Lab(tmp_path, inventory), inventory)
    lab.wipe()


def repository_contents(lab):
    listing = f"find {REPOSITORY} -printf '%p %T@\\n' -type f -exec sha1sum {{}} +"
    return set(lab.sh(REPOSITORY_HOST, listing).splitlines())


def test_clone_takes_writes_and_fails_over_without_changing_the_source_repository(lab, clone):
    source = shared_cluster(lab)
    source.sql("create subscription feed connection 'dbname=absent' publication feed with (connect = false)")
    source.sql("alter subscription feed enable")
    table, target, identifier = source.create_table(1), source.now(), source.identifier()
    source.insert(table, 2)
    source.archive()
    source.wipe(*DB, PROXY)
    lab.sh(REPOSITORY_HOST, "docker rm -f haproxy pgbouncer")
    before = repository_contents(lab)

    clone.ok("restore", "--from", str(source.inventory), "--to", target, "--yes")

    assert clone.rows(table) == [1]
    assert clone.identifier() != identifier
    assert clone.sql("select array_agg(subenabled) from pg_subscription") == [False]
    for user, key in (("kb_app", "POSTGRES_APP_PASS"), ("kb_admin", "POSTGRES_SUPERPASS")):
        accepted = [clone.accepts(user, owner.credentials[key]) for owner in (clone.lab, lab)]
        assert accepted == [True, False], user
    clone.lab.await_streaming(60)
    clone.ok("plan")
    until(clone.backups, SCHEDULER_TIMEOUT, "the clone's first backup")

    clone.insert(table, 3)
    primary = clone.lab.leader()
    with clone.powered_off(primary):
        clone.await_primary(other_than=primary)
        clone.insert(table, 4)
    clone.lab.await_streaming(120)
    assert clone.rows(table) == [1, 3, 4]
    assert clone.restored_rows(table, "latest") == [1, 3, 4]
    assert repository_contents(lab) == before
