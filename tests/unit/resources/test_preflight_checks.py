"""Every preflight check, and the message that it reports."""

from dataclasses import replace
from typing import Any

import pytest
from tests.fakes.certificates import placeholders

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.credentials.model import generate
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, NotKnown
from kbpg.engine.model import Placed, Status
from kbpg.inventory.hosts import Host
from kbpg.inventory.load import parse
from kbpg.services.connectivity import ConnectivityFact
from kbpg.services.data_directory import (
    DataState,
    Ownership,
    check_data_ownership,
    describe_identifier_mismatch,
    is_own_data_with_bad_pg_control,
)
from kbpg.services.files import FileState
from kbpg.services.machine import ClockOffset, Disk, DockerDaemon, Hardware, System, parse_docker_version
from kbpg.services.volumes import MissingVolumesFact
from kbpg.steps.resources.firewall import LoadedRules
from kbpg.steps.resources.preflight.ports import (
    ListeningSocket,
    PortsInUse,
    RequiredPort,
    find_port_conflicts,
)
from kbpg.steps.resources.preflight.resource import Preflight
from kbpg.steps.resources.preflight.system import excessive_clock_skew
from kbpg.steps.s01_prepare import host_requirements

HOSTS = """
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
"""
GB = 1 << 30
DEBIAN = System("debian", "", "Debian 13", "x86_64", True, "26.1.5", "", "chronyd", 1_048_576)
ROCKY = replace(DEBIAN, id="rocky", like="rhel", name="Rocky Linux 9", apt=False)
ROOM = Disk("/opt", 50 * GB, 1_000_000, "ext2/ext3")
BASE = "/opt/keybuzz"
DATA = f"data:{BASE}/postgres/data"
DISK = f"disk:{BASE}/postgres/data"
RECORD = f"file:{BASE}/kbpg/cluster.json"
PGDATA = f"{BASE}/postgres/data/pgdata"
MINE = DataState(PGDATA, True, "16", "111", modified=1_795_439_318)
PG_PORTS = "ports:5432,7000,8008"
PROXY_PORTS = "ports:5432,5433,6432,8404"


def context(settings: str = "") -> Context:
    inventory = parse(f"cluster: {{name: kb}}\n{settings}{HOSTS}", "i.yaml")
    return Context(
        inventory, generate("kb_admin", "kb_app"), pki=placeholders(inventory), capabilities=CAPABILITIES
    )


def record(cluster: str = "kb", identifier: str = "111") -> FileState:
    text = f'{{"cluster": "{cluster}", "system_identifier": "{identifier}"}}\n'
    return FileState("0:0", 0o600, "", text)


def healthy(host: Host) -> dict[str, Any]:
    db = host.role == "db"
    own = PortsInUse((), frozenset({"127.0.0.1", host.address}))
    return {
        "system": DEBIAN,
        "firewall": LoadedRules(),
        "clock": ClockOffset(0.001, 0.01),
        "hardware": Hardware(8 * GB, 4),
        f"disk:{BASE}": ROOM,
        DISK: ROOM,
        PG_PORTS if db else PROXY_PORTS: own,
        "containers:patroni" if db else "containers:haproxy,pgbouncer": {},
        DATA: DataState(PGDATA, present=False),
        RECORD: None,
    }


def run_preflight(host: str, settings: str = "", **changed: dict[str, Any]) -> Comparison:
    """`changed` overrides facts by host (`db_1`) and key."""
    ctx = context(settings)
    knowledge = FactStore()
    for each in ctx.inventory.hosts:
        knowledge.put(each.name, {MissingVolumesFact(host_requirements(ctx, each).paths).key: {}})
        knowledge.put(each.name, healthy(each) | changed.get(each.name.replace("-", "_"), {}))
    resource = Preflight(ctx, ctx.inventory.host(host), host_requirements(ctx, ctx.inventory.host(host)))
    found = compare(Placed(host, resource), Facts(knowledge, host))
    assert found.status in (Status.OK, Status.DIFFERS)
    return found


