"""Which versions of pgBackRest are installed, and on which hosts at once."""

from dataclasses import replace

import pytest
from tests.fakes.small_cluster import DATABASES, context

from kbpg.capabilities.backup.resources.version import InstallableVersion, VersionChangesEverywhere
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Output
from kbpg.inventory.majors import MAJOR_VERSIONS
from kbpg.inventory.pgbackrest import OLDEST_CHOSEN
from kbpg.services.docker import ContainersFact
from kbpg.services.machine import Disk, DiskFact
from kbpg.services.pgbackrest_version import NODE_VERSION, SERVICE_VERSION, installed_versions
from kbpg.steps.images import patroni_image, pgbackrest_choice

BACKUP = "backup: {repositories: [{type: host}]}\n"
SERVER = "px-2"
OLD, NEW, TOO_OLD = "2.55.1", "2.60.0", "2.54.2"
UPDATE = "build: {revision: new}\n"
GB = 1 << 30
DOWN = NotKnown("no response")
OUR_LABELS = {"kbpg.inputs": "1", "kbpg.revision": ""}


def host_facts(cluster, running=OLD, *, nodes=None, free=50 * GB, labels=OUR_LABELS, **by_host):
    """The disks have 100 GB, and `db_3=...` sets one host's version."""
    store = FactStore()
    container = {"Config": {"Image": patroni_image(context()).name, "Labels": labels}}
    for name, fact in InstallableVersion(cluster).required_facts(CLUSTER, cluster):
        version = by_host.get(name.replace("-", "_"), running)
        if isinstance(fact, ContainersFact):
            value = dict.fromkeys(fact.names, container)
        else:
            disk = Disk("/", free) if isinstance(fact, DiskFact) else 100 * GB
            value = {SERVICE_VERSION: version, NODE_VERSION: nodes or version}.get(fact, disk)
        store.put(name, {fact.key: DOWN if version is DOWN else value})
    return Facts(store, CLUSTER)


def check(kind, settings, running=OLD, *, limit=(), **state):
    """Return the problem and the notes."""
    cluster = context(BACKUP + settings).limited_to(limit)
    requirement, facts = kind(cluster), host_facts(cluster, running, **state)
    return "\n".join(requirement.problem(facts)), "\n".join(requirement.plan_notes(facts))


def pin(version):
    return f"versions: {{pgbackrest: {version}}}\n"


@pytest.mark.parametrize(
    ("settings", "state", "pattern", "oldest"),
    [
        ("", {"running": None}, "*", OLDEST_CHOSEN),
        ("", {}, f"{OLD}-*", OLD),
        ("", {"running": None, "px_2": "2.61.0"}, "2.61.0-*", "2.61.0"),
        ("", {"running": NEW, "px_2": OLD}, f"{OLD}-*", OLD),
        ("", {"px_2": DOWN, "db_1": None}, f"{OLD}-*", OLD),
        ("", {"labels": None}, "*", OLDEST_CHOSEN),
        (UPDATE, {"running": "2.99.0", "db_3": "2.100.0"}, "*", "2.100.0"),
        (UPDATE + "versions: {postgresql: 18}\n", {}, f"{OLD}-*", OLD),
        (UPDATE + pin(OLD), {"running": NEW}, f"{OLD}-*", OLD),
        (pin(NEW) + "build: {packages: [pgbackrest=2.58.0-1.pgdg13+1]}\n", {}, "2.58.0-1.pgdg13+1", "2.58.0"),
        ("build: {packages: [pgbackrest]}\n", {}, f"{OLD}-*", OLD),
    ],
    ids=[
        "a new cluster",
        "a rebuild",
        "only the repository server has survived",
        "the repository server decides",
        "some hosts are lost",
        "an adoption",
        "an update",
        "a major upgrade",
        "a pin",
        "a pin in build.packages",
        "no pin in build.packages",
    ],
)
def test_the_versions_that_a_build_may_choose(settings, state, pattern, oldest):
    cluster = context(BACKUP + settings)
    installed = installed_versions(cluster.inventory, host_facts(cluster, **state))
    arguments = replace(pgbackrest_choice(cluster), installed=installed).build_arguments
    assert (arguments["VERSION_PATTERN"], arguments["OLDEST_VERSION"]) == (pattern, oldest)


def test_only_a_pin_is_part_of_the_images_identity():
    digests = [patroni_image(context(BACKUP + each)).inputs for each in ("", pin(OLD), pin(NEW))]
    assert len(set(digests)) == 3


def test_a_new_clusters_version_suits_every_postgresql():
    required = (each.oldest_components.get("pgbackrest", "") for each in MAJOR_VERSIONS.values())
    assert max(required) <= OLDEST_CHOSEN


@pytest.mark.parametrize("running", [None, OLD])
@pytest.mark.parametrize(
    ("settings", "key"),
    [
        (pin(TOO_OLD), "versions.pgbackrest"),
        (f"build: {{packages: [pgbackrest={TOO_OLD}-1]}}\n", "build.packages"),
    ],
)
def test_a_version_below_the_minimum_is_not_installed(settings, key, running):
    problem, _ = check(InstallableVersion, settings, running)
    assert f"{key}: kbpg needs pgBackRest 2.55.1 or newer, not {TOO_OLD}" in problem


@pytest.mark.parametrize("settings", ["", pin(OLD), pin("2.58.0"), pin("3.0.0")])
def test_any_other_version_is_installed_without_a_note(settings):
    assert check(InstallableVersion, settings, None) == ("", "")


@pytest.mark.parametrize("settings", ["", pin(TOO_OLD)])
def test_a_cluster_keeps_its_version_while_hosts_are_replaced(settings):
    assert check(InstallableVersion, settings, TOO_OLD, db_1=DOWN, db_2=None) == ("", "")


def test_an_update_announces_that_the_version_may_change():
    assert f"pgBackRest may change from {OLD} to a newer version" in check(InstallableVersion, UPDATE)[1]


@pytest.mark.parametrize("nodes", [OLD, NEW])
def test_a_change_is_announced_until_it_is_complete(nodes):
    problem, notes = check(InstallableVersion, pin(NEW), nodes=nodes)
    assert not problem
    assert f"pgBackRest changes from {OLD} to {NEW}" in notes
    assert check(InstallableVersion, pin(NEW), NEW) == ("", "")


@pytest.mark.parametrize("change", [pin(NEW), UPDATE])
def test_a_change_does_not_begin_on_a_full_disk_but_is_finished(change):
    problem, _ = check(InstallableVersion, change, free=5 * GB)
    assert "WAL could be discarded" in problem
    assert f"set versions.pgbackrest to {OLD}" in problem
    assert not check(InstallableVersion, pin(OLD), free=5 * GB)[0]
    assert not check(InstallableVersion, pin(NEW), nodes=NEW, free=5 * GB)[0]
    assert not check(InstallableVersion, change, free=7 * GB)[0]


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
    problem, _ = check(VersionChangesEverywhere, pin(NEW), limit=limit, **state)
    assert bool(problem) == refused
    if refused:
        assert f"without --host, or set versions.pgbackrest to {OLD}" in problem
        assert not check(VersionChangesEverywhere, pin(OLD), limit=limit, **state)[0]


@pytest.mark.parametrize(
    ("output", "version"), [("2.60.0-1.pgdg13+1\n", NEW), ("", None), ("2.60.0\x1b[2J\n", None)]
)
def test_only_a_version_is_taken_from_a_host(output, version):
    assert SERVICE_VERSION.parse(Output(0, output)) == version
