"""The steps as pure functions: invariants of their stages for three inventories, without real hosts."""

import functools
import json
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.fakes.certificates import placeholders
from tests.fakes.fake_host import FakeHost
from tests.fakes.health_scenario import DEBIAN
from tests.fakes.steps import ALL_STEPS

from kbpg.capabilities.backup.services import pgbackrest
from kbpg.capabilities.backup.steps import s07_backup
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import output
from kbpg.common.secret import Secret
from kbpg.credentials.model import Credentials
from kbpg.engine.context import Context
from kbpg.engine.facts import CallFact, Facts, FactStore, LocalFact, RestFact, ShellFact, SqlFact
from kbpg.engine.model import CLUSTER, CONTROLLER, Change, Impact, Placed, Stage, Status, Step
from kbpg.engine.run import Run
from kbpg.engine.transport.host import Output
from kbpg.inventory.load import load
from kbpg.inventory.types import METRICS_ROLE
from kbpg.services.data_directory import DataFact
from kbpg.services.docker import ContainersFact, ImagesFact
from kbpg.services.machine import DiskFact, Hardware, HardwareFact, SystemFact
from kbpg.services.patroni import NodeFact, NodeStatus
from kbpg.services.volumes import MissingVolumesFact
from kbpg.steps import s02_patroni
from kbpg.steps.images import patroni_image, proxy_images
from kbpg.steps.resources.container import Container, LoadedBeforeReplacement, LoadedConfiguration
from kbpg.steps.resources.files import File
from kbpg.steps.resources.firewall import rules_path
from kbpg.steps.resources.identity import RemovedFile
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.preflight.ports import PortsFact
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.system import SysctlFact

ROOT = Path(__file__).parents[3]
INVENTORIES = {
    "default": ROOT / "inventory.yaml",
    "five": ROOT / "tests/golden/five/inventory.yaml",
    "old": ROOT / "tests/golden/old/inventory.yaml",
}
FIELDS = (
    *("superuser_password", "app_password", "replication_password", "rewind_password"),
    *("pgbouncer_password", "raft_password", "rest_password"),
)
PASSWORDS = {field: f"Secret-of-the-{field.replace('_', '-')}" for field in FIELDS}
METRICS = "Secret-of-the-exporters"
GB = 1 << 30
REPOSITORY_FILES = tuple(f"repo{number}.conf" for number in range(1, 5))
EXPORTERS = {
    "kbpg-host-metrics": "monitoring/host-metrics",
    "kbpg-postgresql-metrics": "monitoring/postgresql-metrics",
    "kbpg-pgbouncer-metrics": "monitoring/pgbouncer-metrics",
}
DIRECTORIES = {
    "pgbackrest": "backup",
    "kbpg-wal-stream": "wal-stream",
    "kbpg-query-history": "query-history/etc",
    **EXPORTERS,
}
"""The directory that a container reads, where it differs from the container's name."""


def context(name: str) -> Context:
    inventory = load(INVENTORIES[name])
    users = inventory.cluster.superuser, inventory.cluster.app_user
    passwords = {field: Secret(text) for field, text in PASSWORDS.items()}
    return Context(
        inventory,
        Credentials(
            superuser=users[0],
            app_user=users[1],
            **passwords,
            roles={METRICS_ROLE: Secret(METRICS)},
            external={"BACKUP_KEY": Secret("Secret-of-the-backup-key")},
        ),
        pki=placeholders(inventory),
        capabilities=CAPABILITIES,
    )


CONTEXTS = {name: context(name) for name in INVENTORIES}


def changed(section: str, **values: object) -> Context:
    """Return the shipped inventory's context with other values in one section."""
    context = CONTEXTS["default"]
    found = getattr(context.inventory, section).model_copy(update=values)
    return replace(context, inventory=context.inventory.model_copy(update={section: found}))


@pytest.fixture(params=INVENTORIES)
def cluster(request: pytest.FixtureRequest) -> Context:
    return CONTEXTS[request.param]


def stages(cluster: Context) -> Iterator[tuple[Step, Stage]]:
    for step in ALL_STEPS:
        for stage in step.stages(cluster):
            yield step, stage


@functools.cache
def shared_items(name: str) -> tuple[Placed, ...]:
    """Return the resources of one of `CONTEXTS`, rendered once."""
    return tuple(item for _, stage in stages(CONTEXTS[name]) for item in stage.items)


def items(cluster: Context) -> list[Placed]:
    for name, shared in CONTEXTS.items():
        if cluster is shared:
            return list(shared_items(name))
    return [item for _, stage in stages(cluster) for item in stage.items]