def lines(host: str, settings: str = "", **changed: dict[str, Any]) -> list[str]:
    """Return the problems of `host`, without the notes of a preflight that passes."""
    found = run_preflight(host, settings, **changed)
    return list(found.lines) if found.status is Status.DIFFERS else []


@pytest.mark.parametrize("host", ["db-1", "db-2", "px-1"])
def test_healthy_hosts_have_no_problems(host: str) -> None:
    assert run_preflight(host).lines == ()


def test_all_problems_are_reported_together() -> None:
    said = lines(
        "db-1",
        db_1={
            "system": replace(DEBIAN, docker="silent", docker_error="permission denied"),
            "hardware": Hardware(200 << 20, 1),
            DISK: replace(ROOM, free=GB),
            DATA: MINE,
        },
    )
    names = [line.split(":")[0] for line in said if not line.startswith(" ")]
    assert names == ["docker", "memory", "disk", "data"]
    assert sum(line.startswith("  hint: ") for line in said) == len(names)


@pytest.mark.parametrize(
    ("kind", "what"), [("podman", "podman-docker"), ("snap", "snap remove docker"), ("rootless", "uninstall")]
)
def test_unsupported_docker_variant_is_reported(kind: str, what: str) -> None:
    said = lines("px-1", px_1={"system": replace(DEBIAN, daemon=DockerDaemon(kind))})
    assert said[0].lower().startswith("docker: ")
    assert kind in said[0].lower()
    assert len(said) == 2
    assert what in said[1]


def test_user_namespace_remapping_is_accepted() -> None:
    """Every container uses the host's user namespace (`--userns=host`)."""
    assert (
        lines("px-1", px_1={"system": replace(DEBIAN, daemon=DockerDaemon(security=frozenset({"userns"})))})
        == []
    )


def test_unreachable_host_is_reported_once() -> None:
    gone = NotKnown("db-1 is not connected")
    said = lines("db-1", db_1=dict.fromkeys(healthy(context().inventory.db[0]), gone))
    assert said[0] == "host: could not be checked: db-1 is not connected"
    assert len(said) == 2


def test_unreadable_fact_is_a_problem() -> None:
    assert lines("db-1", db_1={"clock": NotKnown("no date")})[0] == "clock: could not be checked: no date"


@pytest.mark.parametrize("other", [{"system": NotKnown("-"), "clock": NotKnown("-"), DATA: NotKnown("-")}])
def test_unreachable_host_does_not_fail_the_others(other: dict[str, Any]) -> None:
    assert lines("db-2", db_1=other) == []


def one(host: str, settings: str = "", **changed: dict[str, Any]) -> str:
    """Return the only problem."""
    said = [line for line in lines(host, settings, **changed) if not line.startswith(" ")]
    assert len(said) <= 1, said
    return said[0] if said else ""


@pytest.mark.parametrize(
    ("settings", "system", "said"),
    [
        ("", DEBIAN, ""),
        ("", replace(DEBIAN, docker="missing"), ""),
        ("", replace(ROCKY), ""),
        ("", replace(DEBIAN, docker="20.10.5+dfsg1"), ""),
        (
            "",
            replace(DEBIAN, docker="19.03.8"),
            "docker: Docker 19.03.8 is too old, 20.10 or newer is required",
        ),
        (
            "",
            replace(ROCKY, docker="missing"),
            "system: Rocky Linux 9 has no Docker, and kbpg can install it only on Debian and Ubuntu",
        ),
        (
            "prepare: {install_docker: false}\n",
            replace(DEBIAN, docker="missing"),
            "docker: Docker is not installed, and prepare.install_docker is false",
        ),
        (
            "",
            replace(ROCKY, time_service=""),
            "time service: none of chrony, ntpd and systemd-timesyncd is running, "
            "and kbpg cannot install one on Rocky Linux 9",
        ),
        ("prepare: {clock: report}\n", replace(ROCKY, time_service=""), ""),
        ("", replace(DEBIAN, time_service=""), ""),
        (
            "",
            replace(DEBIAN, machine="armv7l"),
            "architecture: armv7l is not supported, expected x86_64 or aarch64",
        ),
        (
            "",
            replace(DEBIAN, machine="aarch64"),
            "architecture: this host is aarch64, but db-1 is x86_64: all hosts must have the same architecture",
        ),
    ],
)
def test_system_and_docker(settings: str, system: System, said: str) -> None:
    assert one("db-2", settings, db_2={"system": system}) == said


