"""Which versions of pgBackRest are installed, and on which hosts at once."""

import pytest
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.backup.resources.version import (
    NODE_VERSION,
    SERVICE_VERSION,
    InstallableVersion,
    VersionChangesEverywhere,
)
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Output
from kbpg.inventory.backup import TESTED_PGBACKREST
from kbpg.services.machine import Disk, DiskFact

BACKUP = "backup: {repositories: [{type: host}]}\n"
SERVER = "px-2"
OLD, NEW, UNTESTED = "2.55.1", "2.60.0", "2.58.0"
GB = 1 << 30
DOWN = NotKnown("no response")


def check(kind, settings="", running=OLD, *, nodes=None, free=50 * GB, limit=(), **by_host):
    """Return the problem and the notes. The disks have 100 GB, and `db_3=...` sets one host's version."""
    cluster = context(BACKUP + settings)
    cluster = cluster.limited_to(limit) if limit else cluster
    requirement, store = kind(cluster), FactStore()
    for name, fact in requirement.required_facts(CLUSTER, cluster):
        version = by_host.get(name.replace("-", "_"), running)
        disk = Disk("/", free) if isinstance(fact, DiskFact) else 100 * GB
        value = {SERVICE_VERSION: version, NODE_VERSION: nodes or version}.get(fact, disk)
        store.put(name, {fact.key: DOWN if version is DOWN else value})
    facts = Facts(store, CLUSTER)
    return "\n".join(requirement.problem(facts)), "\n".join(requirement.plan_notes(facts))


def pin(version):
    return f"versions: {{pgbackrest: {version}}}\n"


def test_the_default_is_the_newest_tested_version():
    assert context().inventory.versions.pgbackrest == TESTED_PGBACKREST[0]


@pytest.mark.parametrize("running", [None, OLD])
@pytest.mark.parametrize(
    ("settings", "key", "remedy"),
    [
        (pin(UNTESTED), "versions.pgbackrest", "hint: set versions.pgbackrest to 2.60.0 or 2.55.1"),
        ("build: {packages: [pgbackrest=2.58.0-1.pgdg13+1]}\n", "build.packages", "hint: remove pgbackrest"),
    ],
)
def test_an_untested_version_is_not_installed(settings, key, remedy, running):
    problem, _ = check(InstallableVersion, settings, running)
    assert f"{key}: kbpg was not tested with pgBackRest {UNTESTED}" in problem
    assert remedy in problem


@pytest.mark.parametrize(
    "settings",
    [
        "",
        pin(OLD),
        "build: {packages: [pgbackrest]}\n",
        pin(UNTESTED) + "build: {packages: [pgbackrest=2.55.1-1]}\n",
    ],
)
def test_a_tested_version_is_installed_without_a_note(settings):
    assert check(InstallableVersion, settings, None) == ("", "")


def test_a_cluster_keeps_its_untested_version_while_hosts_are_replaced():
    problem, notes = check(InstallableVersion, pin(UNTESTED), UNTESTED, db_1=DOWN, db_2=None)
    assert not problem
    assert notes.startswith("warning: versions.pgbackrest: kbpg was not tested")


@pytest.mark.parametrize("nodes", [OLD, NEW])
def test_a_change_is_announced_until_it_is_complete(nodes):
    problem, notes = check(InstallableVersion, nodes=nodes)
    assert not problem
    assert f"pgBackRest changes from {OLD} to {NEW}" in notes
    assert check(InstallableVersion, running=NEW) == ("", "")


def test_a_change_does_not_begin_on_a_full_disk_but_is_finished():
    problem, _ = check(InstallableVersion, free=5 * GB)
    assert "WAL could be discarded" in problem
    assert f"set versions.pgbackrest to {OLD}" in problem
    assert not check(InstallableVersion, pin(OLD), free=5 * GB)[0]
    assert not check(InstallableVersion, nodes=NEW, free=5 * GB)[0]
    assert not check(InstallableVersion, free=7 * GB)[0]


@pytest.mark.parametrize(
    ("limit", "state", "refused"),
    [
        ((), {}, False),
        ([SERVER], {}, True),
        (DATABASES, {}, True),
        (["db-1"], {"db_1": None}, True),
        (["px-1"], {}, False),
        (["db-1"], {"running": NEW, "db_1": OLD}, False),
        (["db-1", "db-2", SERVER], {"db_3": DOWN}, False),
    ],
    ids=["all", "server", "nodes", "a new node", "another proxy", "the last node", "a node is down"],
)
def test_a_limit_does_not_separate_the_nodes_from_the_server(limit, state, refused):
    problem, _ = check(VersionChangesEverywhere, limit=limit, **state)
    assert bool(problem) == refused
    if refused:
        assert f"without --host, or set versions.pgbackrest to {OLD}" in problem
        assert not check(VersionChangesEverywhere, pin(OLD), limit=limit, **state)[0]


@pytest.mark.parametrize(
    ("output", "version"), [("2.60.0-1.pgdg13+1\n", NEW), ("", None), ("2.60.0\x1b[2J\n", None)]
)
def test_only_a_version_is_taken_from_a_host(output, version):
    assert SERVICE_VERSION.parse(Output(0, output)) == version