def on_all_hosts(cluster: Context) -> Facts:
    """Return the facts of 8 GB hosts, with the kernel settings that any file depends on."""
    knowledge = FactStore()
    for item in items(cluster):
        for host, fact in item.resource.required_facts(item.place, cluster):
            if isinstance(fact, HardwareFact):
                knowledge.put(host, {fact.key: Hardware(8 * GB, 4)})
            if isinstance(fact, SystemFact):
                knowledge.put(host, {fact.key: DEBIAN})
            if isinstance(fact, SysctlFact):
                knowledge.put(host, {fact.key: dict.fromkeys(fact.names, 1)})
    return Facts(knowledge, CLUSTER)


def unused_files(cluster: Context) -> tuple[str, ...]:
    """Return the repository configurations that are only ever removed."""
    backup = cluster.inventory.backup
    return REPOSITORY_FILES[len(backup.repositories) :] if backup else ()


def files(cluster: Context) -> Iterator[tuple[str, File, str]]:
    """Yield every file's host, resource and content."""
    facts = on_all_hosts(cluster)
    for item in items(cluster):
        if isinstance(item.resource, File):
            yield (
                item.place,
                item.resource,
                item.resource.desired_content(facts.for_place(item.place)).decode(errors="replace"),
            )


# --- the list ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("adopting", [False, True])
def test_images_are_replaced_before_patroni_gets_timers_that_need_them(adopting: bool) -> None:
    titles = [stage.title for stage in s02_patroni.stages(CONTEXTS["default"], adopting=adopting)]
    assert titles.index("nodes") < titles.index("configuration")


def test_the_steps_are_in_order() -> None:
    assert [step.number for step in ALL_STEPS] == list(range(len(ALL_STEPS)))
    assert [step.label for step in ALL_STEPS] == [
        *("00 credentials", "01 prepare", "02 patroni", "03 haproxy"),
        *("04 pgbouncer", "05 pgvector", "06 diagnostics", "07 backup", "08 monitoring", "09 history"),
        *("10 logs", "11 maintenance"),
    ]
    assert all(step.summary and not step.summary.endswith(".") for step in ALL_STEPS)


def test_a_step_is_a_function_of_the_context_alone(cluster: Context) -> None:
    def shape() -> list[tuple[str, str, str, str]]:
        return [
            (s.label, stage.title, i.place, i.resource.id)
            for s, stage in stages(cluster)
            for i in stage.items
        ]

    assert shape() == shape()
    assert len(shape()) > 50


def test_stage_titles_are_unique_within_a_step(cluster: Context) -> None:
    titles = Counter((step.number, stage.title) for step, stage in stages(cluster))
    assert set(titles.values()) == {1}


def test_no_two_resources_of_a_step_share_an_id_at_a_place(cluster: Context) -> None:
    ids = Counter(
        (step.number, item.place, item.resource.id) for step, s in stages(cluster) for item in s.items
    )
    assert [each for each, count in ids.items() if count > 1] == []


def test_every_place_is_a_host_the_cluster_or_the_controller(cluster: Context) -> None:
    known = {*(host.name for host in cluster.inventory.hosts), CLUSTER, CONTROLLER}
    assert {item.place for item in items(cluster)} == known


def test_every_fact_is_read_from_a_known_host(cluster: Context) -> None:
    known = {*(host.name for host in cluster.inventory.hosts), CONTROLLER}
    for item in items(cluster):
        for place, fact in item.resource.required_facts(item.place, cluster):
            assert place in known
            assert isinstance(fact, LocalFact) == (place == CONTROLLER)
            assert isinstance(fact, ShellFact | RestFact | SqlFact | CallFact | LocalFact)


def test_facts_with_the_same_key_are_identical(cluster: Context) -> None:
    """A fact is queried once for all resources that use it, so facts with the same key on a host must be equal."""
    seen: dict[tuple[str, str], tuple[type, dict[str, object]]] = {}
    for item in items(cluster):
        for place, fact in item.resource.required_facts(item.place, cluster):
            question = (type(fact), vars(fact))
            assert seen.setdefault((place, fact.key), question) == question