@pytest.mark.parametrize(
    ("text", "parts"), [("26.1.5+dfsg1", (26, 1)), ("20.10.24", (20, 10)), ("dev", (0, 0)), ("", (0, 0))]
)
def test_versions_of_docker(text: str, parts: tuple[int, int]) -> None:
    assert parse_docker_version(text) == parts


@pytest.mark.parametrize(
    ("settings", "memory", "said"),
    [
        ("", 470 << 20, ""),
        ("", 400 << 20, "memory: the host has 400MB of memory, at least 512 MB is required"),
        ("postgresql: {memory: 8GB}\n", int(7.7 * GB), ""),
        (
            "postgresql: {memory: 8GB}\n",
            7 * GB,
            "memory: the host has 7GB of memory, but postgresql.memory is 8GB",
        ),
    ],
)
def test_memory(settings: str, memory: int, said: str) -> None:
    assert one("db-1", settings, db_1={"hardware": Hardware(memory, 2)}) == said


def test_proxies_need_no_memory_for_postgresql() -> None:
    assert one("px-1", "postgresql: {memory: 8GB}\n", px_1={"hardware": Hardware(GB, 1)}) == ""


@pytest.mark.parametrize(
    ("disk", "said"),
    [
        (replace(ROOM, free=5 * GB), ""),
        (replace(ROOM, inodes=None), ""),
        (replace(ROOM, free=5 * GB - 1), "disk: 5.0 GB free at /opt, 5GB required"),
        (replace(ROOM, free=0), "disk: 0 bytes free at /opt, 5GB required"),
        (replace(ROOM, inodes=10), "disk: 10 inodes free at /opt, 20000 required"),
        (replace(ROOM, read_only=True), "disk: /opt is mounted read-only"),
        (
            replace(ROOM, kind="tmpfs"),
            "disk: /opt is a tmpfs, so its data would not survive a reboot",
        ),
        (
            Disk("/opt", broken="/opt"),
            f"disk: /opt is neither a directory nor a link to one, but is needed for {BASE}/postgres/data",
        ),
    ],
)
def test_disk(disk: Disk, said: str) -> None:
    assert one("db-1", db_1={DISK: disk}) == said


def test_mounted_directories_must_exist() -> None:
    """Docker would create them, owned by root and on the local disk, where a network mount was intended."""
    settings = "postgresql: {mounts: [/srv/wal, /srv/backup]}\n"
    wal, backup = "directory:/srv/wal", "directory:/srv/backup"
    there = ("999:999", 0o700)
    assert one("db-1", settings, db_1={wal: there, backup: there}) == ""
    assert one("db-1", settings, db_1={wal: there, backup: None}) == (
        "mounts: missing directory for postgresql.mounts or backup: /srv/backup"
    )
    assert one("px-1", settings) == ""


def test_minimum_disk_from_the_inventory_applies() -> None:
    assert one("px-1", "prepare: {minimum_disk: 100GB}\n") == "disk: 50GB free at /opt, 100GB required"


@pytest.mark.parametrize(
    ("host", "disk", "free", "born", "said"),
    [
        ("db-1", DISK, 300 << 20, ("db_1", "db_2"), ""),
        ("db-1", DISK, 255 << 20, ("db_1", "db_2"), "disk: 255MB free at /opt, 256MB required"),
        ("px-1", f"disk:{BASE}", 300 << 20, ("db_2", "db_3"), ""),
        # new in an initialized cluster
        ("db-1", DISK, 300 << 20, ("db_2", "db_3"), "disk: 300MB free at /opt, 5GB required"),
    ],
)
def test_existing_cluster_needs_less_free_disk_space(
    host: str, disk: str, free: int, born: tuple[str, ...], said: str
) -> None:
    changed: dict[str, dict[str, Any]] = {name: {RECORD: record(), DATA: MINE} for name in born}
    changed.setdefault(host.replace("-", "_"), {})[disk] = replace(ROOM, free=free)
    assert one(host, **changed) == said