def test_requirement_stages_of_each_step(cluster: Context) -> None:
    required = [(step.number, stage.unlimited) for step, stage in stages(cluster) if stage.requirement]
    # The second is for the backup key, the third for the passwords of the inventory's own roles
    key = [(0, True)] if cluster.inventory.backup else []
    own = [(0, False)] if cluster.inventory.login_roles else []
    existing_backups = [(7, False)] if cluster.inventory.repository_host else []
    version_on_every_host = existing_backups
    repository_order = [(7, False)] if cluster.inventory.backup else []
    assert required == [
        (0, True),
        *key,
        *own,
        (0, False),
        (0, True),
        (0, False),
        *[(1, False)] * 2,
        *[(2, False)] * (6 if cluster.inventory.backup else 4),  # also restores and pgBackRest's version
        *existing_backups,
        *repository_order,
        *version_on_every_host,
    ]


def test_only_changes_of_nodes_are_rolled_out_one_by_one(cluster: Context) -> None:
    rolled = [(step.number, stage.title) for step, stage in stages(cluster) if stage.rollout]
    assert rolled == [(2, "nodes"), (2, "restarts"), (3, "nodes"), (4, "nodes")]


# --- secrets -----------------------------------------------------------------------------------------


def revealed(text: str) -> list[str]:
    return [field for field, password in {**PASSWORDS, "metrics": METRICS}.items() if password in text]


def test_files_with_passwords_are_secret_and_mode_0600(cluster: Context) -> None:
    found = {(host, file.path): (file, revealed(text)) for host, file, text in files(cluster)}
    with_passwords = {where: file for where, (file, shown) in found.items() if shown}
    base = cluster.inventory.cluster.base_dir
    assert set(with_passwords) == {
        *((name, f"{base}/patroni/secrets.yml") for name in cluster.db_names),
        *((name, f"{base}/pgbouncer/userlist.txt") for name in cluster.proxy_names),
        *(
            (name, f"{base}/query-history/etc/password")
            for name in cluster.db_names
            if cluster.inventory.query_history
        ),
        *(
            (
                host.name,
                f"{base}/monitoring/{'postgresql' if host.role == 'db' else 'pgbouncer'}-metrics/{name}",
            )
            for host in cluster.inventory.hosts
            if cluster.inventory.monitoring
            for name in (["password"] if host.role == "db" else ["pgpass"])
        ),
    }
    assert all(file.secret and file.mode == 0o600 for file in with_passwords.values())
    secret = {where for where, (file, _) in found.items() if file.secret} - set(with_passwords)
    assert {path.rsplit("/", 1)[1] for _, path in secret} == {
        "node.zip",
        *("server.key", "server.pem"),
        # The configurations hold the backup key; the zip file has no diff to show
        *(["pgbackrest.conf", *REPOSITORY_FILES, "agent.zip"] if cluster.inventory.backup else []),
    }
    assert all(
        found[where][0].mode == 0o600 for where in secret if not where[1].endswith(unused_files(cluster))
    )


def test_each_file_has_only_the_passwords_its_service_needs(cluster: Context) -> None:
    for _, file, text in files(cluster):
        if file.path.endswith("/secrets.yml"):
            unneeded = {"app_password", "pgbouncer_password"}
        elif file.path.endswith("/userlist.txt"):
            unneeded = {
                "raft_password",
                "rest_password",
                "replication_password",
                "rewind_password",
                "metrics",
            }
        elif file.path.endswith(("/password", "/pgpass")):
            unneeded = set(PASSWORDS)
        else:
            unneeded = {*PASSWORDS, "metrics"}
        assert not unneeded & set(revealed(text))


def test_no_command_that_starts_a_container_holds_a_password(cluster: Context) -> None:
    specs = [item.resource.spec for item in items(cluster) if isinstance(item.resource, Container)]
    backup = ["pgbackrest"] if cluster.inventory.backup else []
    backup += ["kbpg-wal-stream"] if cluster.inventory.backup and cluster.inventory.backup.stream_wal else []
    exporters = EXPORTERS if cluster.inventory.monitoring else ()
    history = ["kbpg-query-history"] if cluster.inventory.query_history else []
    assert {spec.name for spec in specs} == {"patroni", "haproxy", "pgbouncer", *backup, *exporters, *history}
    for spec in specs:
        assert revealed(json.dumps(spec.docker_run_command())) == []
        assert not any(word.startswith(("--env", "-e")) for word in spec.docker_run_command())


def test_no_image_holds_a_password(cluster: Context) -> None:
    images = [item.resource for item in items(cluster) if isinstance(item.resource, Images)]
    specs = {spec.name: spec for resource in images for spec in resource.specs}
    assert len(specs) == (4 if cluster.inventory.monitoring else 3)
    for spec in specs.values():
        assert revealed(json.dumps(spec.build_command())) == []
        if cluster is not CONTEXTS["old"]:  # whose certificates and wheels are not there
            assert revealed(spec.build_context_tar().decode(errors="replace")) == []


def test_no_resource_id_or_fact_contains_a_password(cluster: Context) -> None:
    for item in items(cluster):
        asked = [fact for _, fact in item.resource.required_facts(item.place, cluster)]
        scripts = [fact.script for fact in asked if isinstance(fact, ShellFact)]
        queries = [fact.query for fact in asked if isinstance(fact, SqlFact)]
        shown = [item.resource.id, *(fact.key for fact in asked), *map(repr, asked), *scripts, *queries]
        assert revealed("\n".join(shown)) == []


# --- containers and what they read -------------------------------------------------------------------


def test_containers_mount_only_directories_that_kbpg_creates(cluster: Context) -> None:
    made = {(item.place, item.resource.id.removeprefix("directory:")) for item in items(cluster)}
    for item in items(cluster):
        if isinstance(item.resource, Container):
            sources = {mount.split(":")[0] for mount in item.resource.spec.mounts}
            if item.resource.spec.name == "kbpg-host-metrics":
                sources.remove("/")  # how full each disk is
            assert sources
            assert {(item.place, source) for source in sources} <= made


def test_inventory_mounts_apply_only_to_patroni_and_are_not_created() -> None:
    wanted = changed("postgresql", mounts=("/srv/backup",))
    for item in items(wanted):
        if isinstance(item.resource, Container):
            patroni = item.resource.spec.name == "patroni"
            assert ("/srv/backup:/srv/backup:rw" in item.resource.spec.mounts) == patroni
    assert not any("/srv/backup" in item.resource.id for item in items(wanted))


def test_the_inventorys_packages_are_in_patronis_image_alone() -> None:
    def digests(wanted: Context) -> list[str]:
        return [spec.inputs for spec in (patroni_image(wanted), *proxy_images(wanted))]

    plain, more = CONTEXTS["default"], changed("build", packages=("jq",))
    assert [one == other for one, other in zip(digests(plain), digests(more), strict=True)] == [
        False,
        True,
        True,
    ]
    assert (
        b"install -y --no-install-recommends ca-certificates zstd jq "
        in patroni_image(more).build_context_tar()
    )
    assert b"jq" not in patroni_image(plain).build_context_tar()


def test_files_are_written_before_their_container_starts(cluster: Context) -> None:
    """The order is file, container, reload, so that a new container has read the new files."""
    placed = items(cluster)
    order = {(item.place, item.resource.id): number for number, item in enumerate(placed)}
    for item in placed:
        if isinstance(item.resource, LoadedConfiguration) and not isinstance(
            item.resource, LoadedBeforeReplacement
        ):
            name = item.resource.config.container
            directory = f"{cluster.inventory.cluster.base_dir}/{DIRECTORIES.get(name, name)}/"
            read = [i for i in placed if isinstance(i.resource, File) and i.place == item.place]
            files = [order[i.place, i.resource.id] for i in read if directory in i.resource.id]
            container = order[item.place, f"container:{name}"]
            assert files
            assert max(files) < container < order[item.place, item.resource.id]


def test_patroni_reloads_before_any_node_is_replaced(cluster: Context) -> None:
    """Its pg_hba must admit new hosts before they clone it, which is before its own container is replaced."""
    titles = [each.title for step, each in stages(cluster) if step.number == 2]
    assert titles.index("files") < titles.index("reload before restart") < titles.index("nodes")
    ahead = [item.place for item in items(cluster) if isinstance(item.resource, LoadedBeforeReplacement)]
    assert ahead == list(cluster.db_names)


def test_every_container_has_a_marker_that_its_files_remove(cluster: Context) -> None:
    for item in items(cluster):
        if isinstance(item.resource, Container):
            marker = item.resource.config.marker
            name = item.resource.spec.name
            path = f"{cluster.inventory.cluster.base_dir}/{DIRECTORIES.get(name, name)}/"
            mine = [
                i.resource for i in items(cluster) if i.place == item.place and isinstance(i.resource, File)
            ]
            reloaded = [f for f in mine if f.path.startswith(path) and not f.path.endswith("bootstrap.yml")]
            assert reloaded
            if name == "pgbackrest" and item.place in cluster.db_names:
                continue  # see the next test
            loaded = [file for file in reloaded if file.marker or name != "pgbackrest"]
            if name == "kbpg-wal-stream":  # the script's revision is in the marker's digest instead
                assert loaded.pop().path == f"{path}stream.py"
            assert {file.marker for file in loaded} == {marker}