def test_claimed_host_needs_the_full_disk_minimum() -> None:
    claimed = {RECORD: record(identifier=""), DISK: replace(ROOM, free=GB)}
    assert one("db-1", db_1=claimed) == "disk: 1GB free at /opt, 5GB required"


def test_tmpfs_is_accepted_for_proxies_and_existing_data() -> None:
    tmpfs = replace(ROOM, kind="tmpfs")
    assert one("px-1", px_1={f"disk:{BASE}": tmpfs}) == ""
    mine = {DATA: MINE, RECORD: record()}
    assert one("db-1", db_1={DISK: tmpfs, **mine}, db_2=mine) == ""


def test_open_files() -> None:
    few = {"system": replace(DEBIAN, open_files=10_000)}
    assert (
        one("px-1", px_1=few)
        == "open files: containers can open at most 10000 files; required: 10200 for HAProxy"
    )
    assert one("px-1", "haproxy: {max_connections: 1000}\n", px_1=few) == ""
    assert one("db-1", db_1=few) == ""


def test_an_address_that_the_host_does_not_have() -> None:
    said = one("db-1", db_1={PG_PORTS: PortsInUse((), frozenset({"127.0.0.1", "192.168.1.5"}))})
    assert said == (
        "address: 10.0.0.120 is not assigned to any interface; the host's addresses are: 192.168.1.5"
    )


# --- ports -------------------------------------------------------------------------------------------

NEEDED = RequiredPort(5432, "PostgreSQL", "patroni", ("10.0.0.120", "127.0.0.1"))
ID = "ab" * 32


def taken(listener: ListeningSocket, containers: dict[str, Any] | None = None) -> list[str]:
    return find_port_conflicts([NEEDED], PortsInUse((listener,)), containers or {})


@pytest.mark.parametrize(
    ("address", "collides"),
    [
        ("0.0.0.0", True),
        ("*", True),
        ("10.0.0.120", True),
        ("127.0.0.1", True),
        ("[::]", False),
        ("10.0.0.121", False),
        ("127.0.0.53", False),
    ],
)
def test_only_listeners_on_required_addresses_conflict(address: str, collides: bool) -> None:
    assert bool(taken(ListeningSocket(address, 5432, "postgres", 5))) is collides


def test_port_conflict_names_the_process() -> None:
    assert taken(ListeningSocket("*", 5432, "postgres", 814)) == [
        "5432 (PostgreSQL) is in use on * by postgres (pid 814)"
    ]
    inside = ListeningSocket("*", 5432, "postgres", 814, ("cd" * 32,))
    assert taken(inside)[0].endswith("by postgres (pid 814) in container cdcdcdcdcdcd")


def test_only_kbpgs_container_may_use_the_port() -> None:
    own = {"patroni": {"Id": ID, "State": {"Status": "running"}}}
    listener = ListeningSocket("10.0.0.120", 5432, "postgres", 814, (ID,))
    assert taken(listener, own) == []
    assert taken(listener, {"other": own["patroni"]}) != []
    assert taken(replace(listener, containers=("cd" * 32,)), own) != []
    assert taken(replace(listener, containers=()), own) != []


def test_unknown_listener_is_accepted_while_kbpgs_container_runs() -> None:
    nobody = ListeningSocket("10.0.0.120", 5432)
    own = {"patroni": {"Id": ID, "State": {"Status": "running"}}}
    assert taken(nobody, own) == []
    own["patroni"]["State"] = {"Status": "exited"}
    assert taken(nobody, own) == ["5432 (PostgreSQL) is in use on 10.0.0.120 by an unknown process"]


def test_several_ports_are_all_listed() -> None:
    found = PortsInUse(
        (ListeningSocket("*", 5432, "postgres", 5), ListeningSocket("*", 6432, "pgbouncer", 6)),
        frozenset({"10.0.0.11"}),
    )
    assert lines("px-1", px_1={PROXY_PORTS: found})[:3] == [
        "ports: 2 required ports are in use",
        "  5432 (HAProxy to the primary) is in use on * by postgres (pid 5)",
        "  6432 (PgBouncer) is in use on * by pgbouncer (pid 6)",
    ]