def test_only_new_code_restarts_the_backup_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    def agents(given: Context) -> list[object]:
        placed = [item for stage in s07_backup.stages(given) for item in stage.items]
        return [
            i.resource.spec for i in placed if i.place in given.db_names and isinstance(i.resource, Container)
        ]

    before = agents(CONTEXTS["default"])
    assert agents(changed("backup", disk_reserve=20)) == before
    monkeypatch.setattr(pgbackrest, "agent_zip", lambda: b"new code")
    assert agents(CONTEXTS["default"]) != before


def test_only_the_first_db_host_can_bootstrap(cluster: Context) -> None:
    able = [host for host, file, text in files(cluster) if "\nbootstrap:" in f"\n{text}"]
    assert able == [cluster.inventory.db[0].name]


def test_bootstrap_file_is_removed_after_the_cluster_is_recorded(cluster: Context) -> None:
    titles = [stage.title for step, stage in stages(cluster) if step.number == 2]
    assert titles.index("files") < titles.index("identity") < titles.index("finish bootstrap")
    removed = [(i.place, i.resource.id) for i in items(cluster) if isinstance(i.resource, RemovedFile)]
    path = f"{cluster.inventory.cluster.base_dir}/patroni/bootstrap.yml"
    assert [each for each in removed if "bootstrap" in each[1]] == [
        (cluster.inventory.db[0].name, f"removed:{path}")
    ]
    assert f"file:{path}" in {item.resource.id for item in items(cluster)}


def test_raft_addresses_are_part_of_each_container_spec(cluster: Context) -> None:
    """Patroni reads them only at startup. Each node's spec is different, and depends on all members."""
    specs = {
        item.place: item.resource.spec
        for item in items(cluster)
        if isinstance(item.resource, Container) and item.resource.spec.name == "patroni"
    }
    assert set(specs) == set(cluster.db_names)
    assert len({spec.restart_for for spec in specs.values()}) == len(specs)
    assert {spec.inputs for spec in specs.values()} == {next(iter(specs.values())).inputs}


def test_every_wait_has_a_deadline(cluster: Context) -> None:
    probes = [item.resource for item in items(cluster) if isinstance(item.resource, Probe)]
    assert len(probes) > 8
    assert all(0 <= probe._deadline <= 180 for probe in probes)


# --- plans of bare and of broken hosts ---------------------------------------------------------------


def bare(host: FakeHost, question: ShellFact[object]) -> Output:
    """Return the facts of an empty host: no files, no directories and no Docker."""
    if isinstance(question, ContainersFact | ImagesFact):
        return Output(45, "")
    if isinstance(question, HardwareFact):
        return Output(0, f"{8 * GB}\n4\n")
    if isinstance(question, SystemFact):
        return Output(
            0, "id=debian\nmachine=x86_64\napt=yes\nhard=1048576\nnr_open=1048576\ncapabilities=2000000\n"
        )
    if isinstance(question, DiskFact):
        return Output(0, "/\n5000000 4096 100000 100000 ext4\n")
    if isinstance(question, MissingVolumesFact):
        return Output(0, "\n".join([*question.paths, "--- kbpg", "", "--- kbpg", ""]))
    if isinstance(question, PortsFact | DataFact):
        return Output(0, "")
    if question.key == "date":
        return Output(0, f"{time.time():.9f}\n")
    if isinstance(question, SysctlFact):
        return Output(0, "".join(f"{name.replace('.', '/')}:1\n" for name in question.names))
    return Output(44, "")


def plan(cluster: Context, answer: object) -> Run:
    hosts = {
        host.name: FakeHost(host.name, host.address, answers={object: answer})  # type: ignore[dict-item]
        for host in cluster.inventory.hosts
    }
    controller = FakeHost(CONTROLLER, answers={object: bare})
    controller.programs["docker"] = lambda *_: Output(127, "", "not found")
    run = Run(cluster, hosts, controller)
    run.plan(ALL_STEPS)
    assert all(host.journal == [] for host in hosts.values())
    return run