# --- clock -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("offsets", "limit", "away"),
    [
        ([0.0, 0.0, 0.0], 0.5, {}),
        ([100.0, 100.1, 99.9], 0.5, {}),  # the controller's own clock does not matter
        ([0.0, 0.0, 2.0], 0.5, {2: 2.0}),
        ([0.0, 0.0, -3.0, 0.1, 2.0], 0.5, {2: -3.0, 4: 2.0}),
        ([-0.4, 0.0, 0.4], 0.5, {0: -0.4, 2: 0.4}),
        ([0.0, 0.51], 0.5, {}),  # within the measurement error
        ([0.0, 0.6], 0.5, {0: -0.3, 1: 0.3}),
        ([0.0], 0.5, {}),
    ],
)
def test_skew_is_reported_for_the_outlying_clock(
    offsets: list[float], limit: float, away: dict[int, float]
) -> None:
    hosts = {str(i): ClockOffset(seconds, 0.01) for i, seconds in enumerate(offsets)}
    found = {i: excessive_clock_skew(str(i), hosts, limit) for i in range(len(offsets))}
    assert {i: pytest.approx(each) for i, each in found.items() if each is not None} == away


def test_uncertain_clock_reading_reports_no_skew() -> None:
    hosts = {"a": ClockOffset(0.0, 0.01), "b": ClockOffset(0.0, 0.01), "c": ClockOffset(0.9, 0.5)}
    assert excessive_clock_skew("c", hosts, 0.5) is None


def test_clock_skew_message() -> None:
    said = one("db-2", db_2={"clock": ClockOffset(-1.5, 0.01)})
    assert said == "clock: 1.501 s behind the other hosts, at most 0.5 s is allowed"
    assert one("px-1", db_2={"clock": ClockOffset(-1.5, 0.01)}) == ""


# --- data --------------------------------------------------------------------------------------------

KB = Ownership("kb", "111")


@pytest.mark.parametrize(
    ("data", "owner", "why"),
    [
        (DataState(PGDATA, False), Ownership(), None),
        (DataState(PGDATA, False), KB, None),
        (MINE, KB, None),
        (MINE, Ownership("kb", ""), None),  # claimed, then initialized
        (replace(MINE, system_identifier=""), KB, None),  # a clone in progress
        (MINE, Ownership(), "kbpg has no record of it"),
        (MINE, Ownership("kb", "222"), "this host's ownership record has system identifier 222"),
        (MINE, Ownership("shop", "111"), "belongs to cluster shop, not kb"),
        (DataState(PGDATA, False), Ownership("shop", ""), "belongs to cluster shop, not kb"),
        (replace(MINE, system_identifier="", readable=False), KB, "global/pg_control cannot be read"),
        (replace(MINE, version="15"), KB, "the inventory specifies PostgreSQL 16"),
        (replace(MINE, path=f"{BASE}/postgres/data"), KB, "where kbpg never stores data"),
        (DataState(PGDATA, True), Ownership(), "files without a PG_VERSION"),
    ],
)
def test_data_ownership(data: DataState, owner: Ownership, why: str | None) -> None:
    found = check_data_ownership(data, owner, "kb", 16)
    assert (found is None) == (why is None)
    assert (why or "") in (found or "")


BROKEN = replace(MINE, system_identifier="", readable=False)


@pytest.mark.parametrize(
    ("data", "owner", "is_damaged"),
    [
        (BROKEN, KB, True),
        (MINE, KB, False),
        (replace(MINE, system_identifier=""), KB, False),  # a clone in progress
        (BROKEN, Ownership(), False),
        (BROKEN, Ownership("kb", ""), False),  # claimed, but the origin of the data is unknown
        (BROKEN, Ownership("shop", "111"), False),
        (replace(BROKEN, present=False), KB, False),
        (replace(BROKEN, version="15"), KB, False),
        (replace(BROKEN, path=f"{BASE}/postgres/data"), KB, False),
    ],
)
def test_bad_pg_control_counts_as_own_data_only_with_a_matching_record(
    data: DataState, owner: Ownership, is_damaged: bool
) -> None:
    assert is_own_data_with_bad_pg_control(data, owner, "kb", 16) is is_damaged