def test_a_plan_of_bare_hosts_raises_nothing_and_shows_no_password(cluster: Context) -> None:
    outcomes = plan(cluster, bare).report.outcomes
    found = {(o.place, o.resource): o for o in outcomes if o.step.number < 6}
    assert {o.status for o in outcomes if o.resource == "preflight"} == {Status.OK}
    first = cluster.db_names[0]
    assert found[first, "container:patroni"].status is Status.DIFFERS
    assert found[first, "container:patroni"].lines == ("create",)
    assert found[CLUSTER, "patroni:config"].lines == ("not known yet: there is no primary",)
    assert found[CONTROLLER, "image:patroni"].status is Status.DIFFERS
    lines = [(outcome.resource, line) for outcome in outcomes for line in outcome.lines]
    assert revealed("\n".join(line for _, line in lines)) == []
    assert [each for each in lines if "unexpected " in each[1]] == []


def test_a_bare_hosts_files_are_created_without_any_impact(cluster: Context) -> None:
    outcomes = plan(cluster, bare).report.outcomes
    never = f"file:{rules_path(cluster.inventory)}" if cluster.inventory.prepare.firewall == "off" else ""
    no_record = f"file:{cluster.inventory.cluster.base_dir}/kbpg/consensus.json"  # Raft needs none
    files = [o for o in outcomes if o.resource.startswith("file:") and o.place != CONTROLLER]
    created = [
        o
        for o in files
        if o.resource not in (never, no_record) and not o.resource.endswith(unused_files(cluster))
    ]
    assert created
    assert {(o.status, int(o.impact)) for o in created} == {(Status.DIFFERS, 0)}
    assert {o.lines for o in created if not o.resource.endswith("direct.limit")} == {("create",)}


def test_plan_of_unreachable_hosts_is_all_unknown(cluster: Context) -> None:
    run = Run(cluster, {}, FakeHost(CONTROLLER))
    report = run.plan(ALL_STEPS)
    # an unresponsive node does not report that it is paused
    quiet = (CLUSTER, CONTROLLER), "patroni:pause"
    hosts = [o for o in report.outcomes if o.place not in quiet[0] and o.resource != quiet[1]]
    assert {o.status for o in hosts} <= {Status.UNKNOWN, Status.FAILED}
    assert not any("unexpected" in line for o in report.outcomes for line in o.lines)


texts = st.text(max_size=20) | st.sampled_from(
    ["[]", "{}", "[{}]", "0:0 644\nabc  -\n", "1\n2\n3", "=\n", ":", "null"]
)


@settings(max_examples=25, deadline=None)
@example(0, "0", "five")
@given(st.sampled_from([0, 1, 44, 45, 46, 127]), texts, st.sampled_from(["five", "old"]))
def test_no_host_output_crashes_a_plan(status: int, text: str, name: str) -> None:
    """Every parser gets every output. Whatever it cannot parse is unknown, with a reason."""
    run = plan(CONTEXTS[name], lambda host, question: Output(status, text, "trouble"))
    outcomes = run.report.outcomes
    assert len(outcomes) == len(items(CONTEXTS[name]))
    assert all(outcome.lines for outcome in outcomes if outcome.status is not Status.OK)


@pytest.mark.parametrize(
    ("role", "impact"), [("primary", Impact.SWITCHOVER), ("replica", Impact.RESTART), ("", Impact.RESTART)]
)
def test_primary_is_replaced_after_a_switchover(role: str, impact: Impact) -> None:
    cluster = CONTEXTS["default"]
    place, container = next(
        (i.place, i.resource) for i in items(cluster) if i.resource.id == "container:patroni"
    )
    assert isinstance(container, Container)
    knowledge = FactStore()
    if role:
        status = NodeStatus("running", role, 1, "4.1.5", "7", False, False, False, ())
        knowledge.put(place, {NodeFact(cluster.inventory.ports.patroni).key: status})
    facts = Facts(knowledge, place)
    wanted = container.spec.expected_state()
    assert container.impact(Change({**wanted, "image": "other"}, wanted), facts) is impact
    assert container.impact(Change({**wanted, "status": "exited"}, wanted), facts) is Impact.NONE


def test_the_plan_of_a_first_installation_has_one_line_per_step() -> None:
    cluster = CONTEXTS["default"]
    report = plan(cluster, bare).report
    assert output.is_first_installation(report, cluster)
    lines = [line.text for line in output.format_first_installation_plan(report)]
    enabled = [step for step in ALL_STEPS if step.name not in ("logs", "maintenance")]
    assert [line[:2] for line in lines if line[:2].isdigit()] == [f"{step.number:02}" for step in enabled]
    assert len(lines) < 20

    [own, *_] = (each for each in report.outcomes if each.resource == "directory:/opt/keybuzz/kbpg")
    report.outcomes.append(replace(own, status=Status.OK, lines=()))
    assert not output.is_first_installation(report, cluster)