def test_foreign_data_is_reported_with_inspection_commands() -> None:
    assert lines("db-1", db_1={DATA: MINE}) == [
        f"data: PostgreSQL 16 data in {PGDATA} (system identifier 111, last modified 2026-11-23 13:08 UTC), "
        "and kbpg has no record of it",
        "  to inspect it without changing it, run on the host:",
        f"    sudo ls -la {PGDATA}",
        f"    sudo docker run --rm --network none --user 0 -v {PGDATA}:/data:ro --entrypoint pg_controldata "
        "pgvector/pgvector:0.8.7-pg16-trixie /data",
        "  hint: kbpg will not touch this data: move it elsewhere, or choose another cluster.base_dir",
    ]


def test_the_clusters_own_data_is_not_to_be_moved_away() -> None:
    assert "set cluster.name: shop" in "".join(lines("db-1", db_1={DATA: MINE, RECORD: record("shop")}))
    damaged = {DATA: BROKEN, RECORD: record()}
    hint = lines("db-1", db_1=damaged)[-1]
    assert "move it" not in hint
    assert "the inventory has no backups to restore" in hint


def test_data_outside_pgdata_points_to_the_preparation_for_adoption() -> None:
    outside = replace(MINE, path=f"{BASE}/postgres/data")
    assert "docs/adopting.md#prepare-the-cluster" in lines("db-1", db_1={DATA: outside})[-1]
    assert "adopt" not in "".join(lines("db-1", db_1={DATA: outside, RECORD: record()}))


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '{"cluster": null}'])
def test_invalid_record_gives_no_ownership(text: str) -> None:
    assert Ownership.from_record(text) == Ownership()


def ids(*each: str) -> dict[str, frozenset[str]]:
    return {f"db-{i}": frozenset(filter(None, text.split())) for i, text in enumerate(each, 1)}


@pytest.mark.parametrize(
    ("identifiers", "odd"),
    [
        (ids("", "", ""), []),
        (ids("1", "", ""), []),
        (ids("1", "1", "1"), []),
        (ids("1", "1", "2"), ["db-3"]),
        (ids("1", "2", ""), ["db-1", "db-2"]),
        (ids("1", "2", "3"), ["db-1", "db-2", "db-3"]),
        (ids("1", "1", "1 2"), ["db-3"]),
        (ids("1 2", "", ""), []),  # `data` reports the record and the data of one host
    ],
)
def test_all_db_hosts_hold_one_cluster(identifiers: dict[str, frozenset[str]], odd: list[str]) -> None:
    assert [name for name in identifiers if describe_identifier_mismatch(name, identifiers)] == odd


def test_identifier_mismatch_lists_the_other_hosts() -> None:
    mine: dict[str, Any] = {DATA: MINE, RECORD: record()}
    other = replace(MINE, system_identifier="222")
    odd: dict[str, Any] = {DATA: other, RECORD: record(identifier="222")}
    said = one("db-3", db_1=mine, db_2=mine, db_3=odd)
    assert said == (
        "identity: system identifier 222 here, 111 on db-1, 111 on db-2: "
        "all db hosts must have the same cluster's data"
    )
    assert one("db-1", db_1=mine, db_2=mine, db_3=odd) == ""


@pytest.mark.parametrize("installed", [False, True])
def test_a_blocked_port_stops_only_an_installation(installed):
    inventory = context().inventory
    answers = {}
    for host in inventory.hosts:
        fact = ConnectivityFact.for_source_host(inventory, host)
        answers[host.name.replace("-", "_")] = {
            fact.key: dict.fromkeys(fact.endpoints, "refused"),
            RECORD: record() if installed else None,
        }
    answers["px_1"]["connectivity"][inventory.db[0].address, 8008] = "timeout"
    assert ("  px-1 cannot reach port 8008" in lines("db-1", **answers)) != installed
