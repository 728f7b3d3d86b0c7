"""Each finding, produced by breaking one or two things in a healthy cluster; nothing else may be reported."""

import copy
import dataclasses
import json
import shlex
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from psycopg.conninfo import conninfo_to_dict
from tests.fakes.health_scenario import FOUND, GB, INVENTORY, SYSTEM_ID, Scenario
from tests.fakes.pki_scenario import DAY, NOW

from kbpg.capabilities.backup.services.archiver import Archiver, ArchiverFact
from kbpg.capabilities.backup.services.backup_state import BackupStateFact
from kbpg.capabilities.backup.services.restore_state import COPYING, CUTTING_OVER, Cutover
from kbpg.capabilities.backup.services.wal_stream import DataLossWindow, SafeFact
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.records.applied import APPLIED_STATE, AppliedRecord
from kbpg.cluster.records.image_updates import ImageUpdates
from kbpg.common.errors import AccessDenied, Exit
from kbpg.credentials.certificate_store import SubjectAltNames, required_alt_names
from kbpg.credentials.certificates.issuing import (
    BACKDATED,
    CA_LIFETIME,
    LEAF_LIFETIME,
    certificate_pem,
    create_ca_certificate,
    issue_leaf_certificate,
    new_key,
)
from kbpg.credentials.certificates.parsing import CLIENT_USAGE, HOST_USAGES, CertificateRequirements
from kbpg.credentials.model import generate
from kbpg.engine.facts import FactTimeout, NotKnown
from kbpg.health import diagnose
from kbpg.health.check import Check, Observation
from kbpg.health.checks import etcd
from kbpg.health.checks.contents import CONTENT_CHECKS
from kbpg.health.diagnose import run_checks
from kbpg.health.finding import Action, Finding, Severity
from kbpg.health.queries import (
    ChangedPathsFact,
    DiskUsage,
    LogsFact,
    NeighboursFact,
    OtherContainer,
    SwappedFact,
    UnknownStatementsFact,
)
from kbpg.services.data_directory import DataFact, cluster_record_fact, data_directory_fact
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    DB_EXPORTERS,
    LABEL_SPEC,
    STREAM_CONTAINER,
    DockerUnresponsive,
    ImagesFact,
)
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import REPLICATION_USER
from kbpg.services.machine import ClockFact, ClockOffset, DockerDaemon, Hardware, HardwareFact, SystemFact
from kbpg.services.patroni import LEADER_ROLES, NoConfiguration
from kbpg.services.postgres import UNLISTED_CONNECTIONS
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftConnectionClosed, RaftPasswordMismatch, RaftPatchFact
from kbpg.services.state_file import PAUSE_STATE, RAFT_REBUILD_STATE, RESTORE_STATE
from kbpg.steps.resources.files import DataDirectory, DataDirectoryFact
from kbpg.steps.resources.live_restore import DaemonFileFact
from kbpg.steps.resources.ownership import ServiceFilesOwner
from kbpg.steps.resources.preflight.ports import ListeningSocket, PortsFact
from kbpg.steps.s00_credentials import CredentialsFact

Break = Callable[[Scenario], None]
BASE = "/opt/keybuzz"
PGDATA = "/opt/keybuzz/postgres/data/pgdata"
CRITICAL, WARNING = Severity.CRITICAL, Severity.WARNING


def shown(scenario: Scenario) -> list[tuple[str, str]]:
    """Return the host and ID of each finding above a notice."""
    return [(f.host, f.id) for f in scenario.diagnose().findings if f.severity > Severity.NOTICE]


def only(scenario: Scenario) -> Finding:
    """Return the one finding above a notice."""
    found = [f for f in scenario.diagnose().findings if f.severity > Severity.NOTICE]
    assert len(found) == 1, [(f.host, f.id, f.seen) for f in found]
    return found[0]


def test_a_healthy_cluster_has_two_notices() -> None:
    diagnosis = Scenario().diagnose()
    assert [f.id for f in diagnosis.findings] == ["raft-deprecated", "pgvector-vulnerable"]
    assert diagnosis.healthy
    assert diagnosis.exit_code == Exit.OK
    assert diagnosis.passed == len(diagnose.checks_for(Scenario().context)) - 2
    assert diagnosis.unknown == 0


# --- hosts ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["db-1", "db-2", "proxy-1"])
def test_powered_off_host_explains_the_findings_about_its_services(host: str) -> None:
    scenario = Scenario()
    scenario.off(host)
    ids = [i for _, i in shown(scenario)]
    # Until another node is elected, a leader that is off leaves the cluster without one
    assert ids == ["no-leader", "host-unreachable"] if host == "db-1" else ids == ["host-unreachable"]


def test_two_db_hosts_off_are_two_findings() -> None:
    scenario = Scenario()
    scenario.off("db-2")
    scenario.off("db-3")
    found = {f.id: f for f in scenario.diagnose().findings}
    assert set(found) >= {"host-unreachable", "synchronous-missing"}
    assert "raft-no-quorum" not in found
    unreachable = scenario.diagnose().findings_with_ids("host-unreachable")
    assert any("cluster: Raft has no quorum" in f.explains for f in unreachable)


def test_a_refused_key_is_not_an_unreachable_host() -> None:
    scenario = Scenario()
    scenario.off("proxy-1")
    scenario.unreachable["proxy-1"] = AccessDenied("proxy-1", "root may not log in", hint="which key?")
    finding = only(scenario)
    assert (finding.id, finding.evidence) == ("ssh-refused", ("hint: which key?",))


def test_docker_down() -> None:
    scenario = Scenario()
    scenario.deaf("db-2", "patroni")
    for fact in (scenario.containers("db-2"), LogsFact(("patroni",)), NeighboursFact(("patroni",))):
        scenario.report("db-2", fact, DockerUnresponsive("Docker is not responding"))
    scenario.change("db-2", SystemFact(), docker="silent", docker_error="Cannot connect to the Docker daemon")
    finding = only(scenario)
    assert (finding.host, finding.id, finding.evidence) == (
        "db-2",
        "docker-down",
        ("Cannot connect to the Docker daemon",),
    )
    assert finding.repair is not None
    assert finding.repair.action is Action.START_DOCKER
    assert finding.remedy == "ssh root@192.0.2.2 'systemctl restart docker'"


def test_host_that_stops_responding_is_unreachable() -> None:
    scenario = Scenario()
    for key in scenario.answers["proxy-2"]:
        scenario.report("proxy-2", scenario.named["proxy-2"][key], FactTimeout("no response within 5 s"))
    assert only(scenario).id == "host-unreachable"


def skewed(scenario: Scenario) -> None:
    scenario.report("db-3", ClockFact(), ClockOffset(3.0, 0.01))


def disks(scenario: Scenario, host: str, **free: int) -> None:
    """Give `host` 100 GB file systems for the data, for Docker, and for a mounted directory."""
    paths = {"data": BASE, "docker": "/var/lib/docker", "mount": "/srv/backup"}
    usage = tuple(DiskUsage(paths[name], 100 * GB, gigabytes * GB) for name, gigabytes in free.items())
    scenario.report(host, scenario.ask.disk_usage_query(scenario.context, host), usage)


def nearly_full(scenario: Scenario) -> None:
    disks(scenario, "db-2", data=5, docker=50)


def quite_full(scenario: Scenario) -> None:
    disks(scenario, "db-2", data=1, docker=50)


def docker_full(scenario: Scenario) -> None:
    disks(scenario, "proxy-1", data=50, docker=0)


def small_host(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        scenario.report(name, HardwareFact(), Hardware(8 * GB, 4))
    settings = scenario.get("db-2", scenario.ask.views.settings)
    scenario.report(
        "db-2",
        scenario.ask.views.settings,
        (*settings, ("shared_buffers", str(6 * GB // 8192), "8kB", False)),
    )


def swapped(scenario: Scenario) -> None:
    scenario.report("db-2", SwappedFact(), GB)


def test_low_or_unknown_swap_usage_is_not_reported() -> None:
    scenario = Scenario()
    scenario.report("db-2", SwappedFact(), GB // 8)
    scenario.report("db-3", SwappedFact(), None)
    assert shown(scenario) == []
    assert scenario.diagnose().unknown == 0


def taken(scenario: Scenario) -> None:
    scenario.stop("proxy-1", "pgbouncer", "restarting")
    ports = next(f for f in scenario.named["proxy-1"].values() if isinstance(f, PortsFact))
    scenario.change("proxy-1", ports, listeners=(ListeningSocket("0.0.0.0", 6432, "nc", 4711),))


def few_files(scenario: Scenario) -> None:
    scenario.change("proxy-1", SystemFact(), open_files=1024)


# --- containers ----------------------------------------------------------------------------------------


def missing(scenario: Scenario) -> None:
    scenario.deaf("proxy-1", "haproxy")
    found = dict(scenario.get("proxy-1", scenario.containers("proxy-1")))
    del found["haproxy"]
    scenario.report("proxy-1", scenario.containers("proxy-1"), found)


def stopped(scenario: Scenario) -> None:
    scenario.stop("db-2", "patroni")


def restarting(scenario: Scenario) -> None:
    scenario.stop("proxy-2", "haproxy", "restarting")
    scenario.log(
        "proxy-2", "haproxy", "[NOTICE] starting", "[ALERT] Cannot raise FD limit to 20034, limit is 20000."
    )


def old(scenario: Scenario) -> None:
    scenario.container("db-3", "patroni")["Config"]["Labels"][LABEL_SPEC] = "0123456789ab"


def by_hand(scenario: Scenario) -> None:
    del scenario.container("db-3", "patroni")["Config"]["Labels"][LABEL_SPEC]


def no_image(scenario: Scenario) -> None:
    scenario.report("db-2", ImagesFact(("patroni-pg16-raft:latest",)), {})


def failed_build(scenario: Scenario) -> None:
    updates = ImageUpdates(not_built={"kbpg-haproxy:latest": "no source offers haproxy"})
    text = AppliedRecord(cluster=scenario.context.inventory.cluster.name, images=updates).to_text()
    scenario.report("db-2", APPLIED_STATE.fact(scenario.context), Mock(text=text, digest="1"))


def stranger(scenario: Scenario) -> None:
    neighbour = OtherContainer("postgres", "postgres:16", ("/opt/keybuzz/postgres/data",))
    scenario.report("db-2", NeighboursFact(("patroni",)), (neighbour,))


def not_loaded(scenario: Scenario) -> None:
    scenario.report("proxy-1", FileFact("/opt/keybuzz/kbpg/loaded/haproxy"), None)


# --- the data directory --------------------------------------------------------------------------------


def wrong_mode(scenario: Scenario) -> None:
    scenario.lost("db-2")
    scenario.change("db-2", scenario.ask.node, state="start failed")
    scenario.report("db-2", DataDirectoryFact(PGDATA, 999), DataDirectory("999:999", 0o755, ""))
    scenario.log("db-2", "patroni", f'FATAL:  data directory "{PGDATA}" has invalid permissions')


def test_the_owner_is_repaired_before_patroni_is_started() -> None:
    scenario = Scenario()
    wrong_mode(scenario)
    scenario.stop("db-2", "patroni", "exited")
    assert scenario.diagnose().findings[0].id == "data-permissions"


def wrong_mode_still_running(scenario: Scenario) -> None:
    scenario.report("db-2", DataDirectoryFact(PGDATA, 999), DataDirectory("999:999", 0o755, ""))


def damaged_control(scenario: Scenario) -> None:
    """The state after pg_control was overwritten with zeros and the node restarted."""
    scenario.lost("db-2")
    scenario.change("db-2", scenario.ask.node, state="stopped")
    scenario.log("db-2", "patroni", "data dir for the cluster is not empty, but system ID is invalid")
    unreadable_control(scenario, "db-2")


def unreadable_control(scenario: Scenario, host: str) -> None:
    scenario.change(
        host, data_directory_fact(scenario.context.inventory), system_identifier="", readable=False
    )


def damaged_control_still_streaming(scenario: Scenario) -> None:
    unreadable_control(scenario, "db-2")


def test_corrupt_replica_data_is_reported_with_its_owner_and_clone_source() -> None:
    scenario = Scenario()
    damaged_control(scenario)
    finding = only(scenario)
    assert finding.seen == f"{PGDATA}/global/pg_control is corrupt: PostgreSQL cannot start"
    assert finding.remedy == "kbpg reinit --host db-2"
    assert finding.evidence[1:] == (
        f"{BASE}/kbpg/cluster.json shows that the data belongs to this cluster, system identifier {SYSTEM_ID}",
        f"the primary db-1 has system identifier {SYSTEM_ID}, accepts writes and has a quorum",
        "data dir for the cluster is not empty, but system ID is invalid",
    )
    assert finding.repair is not None
    assert (finding.repair.host, finding.repair.parameters) == ("db-2", {"leader": "db-1"})
    assert "db-2: PostgreSQL is not running" in finding.explains


def record(**values: object) -> Break:
    def apply(scenario: Scenario) -> None:
        fact = cluster_record_fact(scenario.context.inventory)
        text = json.dumps(json.loads(scenario.get("db-2", fact).text) | values)
        scenario.change("db-2", fact, text=text)

    return apply


def no_record(scenario: Scenario) -> None:
    scenario.report("db-2", cluster_record_fact(scenario.context.inventory), None)


def read_only_leader(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.postgres, read_only=True)


def silent_leader(scenario: Scenario) -> None:
    scenario.silence("db-1", scenario.ask.postgres)


def two_writers(scenario: Scenario) -> None:
    scenario.change("db-3", scenario.ask.postgres, read_only=False)


def leader_of_others(scenario: Scenario) -> None:
    scenario.report("db-1", scenario.ask.views.identifier, (("1",),))


def other_version(scenario: Scenario) -> None:
    scenario.change("db-2", data_directory_fact(scenario.context.inventory), version="15")


def in_the_mount(scenario: Scenario) -> None:
    scenario.change("db-2", data_directory_fact(scenario.context.inventory), path=f"{BASE}/postgres/data")


def nobody_leads(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.node, role="replica")


def leads_without_quorum(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.member, has_quorum=False)


def mute_raft(scenario: Scenario) -> None:
    scenario.silence("db-1", scenario.ask.member)


def being_cloned(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.node, state="creating replica")


@pytest.mark.parametrize(
    "doubt",
    [
        no_record,
        record(system_identifier=""),
        record(system_identifier="7000000000000000001"),
        record(cluster="shop"),
        record(adopting=True),
        read_only_leader,
        silent_leader,
        two_writers,
        lambda scenario: scenario.change("db-3", scenario.ask.node, role="primary"),
        leader_of_others,
        leads_without_quorum,
        mute_raft,
        nobody_leads,
        other_version,
        in_the_mount,
        being_cloned,
    ],
)
def test_corrupt_data_is_not_reinitialized_if_anything_is_in_doubt(doubt: Break) -> None:
    scenario = Scenario()
    damaged_control(scenario)
    doubt(scenario)
    found = scenario.diagnose().findings
    assert [f for f in found if f.repair and f.repair.action is Action.REINITIALIZE] == []
    assert "data-unreadable" not in {f.id for f in found}
    told = [f for f in found if f.host == "db-2" and f.id == "data-foreign"]
    explained = [f for f in found if "db-2: the data directory does not match this cluster" in f.explains]
    assert told or explained


def test_corrupt_data_on_the_primary_has_no_automatic_repair() -> None:
    scenario = Scenario()
    unreadable_control(scenario, "db-1")
    finding = only(scenario)
    assert (finding.host, finding.id, finding.repair) == ("db-1", "data-foreign", None)


def test_corrupt_data_shared_with_another_container_is_not_reinitialized() -> None:
    scenario = Scenario()
    damaged_control(scenario)
    stranger(scenario)
    finding = only(scenario)
    assert (finding.id, finding.repair) == ("data-shared", None)
    assert "db-2: the replica's data directory is corrupt" in finding.explains


def test_corrupt_data_explains_a_patroni_restart_loop() -> None:
    scenario = Scenario()
    scenario.stop("db-2", "patroni", "restarting")
    unreadable_control(scenario, "db-2")
    finding = only(scenario)
    assert finding.id == "data-unreadable"
    assert "db-2: container is in a restart loop" in finding.explains


# --- Patroni and replication ---------------------------------------------------------------------------


def mute_patroni(scenario: Scenario) -> None:
    scenario.deaf("db-3", "patroni")


def two_leaders(scenario: Scenario) -> None:
    scenario.change("db-3", scenario.ask.node, role="primary", receiving=False)


def stale(scenario: Scenario) -> None:
    members = [
        dataclasses.replace(m, role="leader" if m.name == "db-3" else "replica")
        for m in scenario.get("db-2", scenario.members_fact)
    ]
    scenario.report("db-2", scenario.members_fact, tuple(members))


def paused(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        scenario.change(name, scenario.ask.node, paused=True)
        scenario.report(name, scenario.ask.config, {**scenario.get(name, scenario.ask.config), "pause": True})


def pending(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.node, pending_restart=True)


def broken(*lines: str) -> Break:
    """Return a replica that does not stream, and its log."""

    def apply(scenario: Scenario) -> None:
        scenario.lost("db-2")
        scenario.log("db-2", "patroni", "an older line", *lines)

    return apply


def slot_gone(scenario: Scenario) -> None:
    scenario.lost("db-2")
    scenario.log("db-2", "patroni")
    slots = scenario.get("db-1", scenario.ask.views.slots)
    scenario.report("db-1", scenario.ask.views.slots, tuple(s for s in slots if s[0] != "db_2"))


def wal_lost(scenario: Scenario) -> None:
    scenario.lost("db-2")
    slots = (("db_2", "physical", False, "lost", None), ("db_3", "physical", True, "reserved", 0))
    scenario.report("db-1", scenario.ask.views.slots, slots)


def wal_lost_and_logged(scenario: Scenario) -> None:
    wal_lost(scenario)
    scenario.log("db-2", "patroni", 'ERROR:  can no longer access replication slot "db_2"')


def replication_password(scenario: Scenario) -> None:
    """The role's password was changed. The replicas' logs show it, and the role's finding explains them."""
    scenario.role(REPLICATION_USER, verifier="SCRAM-SHA-256$4096:c2FsdA==$eA==:eA==")
    for host in ("db-2", "db-3"):
        scenario.lost(host)
        scenario.log(host, "patroni", f'FATAL:  password authentication failed for user "{REPLICATION_USER}"')


def lagging(scenario: Scenario) -> None:
    scenario.lag("db-2", 40 << 20)


def replay_paused(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.postgres, replay_paused=True)


def asynchronous(scenario: Scenario) -> None:
    node = scenario.get("db-1", scenario.ask.node)
    rest = tuple(dataclasses.replace(each, sync_state="async") for each in node.replicas)
    scenario.change("db-1", scenario.ask.node, replicas=rest)


# --- Raft ----------------------------------------------------------------------------------------------


def ghost(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        status = scenario.get(name, scenario.ask.member)
        scenario.change(name, scenario.ask.member, partners={**status.partners, "192.0.2.99:7000": False})


def no_quorum(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        partners = dict.fromkeys(scenario.get(name, scenario.ask.member).partners, False)
        scenario.report(name, scenario.ask.member, ConsensusMember(None, False, 4, 99, 9, partners))
        scenario.change(name, scenario.ask.node, role="replica", replicas=())
    for proxy in scenario.context.proxy_names:
        scenario.deaf(proxy, "haproxy")
        servers = tuple(
            dataclasses.replace(s, status="DOWN")
            for s in Scenario().get(proxy, scenario.ask.haproxy)
            if s.proxy == "primary"
        )
        scenario.report(proxy, scenario.ask.haproxy, servers)


def quorum_of_followers(scenario: Scenario) -> None:
    """Two members that lost their log report a quorum, while their leader, which counts stale members, has none."""
    no_quorum(scenario)
    for name in ("db-2", "db-3"):
        scenario.change(name, scenario.ask.member, has_quorum=True, leader="192.0.2.1:7000")


EMPTY_LOG = (
    '  File "/usr/local/lib/python3.12/site-packages/pysyncobj/journal.py", line 109, in __init__',
    "    self.__mm = mmap.mmap(self.__f.fileno(), 0)",
    "                ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^",
    "ValueError: cannot mmap an empty file",
)
ZEROS_IN_LOG = (
    '  File "/usr/local/lib/python3.12/site-packages/pysyncobj/journal.py", line 201, in __init__',
    "    idx, term = struct.unpack('<QQ', nextRecordData[:16])",
    "                ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^",
    "struct.error: unpack requires a buffer of 16 bytes",
)


def raft_log(*lines: str, host: str = "db-2", status: str = "restarting") -> Break:
    """Return a fault in which Patroni exits at startup with these log lines."""

    def apply(scenario: Scenario) -> None:
        scenario.stop(host, "patroni", status)
        scenario.log(host, "patroni", "INFO: no action. I am (db-2), a secondary", "Traceback", *lines)

    apply.__name__ = "raft_log"
    return apply


def test_corrupt_raft_log_is_repaired_if_the_others_have_a_quorum() -> None:
    scenario = Scenario()
    raft_log(*EMPTY_LOG)(scenario)
    finding = only(scenario)
    assert finding.seen.endswith(
        f"could not read the Raft log in {BASE}/postgres/raft (ValueError: cannot mmap an empty file)"
    )
    assert finding.evidence == EMPTY_LOG
    assert finding.remedy == "kbpg diagnose repair --host db-2"
    assert finding.repair is not None
    assert finding.repair.will.endswith("the PostgreSQL data is not changed")
    assert "db-2: container is in a restart loop" in finding.explains


def test_corrupt_raft_log_is_detected_between_restarts() -> None:
    scenario = Scenario()
    raft_log(*ZEROS_IN_LOG, status="running")(scenario)
    finding = only(scenario)
    assert finding.id == "raft-log-damaged"
    assert "db-2: Patroni is not responding" in finding.explains


@pytest.mark.parametrize(
    "lines",
    [
        (*EMPTY_LOG, "INFO: Lock owner: db-1; I am db-2"),
        ('  File "/app/other.py", line 1', *EMPTY_LOG[1:]),
        (*EMPTY_LOG[:3], "PermissionError: [Errno 13] Permission denied"),
    ],
    ids=["it went well since", "another file", "another error"],
)
def test_other_patroni_crashes_are_not_reported_as_a_corrupt_raft_log(lines: tuple[str, ...]) -> None:
    scenario = Scenario()
    raft_log(*lines)(scenario)
    assert only(scenario).id == "container-restarting"


def test_responsive_raft_member_is_not_reported_as_having_a_corrupt_log() -> None:
    scenario = Scenario()
    scenario.log("db-2", "patroni", *EMPTY_LOG)
    scenario.lost("db-2")
    assert not scenario.diagnose().findings_with_ids("raft-log-damaged")


def test_two_corrupt_raft_logs_need_a_rebuild() -> None:
    scenario = Scenario()
    for host in ("db-2", "db-3"):
        raft_log(*EMPTY_LOG, host=host)(scenario)
    scenario.change("db-1", scenario.ask.node, role="replica", replicas=())
    found = scenario.diagnose().findings_with_ids("raft-log-damaged")
    assert [(f.host, f.remedy, f.repair) for f in found] == [
        (host, "kbpg consensus rebuild", None) for host in ("db-2", "db-3")
    ]


def test_a_rebuild_is_only_the_last_resort_for_a_corrupt_raft_log_while_a_host_is_down() -> None:
    scenario = Scenario()
    scenario.off("db-3")
    raft_log(*EMPTY_LOG)(scenario)
    scenario.change("db-1", scenario.ask.node, role="replica", replicas=())
    (found,) = scenario.diagnose().findings_with_ids("raft-log-damaged")
    assert found.remedy.startswith("bring db-3 back; as a last resort")
    assert found.repair is None


def raft_unpatched(scenario: Scenario) -> None:
    scenario.report("db-2", RaftPatchFact(), False)


def consensus_lost(scenario: Scenario) -> None:
    for host in scenario.context.db_names:
        scenario.report(host, scenario.ask.config, NoConfiguration("HTTP 502"))


def standby_archive_fails(scenario: Scenario) -> None:
    scenario.report(
        "db-2",
        ArchiverFact(scenario.context.superuser_login()),
        Archiver(None, "0000000100000000000000A7", 1, 80, 80, 900),
    )


def spool_of_root(scenario: Scenario) -> None:
    standby_archive_fails(scenario)
    scenario.report(
        "db-2", *ServiceFilesOwner(scenario.context, "db-2").facts, "/opt/keybuzz/postgres/data/.archive"
    )


def archive_fails(scenario: Scenario) -> None:
    segment = "0000000100000000000000A7"
    scenario.report(
        "db-1", ArchiverFact(scenario.context.superuser_login()), Archiver(None, segment, 3, 20, 20, 900)
    )
    # A standby first waits for the primary
    scenario.report(
        "db-2", ArchiverFact(scenario.context.superuser_login()), Archiver(None, segment, 9, 20, 20, 900)
    )


def backups(**values: Any) -> Break:
    """Return a fault that changes the primary's backup state. `made` changes its only backup."""

    def change(scenario: Scenario) -> None:
        fact = BackupStateFact("/opt/keybuzz")
        seen = scenario.get("db-1", fact)
        made = dataclasses.replace(seen.own_stanza.backups[0], **values.pop("made", {}))
        stanza = dataclasses.replace(seen.own_stanza, backups=(made,))
        scenario.report("db-1", fact, dataclasses.replace(seen, stanzas=(stanza,), **values))

    return change


@pytest.mark.parametrize(
    ("later", "shown_still"),
    [({}, False), ({"kind": "incr"}, True), ({"repository": 2}, True), ({"damaged": "a page"}, True)],
)
def test_damaged_backup_is_reported_until_an_independent_one_replaces_it(
    later: dict[str, Any], shown_still: bool
) -> None:
    scenario, fact = Scenario(), BackupStateFact("/opt/keybuzz")
    seen = scenario.get("db-1", fact)
    good = seen.own_stanza.backups[0]
    before = good.ended - timedelta(hours=1)
    damaged = dataclasses.replace(good, label="old", started=before, ended=before, damaged="a page")
    stanza = dataclasses.replace(seen.own_stanza, backups=(damaged, dataclasses.replace(good, **later)))
    scenario.report("db-1", fact, dataclasses.replace(seen, stanzas=(stanza,)))
    assert ("cluster", "backup-damaged") in shown(scenario) if shown_still else not shown(scenario)


def test_cluster_without_backups_is_reported_but_healthy() -> None:
    scenario = Scenario("\n".join(line for line in INVENTORY.splitlines() if "backup:" not in line))
    diagnosis = scenario.diagnose()
    assert "backup-none" in [each.id for each in diagnosis.findings]
    assert diagnosis.healthy


def test_missing_first_backup_is_a_notice() -> None:
    scenario = Scenario()
    backups(made={"error": True})(scenario)
    (finding,) = [each for each in scenario.diagnose().findings if each.id.startswith("backup-")]
    assert (finding.id, finding.title, finding.severity) == (
        "backup-first",
        "there is no backup yet",
        Severity.NOTICE,
    )


@pytest.mark.parametrize(
    ("second", "unread", "wanted"),
    [
        (timedelta(hours=1), (), []),
        (timedelta(days=3), (), [("backup-late", "repository 2 (host)")]),
        (None, (), [("backup-first", "repository 2 (host)")]),
        (None, (2,), []),  # it is unresponsive, which is another finding
    ],
)
def test_each_repository_is_checked_separately(
    second: timedelta | None, unread: tuple[int, ...], wanted: list[tuple[str, str]]
) -> None:
    directory = "{type: directory, path: /srv/backup}"
    scenario, fact = (
        Scenario(INVENTORY.replace(directory, f"{directory}, {{type: host}}")),
        BackupStateFact(BASE),
    )
    seen = scenario.get("db-1", fact)
    good = seen.own_stanza.backups[0]
    made = [good]
    if second is not None:
        made.insert(0, dataclasses.replace(good, repository=2, ended=datetime.now(UTC) - second))
    stanza = dataclasses.replace(seen.own_stanza, backups=tuple(made), unread=unread)
    scenario.report("db-1", fact, dataclasses.replace(seen, stanzas=(stanza,)))
    found = [each for each in scenario.diagnose().findings if each.id in ("backup-first", "backup-late")]
    assert [(each.id, each.subject) for each in found] == wanted
    assert all(each.subject in each.seen for each in found)


STREAMED = INVENTORY.replace("{type: directory, path: /srv/backup}]", "{type: host}], stream_wal: true")


@pytest.mark.parametrize(
    ("streamed", "seen"),
    [
        (0.4, []),
        (None, ["db-1 is not streaming WAL to this host"]),
        (42.3, ["the WAL stream is 42 s behind"]),
    ],
)
def test_missing_or_lagging_wal_stream_is_reported(streamed: float | None, seen: list[str]) -> None:
    scenario = Scenario(STREAMED)
    scenario.report("db-1", SafeFact(scenario.context.superuser_login()), DataLossWindow(50.0, streamed))
    found = [each for each in scenario.diagnose().findings if each.id == "backup-stream"]
    assert [(each.host, each.seen) for each in found] == [("proxy-2", text) for text in seen]


def test_missing_wal_receiver_is_repaired_by_step_07() -> None:
    scenario = Scenario(STREAMED)
    scenario.report("proxy-2", STREAM_CONTAINER, {})
    (finding,) = [each for each in scenario.diagnose().findings if each.id == "backup-stream"]
    assert finding.repair
    assert finding.repair.parameters == {"step": "07"}
    assert finding.remedy.endswith("step 07 --host proxy-2")


def no_backup_program(scenario: Scenario) -> None:
    scenario.report("db-2", BACKUP_CONTAINER, {})


def test_missing_exporter_is_reported_by_name() -> None:
    scenario = Scenario(INVENTORY + "monitoring: {}\n")

    def told() -> list[tuple[str, str, str]]:
        found = [each for each in scenario.diagnose().findings if each.id == "exporter-container"]
        assert all(each.repair and each.repair.parameters == {"step": "08"} for each in found)
        return [(each.host, each.seen, each.remedy) for each in found]

    assert told() == []
    there = dict(scenario.get("db-2", DB_EXPORTERS))
    del there["kbpg-postgresql-metrics"]
    scenario.report("db-2", DB_EXPORTERS, there)
    ((host, seen, remedy),) = told()
    assert (host, seen) == (
        "db-2",
        "the container kbpg-postgresql-metrics is not in the expected state: create",
    )
    assert remedy.endswith("step 08 --host db-2")


OLD = datetime.now(UTC) - timedelta(days=2)


def raft_password(scenario: Scenario) -> None:
    scenario.report(
        "db-2", scenario.ask.member, RaftPasswordMismatch("Raft on port 7000 uses another password")
    )
    scenario.lonely("db-2")


def isolated(scenario: Scenario) -> None:
    partners = dict.fromkeys(scenario.get("db-3", scenario.ask.member).partners, False)
    scenario.change("db-3", scenario.ask.member, has_quorum=False, partners=partners)
    for name in ("db-1", "db-2"):
        status = scenario.get(name, scenario.ask.member)
        scenario.change(name, scenario.ask.member, partners={**status.partners, "192.0.2.3:7000": False})
    stale_view = tuple(
        dataclasses.replace(m, role="leader" if m.name == "db-2" else "replica")
        for m in scenario.get("db-3", scenario.members_fact)
    )
    scenario.report("db-3", scenario.members_fact, stale_view)


# --- PostgreSQL ----------------------------------------------------------------------------------------


def no_database(scenario: Scenario) -> None:
    fact = next(f for f in scenario.named["db-1"].values() if getattr(f, "name", "") == "databases")
    for name in scenario.context.db_names:
        scenario.report(name, fact, (("postgres", "UTF8", True, ["public"], "kb_admin", "C.UTF-8"),))
        for key, each in scenario.named[name].items():
            if getattr(getattr(each, "login", None), "database", "") == "keybuzz":
                scenario.silence(name, each, 'port 5432: database "keybuzz" does not exist')
                assert key
    for proxy in scenario.context.proxy_names:
        for each in (scenario.ask.views.pooled, scenario.ask.views.vector):
            scenario.silence(proxy, each, 'port 6432: FATAL:  database "keybuzz" does not exist')


def no_extension(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        scenario.report(name, scenario.ask.extensions, (("plpgsql", "1.0"),))
    for proxy in scenario.context.proxy_names:
        scenario.silence(proxy, scenario.ask.views.vector, 'port 6432: type "vector" does not exist')


def old_on_disk(scenario: Scenario) -> None:
    scenario.report("db-2", scenario.ask.views.available, (("vector", "0.8.0", False),))


def newer_on_disk(scenario: Scenario) -> None:
    scenario.report(
        "db-3", scenario.ask.views.available, (("vector", "0.8.1", True), ("vector", "0.8.5", False))
    )


def role_missing(scenario: Scenario) -> None:
    scenario.role("kb_app")
    for proxy in scenario.context.proxy_names:
        for each in (scenario.ask.views.pooled, scenario.ask.views.vector):
            scenario.silence(proxy, each, "port 6432: FATAL:  SASL authentication failed")


def md5(scenario: Scenario) -> None:
    scenario.role("kb_app", verifier="md5" + "0" * 32)


def more_parallel(scenario: Scenario) -> None:
    scenario.report(
        "db-1", scenario.ask.views.settings, (("max_parallel_maintenance_workers", "2", None, False),)
    )


def trusting(scenario: Scenario) -> None:
    scenario.report("db-2", scenario.ask.views.rules, (("host", "all", "all", "0.0.0.0", "trust", ""),))


def fsync_off(scenario: Scenario) -> None:
    scenario.report("db-1", scenario.ask.views.settings, (("fsync", "off", None, False),))


def serializable(scenario: Scenario) -> None:
    row = (None, None, "default_transaction_isolation", "serializable")
    scenario.report("db-1", scenario.ask.views.session_defaults, (row,))


def overridden(scenario: Scenario) -> None:
    scenario.report("db-2", scenario.ask.views.overridden, (("work_mem", "64MB", "user"),))


def configured(scenario: Scenario, **values: object) -> None:
    for name in scenario.context.db_names:
        scenario.report(name, scenario.ask.config, {**scenario.get(name, scenario.ask.config), **values})


def strange_slot(scenario: Scenario) -> None:
    configured(scenario, ignore_slots=[{"name": "other"}])
    slots = scenario.get("db-1", scenario.ask.views.slots)
    scenario.report(
        "db-1", scenario.ask.views.slots, (*slots, ("other", "physical", False, "extended", 5 * GB))
    )


def other_patroni(scenario: Scenario) -> None:
    scenario.change("db-3", scenario.ask.node, version="5.0.1")


REJECTED = (
    'port 5432: pg_hba.conf rejects connection for host "192.0.2.2", user "kb_admin", database "postgres"'
)


def rejected(scenario: Scenario) -> None:
    scenario.mute("db-2", REJECTED)


def crowded(scenario: Scenario) -> None:
    scenario.change("db-1", scenario.ask.postgres, connections=(95, 100))


def unreached(scenario: Scenario) -> None:
    status = scenario.get("db-2", scenario.ask.member)
    scenario.change("db-2", scenario.ask.member, partners={**status.partners, "192.0.2.3:7000": False})


def cut_apart(scenario: Scenario) -> None:
    """The two followers cannot reach each other; both reach the leader."""
    unreached(scenario)
    status = scenario.get("db-3", scenario.ask.member)
    scenario.change("db-3", scenario.ask.member, partners={**status.partners, "192.0.2.2:7000": False})


def unknown_member(scenario: Scenario) -> None:
    scenario.change("db-2", scenario.ask.member, partners={"192.0.2.1:7000": True})


# --- the proxies ---------------------------------------------------------------------------------------


def wrong_node(scenario: Scenario) -> None:
    scenario.report("proxy-1", scenario.ask.views.primary, ((True, "192.0.2.3"),))


def all_down(scenario: Scenario) -> None:
    servers = scenario.get("proxy-1", scenario.ask.haproxy)
    down = tuple(
        dataclasses.replace(s, status="DOWN", check="L4TOUT") if s.proxy == "primary" else s for s in servers
    )
    scenario.report("proxy-1", scenario.ask.haproxy, down)
    scenario.silence(
        "proxy-1", scenario.ask.views.primary, "port 5432: server closed the connection unexpectedly"
    )


def readers_refused(scenario: Scenario) -> None:
    scenario.silence("proxy-1", scenario.ask.views.reads, "port 6432: no such database: keybuzz_ro")


def mute_pooler(scenario: Scenario) -> None:
    scenario.deaf("proxy-2", "pgbouncer")


def no_vectors(scenario: Scenario) -> None:
    scenario.silence(
        "proxy-1", scenario.ask.views.vector, "port 6432: operator does not exist: vector <-> vector"
    )


def forgotten_pause(scenario: Scenario) -> None:
    pooler = scenario.get("proxy-1", scenario.ask.pooler)
    databases = tuple({**row, "paused": 1} if row["name"] == "keybuzz" else row for row in pooler.databases)
    pools = tuple({**row, "cl_waiting": 7, "maxwait": 30} for row in pooler.pools)
    scenario.change("proxy-1", scenario.ask.pooler, databases=databases, pools=pools)
    for each in (scenario.ask.views.pooled, scenario.ask.views.vector):
        scenario.report("proxy-1", each, FactTimeout("no response within 5 s"))


def unfinished_pause(scenario: Scenario) -> None:
    text = (
        "2026-11-23T16:00:00Z switchover from db-1 to db-2: pausing the clients of pgbouncer\n"
        "2026-11-23T16:00:01Z kbpg was killed or lost its connection: "
        "the guard let the clients of pgbouncer resume\n"
    )
    scenario.report("proxy-1", PAUSE_STATE.fact(scenario.context), FileState("0:0", 0o600, "", text))


def waiting(scenario: Scenario) -> None:
    pooler = scenario.get("proxy-1", scenario.ask.pooler)
    pools = tuple({**row, "cl_waiting": 7, "maxwait": 3, "sv_active": 50} for row in pooler.pools)
    scenario.change("proxy-1", scenario.ask.pooler, pools=pools)


def left_over(scenario: Scenario) -> None:
    """Of three sessions with a lock, one is a PgBouncer server connection without a client."""
    held = next(fact for fact in scenario.ask.views.held if fact.login.database == "keybuzz")
    rows = tuple((pid, "kb_app", "migrate", "an advisory lock") for pid in (71, 72, 73))
    scenario.report("db-1", held, rows)
    row = {"user": "kb_app", "port": 5432}
    servers = ({**row, "remote_pid": 71, "state": "used"}, {**row, "remote_pid": 72, "state": "active"})
    scenario.change("proxy-1", scenario.ask.pooler, servers=servers)


def php(scenario: Scenario) -> None:
    start = "2026-01-02 03:04:05.678 UTC [71] kb_app@keybuzz my shop"
    lines = tuple(
        f'{start} ERROR:  prepared statement "{name}" does not exist' for name in ("pdo_stmt_00000001", "x")
    )
    scenario.report("db-1", UnknownStatementsFact(), lines)


def changed_paths(scenario: Scenario, count: int = 50) -> None:
    error = 'FATAL:  unrecognized configuration parameter "search_path changed"'
    line = f"2026-01-02 03:04:05.678 UTC [71] (client backend) shop\t{error}"
    scenario.report("db-1", ChangedPathsFact(), (line,) * count)


def test_an_occasional_change_of_search_path_is_no_finding() -> None:
    scenario = Scenario()
    changed_paths(scenario, 49)
    assert "search-path-changed" not in [finding.id for finding in scenario.diagnose().findings]


def bypass_haproxy(scenario: Scenario) -> None:
    pooler = scenario.get("proxy-1", scenario.ask.pooler)
    databases = tuple(
        {**row, "host": "192.0.2.1"} if row["name"] == "keybuzz" else row for row in pooler.databases
    )
    scenario.change("proxy-1", scenario.ask.pooler, databases=databases)


def test_a_pgbouncer_that_uses_another_proxy_is_a_notice() -> None:
    scenario = Scenario()
    addresses = ("127.0.0.1", scenario.context.inventory.proxies[1].address)
    servers = [{"addr": address, "state": "active"} for address in addresses]
    scenario.change("proxy-1", scenario.ask.pooler, servers=tuple(servers))
    (found,) = (each for each in scenario.diagnose().findings if each.id == "pgbouncer-remote")
    assert (found.host, found.severity, found.seen.split()[-1]) == ("proxy-1", Severity.NOTICE, "proxy-2")


def no_function(scenario: Scenario) -> None:
    fact = next(f for f in scenario.named["db-1"].values() if getattr(f, "name", "") == "auth query")
    scenario.report("db-1", fact, ())
    for proxy in scenario.context.proxy_names:
        for each in (scenario.ask.views.pooled, scenario.ask.views.vector):
            scenario.silence(proxy, each, "port 6432: FATAL:  bouncer config error")


def no_way(scenario: Scenario) -> None:
    for each in (scenario.ask.views.pooled, scenario.ask.views.vector):
        scenario.silence("proxy-1", each, "port 6432: FATAL:  query_wait_timeout")


def restore_left(scenario: Scenario, stage: str = CUTTING_OVER) -> None:
    change = Cutover("db-1", "db-2", "restored", "20261224T083000Z", stage=stage)
    note = FileState("0:0", 0o600, "", json.dumps(vars(change)))
    for name in scenario.context.db_names:
        scenario.report(name, RESTORE_STATE.fact(scenario.context), note)


# --- not finished, not begun ---------------------------------------------------------------------------


def rebuild_left(scenario: Scenario) -> None:
    note = FileState("0:0", 0o600, "", '{"id": "20261123T154501Z", "doing": "kbpg consensus rebuild"}\n')
    for name in ("db-2", "db-3"):
        scenario.report(name, RAFT_REBUILD_STATE.fact(scenario.context), note)
        scenario.stop(name, "patroni")


def damaged_amid_rebuild(scenario: Scenario) -> None:
    """Restoring the data's ownership would start Patroni with its old Raft state."""
    wrong_mode(scenario)
    rebuild_left(scenario)


def hand_made(scenario: Scenario) -> None:
    """The same data with other containers and configuration, and without kbpg's cluster record."""
    scenario.nobodys()
    edited(scenario)
    patched(scenario)


def half_adopted(scenario: Scenario) -> None:
    fact = FileFact("/opt/keybuzz/kbpg/cluster.json")
    for name in scenario.context.db_names:
        text = json.dumps(json.loads(scenario.get(name, fact).text) | {"adopting": True})
        scenario.change(name, fact, text=text)
    scenario.container("db-1", "patroni")["Config"]["Labels"] = {}


# --- files ---------------------------------------------------------------------------------------------


def open_file(scenario: Scenario) -> None:
    fact = FileFact("/opt/keybuzz/pgbouncer/userlist.txt", secret=True)
    scenario.change("proxy-1", fact, mode=0o644)


def shows(scenario: Scenario, host: str, ends: datetime) -> None:
    """Make a host present a certificate with this expiry. The current time is noon on 1 June 2026."""
    scenario.taken = NOW.timestamp()
    key = new_key()
    issuer = create_ca_certificate(key, "test", NOW)
    purpose = CertificateRequirements(SubjectAltNames.from_strings([host]), HOST_USAGES)
    made = issue_leaf_certificate(key, host, purpose, issuer, key, ends + BACKDATED - LEAF_LIFETIME)
    text = certificate_pem(made)
    leaf = dataclasses.replace(scenario.context.pki.hosts[host], certificate=text)
    known = dataclasses.replace(scenario.context.pki, hosts={**scenario.context.pki.hosts, host: leaf})
    scenario.settle(dataclasses.replace(scenario.context, pki=known))


def expiring(scenario: Scenario) -> None:
    shows(scenario, "db-2", NOW + 10 * DAY)


def expired(scenario: Scenario) -> None:
    shows(scenario, "proxy-1", NOW)


def test_certificate_finding_shows_the_expiry_date() -> None:
    scenario = Scenario()
    expiring(scenario)
    finding = only(scenario)
    assert finding.seen == f"{BASE}/patroni/tls/server.crt expires on 2026-06-11, in 10 days"
    assert finding.remedy == "kbpg credentials renew-tls"
    expired(scenario)
    seen = {f.host: f.seen for f in scenario.diagnose().findings_with_ids("certificate-expires")}
    assert seen["proxy-1"] == f"{BASE}/pgbouncer/tls/server.crt expired on 2026-06-01"


@pytest.mark.parametrize("ends", [NOW, NOW + DAY])
def test_expired_certificate_explains_an_unresponsive_patroni(ends):
    scenario = Scenario()
    shows(scenario, "db-2", ends)
    scenario.report("db-2", scenario.ask.node, NotKnown("certificate verify failed"))
    ids = [finding.id for finding in scenario.diagnose().findings]
    assert "certificate-expires" in ids
    assert ("patroni-silent" in ids) == (ends > NOW)


def test_host_certificate_from_the_users_ca_must_be_replaced_by_the_user() -> None:
    scenario = Scenario(INVENTORY + "tls: {certificates: own}\n")
    expiring(scenario)
    finding = only(scenario)
    assert finding.remedy == "kbpg apply-all"
    assert "first put a new certificate into own" in finding.evidence[0]


def on_controller(scenario: Scenario, *, ca: datetime | None = None, client: datetime | None = None) -> None:
    """Give the controller's certificates this expiry. The current time is noon on 1 June 2026."""
    scenario.taken = NOW.timestamp()
    far = NOW + 1000 * DAY
    key, authority = new_key(), (ca or far) + BACKDATED - CA_LIFETIME
    issuer = create_ca_certificate(key, "test", authority)
    made = (client or ca or far) + BACKDATED - LEAF_LIFETIME
    leaf = issue_leaf_certificate(
        key, "kbpg", CertificateRequirements(SubjectAltNames((), ()), (CLIENT_USAGE,)), issuer, key, made
    )
    pki = scenario.context.pki
    client_leaf = dataclasses.replace(pki.client, certificate=certificate_pem(leaf))
    scenario.settle(
        dataclasses.replace(
            scenario.context,
            pki=dataclasses.replace(pki, ca=certificate_pem(issuer), client=client_leaf),
        )
    )


def own_expires(scenario: Scenario) -> None:
    on_controller(scenario, client=NOW + 10 * DAY)


def own_expired(scenario: Scenario) -> None:
    on_controller(scenario, client=NOW)


def authority_expires(scenario: Scenario) -> None:
    on_controller(scenario, ca=NOW + 10 * DAY)


def authority_expired(scenario: Scenario) -> None:
    on_controller(scenario, ca=NOW - DAY)


def test_client_certificate_is_renewed_by_renew_tls() -> None:
    scenario = Scenario()
    own_expires(scenario)
    finding = only(scenario)
    path = scenario.context.inventory.pki_path / "kbpg.crt"
    assert finding.seen == f"{path} expires on 2026-06-11, in 10 days"
    assert finding.remedy == "kbpg credentials renew-tls"
    assert "no switchover" in finding.why


def test_expiring_ca_is_reported_once_and_not_renewed() -> None:
    """kbpg.crt, which it issued, expires with it."""
    scenario = Scenario()
    authority_expires(scenario)
    finding = only(scenario)
    path = scenario.context.inventory.pki_path / "ca.crt"
    assert finding.seen == f"the CA certificate {path} expires on 2026-06-11, in 10 days"
    assert finding.remedy == "kbpg credentials replace-ca"


def test_user_supplied_client_and_ca_certificates_must_be_replaced_by_the_user() -> None:
    scenario = Scenario(INVENTORY + "tls: {certificates: own}\n")
    own_expires(scenario)
    directory = scenario.context.inventory.user_certificates_path
    assert only(scenario).remedy == f"put a new kbpg.crt and its key into {directory}"
    authority_expires(scenario)
    assert only(scenario).remedy.startswith("add the new CA to")


def test_expiry_of_an_unused_user_ca_is_not_reported() -> None:
    """The old CA is kept next to its successor, for clients that trust only the old one."""
    scenario = Scenario(INVENTORY + "tls: {certificates: own}\n")
    on_controller(scenario)
    old = create_ca_certificate(new_key(), "old", NOW + 5 * DAY + BACKDATED - CA_LIFETIME)
    pki = scenario.context.pki
    both = certificate_pem(old) + pki.ca
    scenario.settle(dataclasses.replace(scenario.context, pki=dataclasses.replace(pki, ca=both)))
    assert shown(scenario) == []


def test_certificates_generated_in_memory_are_not_checked_for_expiry() -> None:
    scenario = Scenario()
    on_controller(scenario, ca=NOW + 10 * DAY)
    pki = dataclasses.replace(scenario.context.pki, fresh=frozenset({"ca.crt", "kbpg.crt"}))
    scenario.context = dataclasses.replace(scenario.context, pki=pki)
    assert "certificate-expires" not in {id_ for _, id_ in shown(scenario)}


def test_expired_ca_is_only_a_warning_with_tls_off() -> None:
    scenario = Scenario(INVENTORY + "tls: off\n")
    authority_expired(scenario)
    assert only(scenario).severity is WARNING


@pytest.mark.parametrize("text", ["", "no certificate\n", None])
def test_missing_or_invalid_certificate_is_not_reported_as_expiring(text: str | None) -> None:
    scenario = Scenario()
    expiring(scenario)
    state = None if text is None else FileState("999:999", 0o600, "", text)
    scenario.report("db-2", FileFact(f"{BASE}/patroni/tls/server.crt"), state)
    assert {id_ for _, id_ in shown(scenario)} <= {"drift"}
    shows(scenario, "db-2", NOW + 30 * DAY)
    assert shown(scenario) == []


def open_credentials(scenario: Scenario) -> None:
    fact = CredentialsFact(scenario.context.inventory.credentials_path)
    scenario.report("controller", fact, dataclasses.replace(FOUND, mode=0o644))


def open_keys(scenario: Scenario) -> None:
    pki = Path("credentials/pki")
    exposed = {pki: 0o755, pki / "ca.key": 0o640}
    scenario.context = dataclasses.replace(
        scenario.context, pki=dataclasses.replace(scenario.context.pki, exposed=exposed)
    )


def test_readable_keys_on_the_controller_are_reported_with_a_chmod_command() -> None:
    scenario = Scenario()
    open_keys(scenario)
    finding = only(scenario)
    assert finding.seen == "credentials/pki: has mode 0755, expected 0700, and 1 more"
    assert finding.evidence[0] == "credentials/pki/ca.key: has mode 0640, expected 0600"
    assert "including kbpg diagnose repair, refuse to run" in finding.evidence[1]
    assert finding.remedy == "chmod go= credentials/pki credentials/pki/ca.key"


def edited(scenario: Scenario) -> None:
    fact = FileFact("/opt/keybuzz/haproxy/haproxy.cfg")
    state = scenario.get("proxy-2", fact)
    scenario.report(
        "proxy-2", fact, dataclasses.replace(state, digest="0" * 64, text=f"{state.text}# by hand\n")
    )


def patched(scenario: Scenario) -> None:
    for name in scenario.context.db_names:
        config = copy.deepcopy(scenario.get(name, scenario.ask.config))
        config["ttl"] = 60
        scenario.report(name, scenario.ask.config, config)


def other_memory(scenario: Scenario) -> None:
    scenario.container("proxy-1", "haproxy")["HostConfig"].update(Memory=0, MemorySwap=0)


def limited_patroni(scenario: Scenario) -> None:
    scenario.container("db-3", "patroni")["HostConfig"].update(Memory=GB, MemorySwap=GB)


# --- follow-up work after updates ------------------------------------------------------------------------


def runs(scenario: Scenario, postgresql: str, pgvector: str, *noted: str) -> None:
    """Make the primary run these versions at transaction 900, with other versions recorded."""
    row = (postgresql, pgvector, "900", SYSTEM_ID, " ".join([SYSTEM_ID, *noted]))
    scenario.report("db-1", scenario.ask.views.versions, (row,))


def has_index(scenario: Scenario, kind: str, built: int, name: str = "items_idx") -> None:
    """Give the application's database an index that this transaction built."""
    fact = next(f for f in scenario.ask.views.indexes if f.login.database == "keybuzz")
    scenario.report("db-1", fact, (*scenario.get("db-1", fact), ("public", name, kind, built)))


def updated_with_old_indexes(scenario: Scenario) -> None:
    runs(scenario, "16.16", "0.8.7", "16.11/0.8.1@600", "16.16/0.8.7@800")
    has_index(scenario, "bpchar", 750)


def updated_past_kbpg(scenario: Scenario) -> None:
    """The current versions have not been recorded yet."""
    runs(scenario, "16.16", "0.8.7", "16.11/0.8.1@600")
    has_index(scenario, "bpchar", 899)


def hnsw_under_an_old_vacuum(scenario: Scenario) -> None:
    has_index(scenario, "hnsw", 750)


def test_unlogged_tables_are_only_a_notice() -> None:
    scenario = Scenario()
    scenario.report("db-1", scenario.ask.views.unlogged[-1], (("keybuzz", "public.cache", False),))
    (found,) = (each for each in scenario.diagnose().findings if each.id == "unlogged-tables")
    assert (found.severity, found.evidence) == (Severity.NOTICE, ("table public.cache in keybuzz",))


def collation_changed(*hosts: str, database: str = "keybuzz") -> Break:
    def change(scenario: Scenario) -> None:
        for host in ("db-1", "db-2", "db-3"):
            row = (database, "", False, "de_DE.UTF-8", "2.36", "2.41" if host in hosts else "2.36")
            scenario.report(host, scenario.ask.views.collations[0], (row,))

    return change


def test_database_name_cannot_redirect_the_reindex_command() -> None:
    scenario = Scenario()
    collation_changed("db-1", "db-2", "db-3", database="host=other")(scenario)
    (finding,) = CONTENT_CHECKS[1].collect_findings(scenario.snapshot())
    words = shlex.split(finding.remedy)
    assert conninfo_to_dict(words[-1]) == {"dbname": "host=other"}
    assert 'alter database "host=other" refresh collation version' in words


def strange_plugin(scenario: Scenario) -> None:
    settings = scenario.get("db-1", scenario.ask.views.settings)
    allowed = ("output_plugin_libraries", "pgoutput, test_decoding", None, False)
    scenario.report("db-1", scenario.ask.views.settings, (*settings, allowed))
    scenario.report("db-1", scenario.ask.views.plugins, (("cdc", "wal2json"), ("up", "pgoutput")))


def test_a_release_candidate_has_no_known_index_bugs() -> None:
    scenario = Scenario()
    runs(scenario, "19rc1", "0.8.7", "19rc1/0.8.7@600")
    has_index(scenario, "gin", 100)
    assert not scenario.diagnose().findings_with_ids("index-rebuild")


@pytest.mark.parametrize(
    ("noted", "built", "found"),
    [
        (("16.11/0.8.1@600", "16.16/0.8.7@800"), 799, True),
        (("16.11/0.8.1@600", "16.16/0.8.7@800"), 800, False),
        (("16.11/0.8.1@600", "16.14/0.8.5@700", "16.16/0.8.7@800"), 750, False),
        (("16.16/0.8.7@600",), 100, False),
        ((), 100, False),
    ],
)
def test_index_needs_a_rebuild_only_if_built_before_the_update(
    noted: tuple[str, ...], built: int, found: bool
) -> None:
    """The index's transaction ID is compared with the one at which each version started."""
    scenario = Scenario()
    runs(scenario, "16.16", "0.8.7", *noted)
    has_index(scenario, "hnsw", built)
    (*rest,) = scenario.diagnose().findings_with_ids("index-rebuild")
    assert bool(rest) is found
    if found:
        assert rest[0].evidence == ("public.items_idx",)
        assert rest[0].remedy.endswith(
            '"reindex index concurrently public.items_idx" -- -v ON_ERROR_STOP=1 -d keybuzz'
        )


def test_version_history_of_another_cluster_is_ignored() -> None:
    """A dump of all databases includes the version history, whose transaction IDs belong to the other cluster."""
    scenario = Scenario()
    row = ("16.16", "0.8.7", "900", SYSTEM_ID, "123 16.11/0.8.1@600 16.16/0.8.7@800")
    scenario.report("db-1", scenario.ask.views.versions, (row,))
    has_index(scenario, "hnsw", 1)
    assert not scenario.diagnose().findings_with_ids("index-rebuild")


def test_work_required_by_a_future_update_is_reported_in_advance() -> None:
    scenario = Scenario()
    has_index(scenario, "float", 750)
    has_index(scenario, "bpchar", 750, "codes_idx")
    scenario.report("db-1", scenario.ask.views.plugins, (("cdc", "wal2json"),))
    assert shown(scenario) == []
    found = scenario.diagnose().findings_with_ids("index-rebuild")
    assert [finding.severity for finding in found] == [Severity.NOTICE] * 2
    assert "rebuild them after updating to 16.16 or newer" in found[0].seen
    assert "NaN" in found[1].why
    (plugin,) = scenario.diagnose().findings_with_ids("plugin-refused")
    assert "as PostgreSQL 16.15 and newer require" in plugin.seen
    assert "output_plugin_libraries: 'pgoutput, test_decoding, wal2json'" in plugin.remedy


@pytest.mark.parametrize(
    ("version", "fixed"), [("17.11", "17.12"), ("17.12", None), ("18.6", "18.7"), ("18.7", None)]
)
def test_index_bugs_are_those_of_the_major_version(version: str, fixed: str | None) -> None:
    scenario = Scenario(INVENTORY.replace("versions: {", f"versions: {{postgresql: {version[:2]}, "))
    history = f"{SYSTEM_ID} {version}/0.8.1@700"
    scenario.report("db-1", scenario.ask.views.versions, ((version, "0.8.1", "900", SYSTEM_ID, history),))
    scenario.report("db-1", scenario.ask.views.indexes[1], (("public", "words", "gin", 800),))
    found = [
        each.seen.rpartition("updating to ")[2]
        for each in scenario.diagnose().findings_with_ids("index-rebuild")
    ]
    assert found == ([f"{fixed} or newer"] if fixed else [])


def recorded(scenario: Scenario) -> None:
    fact = next(f for f in scenario.named["db-2"].values() if getattr(f, "name", "") == "recorded passwords")
    scenario.report("db-2", fact, (("public", 2),))


# fmt: off
CASES: tuple[tuple[Break, list[tuple[str, str]], Severity, Action | None], ...] = (
    (collation_changed("db-1", "db-2", "db-3"), [("cluster", "collation-version")], WARNING, None),
    (collation_changed("db-3"), [("db-3", "collation-version")], WARNING, None),
    (skewed, [("db-3", "clock-skew")], CRITICAL, None),
    (no_backup_program, [("db-2", "backup-container")], WARNING, Action.APPLY_STEP),
    (backups(error="no route to host"), [("db-1", "backup-repository")], CRITICAL, None),
    (backups(made={"ended": OLD}), [("cluster", "backup-late")], WARNING, None),
    (backups(made={"damaged": "a page"}), [("cluster", "backup-damaged")], CRITICAL, None),
    (nearly_full, [("db-2", "disk-full")], WARNING, None),
    (quite_full, [("db-2", "disk-full")], CRITICAL, None),
    (docker_full, [("proxy-1", "disk-full")], WARNING, None),
    (small_host, [("db-2", "memory-parameters")], WARNING, None),
    (swapped, [("db-2", "memory-swapped")], WARNING, None),
    (taken, [("proxy-1", "port-taken")], CRITICAL, None),
    (few_files, [("proxy-1", "nofile-low")], CRITICAL, None),
    (missing, [("proxy-1", "container-missing")], CRITICAL, Action.APPLY_STEP),
    (stopped, [("db-2", "container-stopped")], CRITICAL, Action.START_CONTAINER),
    (restarting, [("proxy-2", "container-restarting")], CRITICAL, Action.APPLY_STEP),
    (old, [("db-3", "container-old")], WARNING, Action.APPLY_STEP),
    (rebuild_left, [("cluster", "raft-rebuild-unfinished")], CRITICAL, None),
    (restore_left, [("cluster", "restore-unfinished")], CRITICAL, None),
    (damaged_amid_rebuild, [("cluster", "raft-rebuild-unfinished")], CRITICAL, None),
    (hand_made, [("cluster", "cluster-unmanaged")], WARNING, None),
    (half_adopted, [("cluster", "cluster-unmanaged")], WARNING, None),
    (by_hand, [("db-3", "container-unmanaged")], WARNING, Action.APPLY_STEP),
    (no_image, [("db-2", "image-missing")], WARNING, Action.APPLY_STEP),
    (failed_build, [("cluster", "image-not-updated")], WARNING, None),
    (stranger, [("db-2", "data-shared")], CRITICAL, None),
    (not_loaded, [("proxy-1", "configuration-not-loaded")], WARNING, Action.APPLY_STEP),
    (wrong_mode, [("db-2", "data-permissions")], CRITICAL, Action.OWN_DATA),
    (wrong_mode_still_running, [("db-2", "data-permissions")], WARNING, Action.OWN_DATA),
    (raft_log(*EMPTY_LOG), [("db-2", "raft-log-damaged")], CRITICAL, Action.RENEW_RAFT_LOG),
    (raft_log(*ZEROS_IN_LOG), [("db-2", "raft-log-damaged")], CRITICAL, Action.RENEW_RAFT_LOG),
    (damaged_control, [("db-2", "data-unreadable")], CRITICAL, Action.REINITIALIZE),
    (damaged_control_still_streaming, [("db-2", "data-unreadable")], WARNING, Action.REWRITE_STATE_FILE),
    (mute_patroni, [("db-3", "patroni-silent")], CRITICAL, None),
    (two_leaders, [("cluster", "two-leaders")], CRITICAL, None),
    (stale, [("db-2", "leader-disagreement")], WARNING, Action.RESTART_PATRONI),
    (paused, [("cluster", "patroni-paused")], WARNING, Action.RESUME_PATRONI),
    (pending, [("db-2", "pending-restart")], WARNING, Action.RESTART_POSTGRESQL),
    (broken("PANIC:  could not locate a valid checkpoint record"),
     [("db-2", "replica-no-checkpoint")], CRITICAL, Action.RESTART_PATRONI),
    (broken("FATAL:  could not receive data from WAL stream: ERROR:  requested WAL segment 000000010000000000000003"
            " has already been removed"), [("db-2", "replica-wal-removed")], CRITICAL, Action.RESTART_PATRONI),
    (wal_lost_and_logged, [("db-2", "replica-wal-removed")], CRITICAL, Action.REINITIALIZE),
    (wal_lost, [("db-2", "replica-wal-removed")], CRITICAL, Action.RESTART_PATRONI),
    (broken("FATAL:  requested timeline 2 is not a child of this server's history"),
     [("db-2", "replica-diverged")], CRITICAL, Action.RESTART_PATRONI),
    (broken("FATAL:  requested timeline 3 is not in this server's history"),
     [("db-2", "replica-diverged")], CRITICAL, Action.RESTART_PATRONI),
    (broken("LOG:  record with incorrect prev-link B612682F/EC15A028 at 0/162141F8",
            "LOG:  waiting for WAL to become available at 0/16002000",
            "LOG:  record with incorrect prev-link B612682F/EC15A028 at 0/162141F8"),
     [("db-2", "replica-diverged")], CRITICAL, Action.RESTART_PATRONI),
    (broken("LOG:  record with incorrect prev-link B612682F/EC15A028 at 0/162141F8",
            "FATAL:  could not connect to the primary server: connection refused",
            "LOG:  record with incorrect prev-link B612682F/EC15A028 at 0/162141F8"),
     [("db-2", "replica-not-streaming")], CRITICAL, Action.RESTART_PATRONI),
    (broken('FATAL:  could not start WAL streaming: ERROR:  replication slot "db_2" does not exist'),
     [("db-2", "replica-slot-missing")], CRITICAL, Action.CREATE_SLOT),
    (slot_gone, [("db-2", "replica-slot-missing")], CRITICAL, Action.CREATE_SLOT),
    (broken("FATAL:  database system identifier differs between the primary and standby"),
     [("db-2", "replica-foreign")], CRITICAL, None),
    (broken('FATAL:  password authentication failed for user "replicator"'),
     [("db-2", "replica-password")], CRITICAL, Action.APPLY_STEP),
    (broken("LOG:  nothing that tells why"), [("db-2", "replica-not-streaming")], CRITICAL, Action.RESTART_PATRONI),
    (lagging, [("db-2", "replica-lag")], WARNING, None),
    (replay_paused, [("db-2", "replica-replay-paused")], WARNING, Action.RESUME_REPLAY),
    (asynchronous, [("cluster", "synchronous-missing")], CRITICAL, None),
    (ghost, [("cluster", "raft-ghost")], WARNING, Action.REMOVE_RAFT_MEMBER),
    (raft_password, [("db-2", "raft-password")], CRITICAL, Action.RESTART_PATRONI),
    (isolated, [("db-3", "raft-isolated")], CRITICAL, None),
    (no_database, [("cluster", "database-missing")], CRITICAL, Action.APPLY_STEP),
    (no_extension, [("cluster", "extension-missing")], CRITICAL, Action.APPLY_STEP),
    (old_on_disk, [("db-2", "extension-version")], CRITICAL, None),
    (newer_on_disk, [("cluster", "extension-differs")], CRITICAL, None),
    (role_missing, [("cluster", "role-missing")], CRITICAL, Action.APPLY_STEP),
    (trusting, [("db-2", "scram-missing")], CRITICAL, None),
    (recorded, [("db-2", "password-recorded")], WARNING, Action.APPLY_STEP),
    (updated_with_old_indexes, [("cluster", "index-rebuild")], WARNING, None),
    (updated_past_kbpg, [("cluster", "index-rebuild")], WARNING, None),
    (hnsw_under_an_old_vacuum, [("cluster", "pgvector-vulnerable")], WARNING, None),
    (strange_plugin, [("cluster", "plugin-refused")], CRITICAL, None),
    (fsync_off, [("db-1", "unsafe-setting")], CRITICAL, None),
    (serializable, [("cluster", "harmful-setting")], WARNING, None),
    (overridden, [("db-2", "setting-overridden")], WARNING, Action.RESET_PARAMETER),
    (raft_unpatched, [("cluster", "raft-unpatched")], WARNING, None),
    (consensus_lost, [("cluster", "consensus-lost")], CRITICAL, None),
    (standby_archive_fails, [("db-2", "archive-failing")], WARNING, None),
    (spool_of_root, [("db-2", "file-owner")], WARNING, Action.APPLY_STEP),
    (archive_fails, [("db-1", "archive-failing")], WARNING, None),
    (strange_slot, [("db-1", "slot-unused")], WARNING, None),
    (other_patroni, [("cluster", "versions-differ")], WARNING, None),
    (crowded, [("db-1", "connections-full")], WARNING, None),
    (rejected, [("db-2", "postgres-silent")], CRITICAL, None),
    (unreached, [("db-3", "raft-unreachable")], WARNING, None),
    (cut_apart, [("db-2", "raft-unreachable")], WARNING, None),
    (unknown_member, [("db-2", "raft-member-missing")], WARNING, None),
    (more_parallel, [("cluster", "pgvector-vulnerable")], WARNING, Action.APPLY_STEP),
    (wrong_node, [("proxy-1", "haproxy-route-wrong")], CRITICAL, None),
    (all_down, [("proxy-1", "haproxy-no-leader")], CRITICAL, None),
    (readers_refused, [("proxy-1", "reads-unusable")], CRITICAL, None),
    (mute_pooler, [("proxy-2", "pgbouncer-silent")], CRITICAL, Action.APPLY_STEP),
    (unfinished_pause, [("proxy-1", "pause-unfinished")], WARNING, Action.APPLY_STEP),
    (forgotten_pause, [("proxy-1", "pgbouncer-paused")], CRITICAL, Action.RESUME_POOLER),
    (waiting, [("proxy-1", "pgbouncer-waiting")], WARNING, None),
    (left_over, [("proxy-1", "session-left-over")], WARNING, Action.RECONNECT_POOLER),
    (php, [("cluster", "statement-unknown")], WARNING, None),
    (changed_paths, [("db-1", "search-path-changed")], WARNING, None),
    (bypass_haproxy, [("proxy-1", "pgbouncer-target")], CRITICAL, Action.APPLY_STEP),
    (no_function, [("cluster", "pgbouncer-auth-query")], CRITICAL, Action.APPLY_STEP),
    (no_vectors, [("proxy-1", "vector-unusable")], CRITICAL, None),
    (no_way, [("proxy-1", "pgbouncer-unusable")], CRITICAL, Action.RECONNECT_POOLER),
    (expiring, [("db-2", "certificate-expires")], WARNING, None),
    (expired, [("proxy-1", "certificate-expires")], CRITICAL, None),
    (own_expires, [("controller", "certificate-expires")], WARNING, None),
    (own_expired, [("controller", "certificate-expires")], CRITICAL, None),
    (authority_expires, [("controller", "certificate-expires")], WARNING, None),
    (authority_expired, [("controller", "certificate-expires")], CRITICAL, None),
    (open_file, [("proxy-1", "secrets-readable")], WARNING, Action.APPLY_STEP),
    (open_credentials, [("controller", "secrets-readable")], WARNING, Action.APPLY_STEP),
    (open_keys, [("controller", "secrets-readable")], WARNING, None),
    (edited, [("proxy-2", "drift")], WARNING, Action.APPLY_STEP),
    (patched, [("cluster", "drift")], WARNING, Action.APPLY_STEP),
    (other_memory, [("proxy-1", "drift")], WARNING, Action.APPLY_STEP),
    (limited_patroni, [("db-3", "drift")], WARNING, Action.APPLY_STEP),
)
# fmt: on


@pytest.mark.parametrize(
    ("apply", "expected", "severity", "action"), CASES, ids=lambda value: getattr(value, "__name__", None)
)
def test_one_fault_is_one_finding(
    apply: Break, expected: list[tuple[str, str]], severity: Severity, action: Action | None
) -> None:
    scenario = Scenario()
    apply(scenario)
    finding = only(scenario)
    assert [(finding.host, finding.id)] == expected
    assert finding.severity is severity
    assert (finding.repair.action if finding.repair else None) is action
    assert finding.seen
    assert "{" not in finding.remedy


@pytest.mark.parametrize("apply", [no_quorum, quorum_of_followers])
def test_both_findings_of_a_lost_quorum_have_the_same_remedy(apply: Break) -> None:
    scenario = Scenario()
    apply(scenario)
    critical = [each for each in scenario.diagnose().findings if each.severity is CRITICAL]
    assert [(each.id, each.remedy) for each in critical] == [
        ("no-leader", "kbpg consensus rebuild"),
        ("raft-no-quorum", "kbpg consensus rebuild"),
    ]


def test_restore_copy_is_only_a_notice() -> None:
    scenario = Scenario()
    restore_left(scenario, COPYING)
    assert shown(scenario) == []
    (found,) = (each for each in scenario.diagnose().findings if each.id == "restore-copy")
    assert (found.host, found.severity) == ("db-2", Severity.NOTICE)


def test_memory_limit_is_repaired_without_risk() -> None:
    scenario = Scenario()
    limited_patroni(scenario)
    finding = only(scenario)
    assert finding.seen == "memory:patroni: limit: 1GB → none"
    assert finding.repair is not None
    assert finding.repair.risk == "none"


def test_every_finding_is_covered_by_a_test() -> None:
    tried = {id_ for _, expected, _, _ in CASES for _, id_ in expected}
    here = {
        *(
            check.id
            for check in (*etcd.CHECKS, *etcd.EXTERNAL_CHECKS, *etcd.MIGRATION_CHECKS, etcd.LOG_CHECK)
        ),  # test_etcd_findings.py
        "ca-key-missing",  # test_ca_findings.py
        "ca-replacement-unfinished",
        "logs-not-arriving",  # tests/unit/logs/test_shipping_step.py
        "log-shipping-certificate",
        "log-shipper-container",
        "host-unreachable",
        "raft-no-quorum",
        "backup-none",
        "backup-first",
        "backup-stream",
        "pgbouncer-remote",
        "restore-copy",
        "unlogged-tables",
        "ssh-refused",
        "docker-down",
        "docker-restart",
        "docker-settings",
        "exporter-container",
        "host-empty",
        "no-leader",
        "role-password",
        "raft-silent",
    }
    left = {
        "address-missing", "memory-promised", "data-foreign", "identity-differs",  # the preflight's, tested there
        "postgres-down", "raft-deprecated", "haproxy-silent", "haproxy-unusable", "haproxy-replica-down",
        "reads-on-leader", "unmanaged",
        "history-container", "history-not-recorded",  # tests/unit/history
        "exporter-container", "prometheus-container",  # with `monitoring:`; tested on lab hosts
        "archive-conflict", "archive-discarded", "backup-failed", "backup-gap", "backup-page-errors",
        "backup-repository-space", "backup-test-failed",  # in test_backup_health.py
        "data-hidden",  # in test_promises.py
        "backup-lock",  # in test_object_lock.py
        "image-old", "image-stand-in", "pgbouncer-vulnerable",  # in test_image_findings.py
        "port-blocked", "volume-unmounted",  # in test_server_findings.py
        "slot-lost", "slot-lagging", "slot-not-replicated", "slot-unmanaged",  # in test_cdc_findings.py
        "maintenance-failed", "maintenance-skipped", "maintenance-missed",  # in test_maintenance_run.py
        "no-failover", "backup-same-host", "keepalived-down", "virtual-ip",  # in the lab
        "primary-stalled", "primary-fenced", "node-stalled", "lock-queue", "direct-connections-full",
        "freeze-overdue", "sequence-limit",  # in test_incident_findings.py and test_agreement.py
        "replica-identity-missing",  # in the lab
        "site-fenced", "site-switchover-unfinished", "site-source-lost", "site-not-streaming",
        "site-change-pending", "site-inventories-differ", "site-settings-differ",
        "site-lag",  # in test_site_findings.py
        "replica-isolated",  # in test_replica_only.py
        "patroni-thread-failing",  # in test_agreement.py
        "replica-timeline",  # in test_agreement.py
        "patroni-outdated",  # in test_patroni_findings.py
        "checksum-failure", "checksum-failure-past",  # in test_checksum_findings.py
        "index-invalid", "path-mtu", "temp-files",  # in test_daily_findings.py
        "notify-queue",  # in test_incident_findings.py
        "host-slow",  # in test_slow_hosts.py
        "writes-fail", "failover-would-fail", "restart-would-fail",
        "restore-would-fail", "recording-fails",  # in test_promises.py
        "replica-awaits-transaction",  # in test_overflowed_transactions.py
        "replica-rejoining",  # in test_rejoin_findings.py
        "upgrade-protection-missing",
        "upgrade-in-progress", "upgrade-not-following", "import-in-progress",  # in test_migration_findings.py
    }  # fmt: skip
    assert {check.id for check in diagnose.all_checks(CAPABILITIES)} == tried | here | left


def test_unresponsive_postgresql_is_reported_and_its_checks_count_as_unknown() -> None:
    """Checks that depend on it must be unknown, not passed."""
    scenario = Scenario()
    for host in scenario.context.db_names:
        scenario.mute(host, REJECTED)
    diagnosis = scenario.diagnose()
    assert [f.host for f in diagnosis.findings_with_ids("postgres-silent")] == ["db-1", "db-2", "db-3"]
    assert diagnosis.exit_code == Exit.FAILED
    assert REJECTED in diagnosis.findings_with_ids("postgres-silent")[0].seen
    assert diagnosis.unknown > 10
    # Two checks find a notice, and this one three
    assert diagnosis.passed + diagnosis.unknown == len(diagnose.checks_for(Scenario().context)) - 3
    assert diagnosis.to_json()["unknown"] == diagnosis.unknown


def one_query_fails(scenario: Scenario) -> None:
    scenario.silence("db-2", scenario.ask.views.identifier, 'could not open file "global/pg_control"')


def refused_superuser(scenario: Scenario) -> None:
    for host in scenario.context.db_names:
        scenario.mute(host, 'port 5432: password authentication failed for user "kb_admin"')


def stopped_node(scenario: Scenario) -> None:
    scenario.stop("db-2", "patroni")


def starting_node(scenario: Scenario) -> None:
    scenario.mute("db-2", "port 5432: the database system is starting up")
    scenario.change("db-2", scenario.ask.node, state="starting")


def test_host_without_disk_space_for_restored_data_suggests_restore_discard() -> None:
    scenario = Scenario()
    scenario.mute("db-2", "port 5432: connection refused")
    scenario.change("db-2", scenario.ask.node, state="stopped", role="uninitialized")
    scenario.change("db-2", DataFact("/opt/keybuzz/postgres/data"), version="")
    (finding,) = scenario.diagnose().findings_with_ids("postgres-down")
    assert finding.severity == Severity.WARNING
    assert finding.remedy == "kbpg restore discard"


@pytest.mark.parametrize(
    ("apply", "expected"),
    [
        (one_query_fails, []),
        (refused_superuser, [("cluster", "role-password")]),
        (stopped_node, [("db-2", "container-stopped")]),
        (starting_node, [("db-2", "postgres-down")]),
        (lambda scenario: scenario.off("db-2"), [("db-2", "host-unreachable")]),
    ],
)
def test_postgresql_is_not_reported_as_unresponsive_if_the_cause_is_known(
    apply: Break, expected: list[tuple[str, str]]
) -> None:
    scenario = Scenario()
    apply(scenario)
    assert shown(scenario)[:1] == expected
    assert not scenario.diagnose().findings_with_ids("postgres-silent")


def test_changed_password_of_another_role_does_not_explain_an_unresponsive_node() -> None:
    scenario = Scenario()
    rejected(scenario)
    scenario.role("kb_app", verifier=scenario.get("db-1", scenario.ask.roles)[REPLICATION_USER]["verifier"])
    assert {id_ for _, id_ in shown(scenario)} >= {"postgres-silent", "role-password"}


def test_a_changed_replication_password_explains_the_replicas() -> None:
    scenario = Scenario()
    replication_password(scenario)
    ids = {f.id for f in scenario.diagnose().findings if f.severity > Severity.NOTICE}
    assert ids == {"role-password", "synchronous-missing"}
    (finding,) = scenario.diagnose().findings_with_ids("role-password")
    assert finding.subject == REPLICATION_USER
    assert finding.explains == ("db-2: wrong replication password", "db-3: wrong replication password")


def test_a_password_stored_as_md5_differs_and_is_not_scram() -> None:
    scenario = Scenario()
    md5(scenario)
    assert {id_ for _, id_ in shown(scenario)} == {"role-password", "scram-missing"}


def test_md5_password_of_an_unmanaged_role_must_be_reset_by_the_superuser() -> None:
    """An application cannot change another role's password. If it is in the credentials file, a step sets it."""
    scenario = Scenario()
    md5(scenario)
    roles = scenario.get("db-1", scenario.ask.roles)
    old = {**next(iter(roles.values())), "login": True, "verifier": "md5" + "0" * 32}
    scenario.report("db-1", scenario.ask.roles, {**roles, "old_app": old})
    found = {each.subject: each.remedy for each in scenario.diagnose().findings_with_ids("scram-missing")}
    assert found.pop("old_app") == 'kbpg psql -c "\\password old_app"'
    (ours,) = found
    assert found[ours] == next(
        f.remedy for f in scenario.diagnose().findings_with_ids("role-password") if f.subject == ours
    )


def test_each_full_disk_is_reported_and_only_the_data_disk_explains_other_findings() -> None:
    scenario = Scenario(INVENTORY + "postgresql: {mounts: [/srv/backup]}\n")
    broken("FATAL:  the database system is starting up")(scenario)
    before = shown(scenario)
    disks(scenario, "db-2", data=50, docker=2, mount=9)
    seen = {f.seen.rpartition(" at ")[2]: f for f in scenario.diagnose().findings_with_ids("disk-full")}
    assert list(seen) == ["/var/lib/docker", "/srv/backup"]
    assert all(path in f.remedy and f.subject == path for path, f in seen.items())
    assert "containers cannot be replaced" in seen["/var/lib/docker"].why
    assert "archived" in seen["/srv/backup"].why
    assert set(before) <= set(shown(scenario))


def test_two_faults_at_once_are_two_findings() -> None:
    scenario = Scenario()
    wrong_mode(scenario)
    scenario.stop("proxy-2", "haproxy")
    assert shown(scenario) == [("proxy-2", "container-stopped"), ("db-2", "data-permissions")]


def test_a_stopped_container_does_not_hide_its_neighbour() -> None:
    scenario = Scenario()
    scenario.stop("proxy-1", "haproxy")
    forgotten_pause(scenario)
    assert shown(scenario) == [("proxy-1", "container-stopped"), ("proxy-1", "pgbouncer-paused")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tls", "between", "asked"),
    [
        ("require", False, "--cacert /srv/kb/haproxy/tls/ca.crt https"),
        ("off", False, "http"),
        # Patroni keeps its old TLS mode until every HAProxy checks both
        ("require", True, "http"),
        ("off", True, "--cacert /srv/kb/haproxy/tls/ca.crt https"),
    ],
)
def test_suggested_curl_command_uses_the_protocol_that_patroni_serves(
    tls: str, between: bool, asked: str
) -> None:
    text = INVENTORY.replace(
        "cluster: {name: test}", f"cluster: {{name: test, base_dir: /srv/kb}}\ntls: {tls}"
    )
    scenario = Scenario(text)
    scenario.context = dataclasses.replace(scenario.context, accepts_both_tls_modes=between)
    all_down(scenario)
    (no_leader,) = scenario.diagnose().findings_with_ids("haproxy-no-leader")
    assert no_leader.remedy.endswith(f" 'curl -sSI -m 3 {asked}://192.0.2.1:8008/primary'")

    scenario = Scenario(text)
    scenario.context = dataclasses.replace(scenario.context, accepts_both_tls_modes=between)
    servers = scenario.get("proxy-1", scenario.ask.haproxy)
    down = [dataclasses.replace(s, status="DOWN", check="L4TOUT") if s.name == "db-2" else s for s in servers]
    scenario.report("proxy-1", scenario.ask.haproxy, tuple(down))
    (replica,) = scenario.diagnose().findings_with_ids("haproxy-replica-down")
    assert replica.remedy.endswith(f" 'curl -sSI -m 3 {asked}://192.0.2.2:8008/replica'")


def test_db_host_certificate_includes_its_address() -> None:
    inventory = Scenario().context.inventory
    names = required_alt_names(inventory)
    assert all(host.address in names[host.name].as_strings() for host in inventory.db)


@pytest.mark.parametrize(
    ("database", "size", "remedy"),
    [
        ("keybuzz", 50, "raise pgbouncer.pool_size in the inventory"),
        ("byhand", UNLISTED_CONNECTIONS, "add the database to databases: in the inventory with a pool_size"),
    ],
)
def test_remedy_for_waiting_clients_depends_on_whether_the_database_is_in_the_inventory(
    database: str, size: int, remedy: str
) -> None:
    scenario = Scenario()
    waiting(scenario)
    pooler = scenario.get("proxy-1", scenario.ask.pooler)
    pools = tuple({**row, "database": database} for row in pooler.pools)
    scenario.change("proxy-1", scenario.ask.pooler, pools=pools)
    finding = only(scenario)
    assert finding.id == "pgbouncer-waiting"
    assert finding.evidence == (f"50 server connections are active, pool size {size}",)
    assert finding.remedy == f"{remedy}, then kbpg apply-all"


def test_data_is_not_removed_without_a_primary_of_the_same_cluster() -> None:
    scenario = Scenario()
    broken("PANIC:  could not locate a valid checkpoint record")(scenario)
    scenario.change("db-2", scenario.ask.node, system_identifier="1")
    assert only(scenario).repair is None


def test_primary_that_only_kbpg_cannot_reach_is_still_the_primary() -> None:
    scenario = Scenario()
    scenario.off("db-1")
    for name in ("db-2", "db-3"):
        scenario.change(name, scenario.ask.node, receiving=True)
        others = {"192.0.2.1:7000": True, "192.0.2.2:7000": True, "192.0.2.3:7000": True}
        scenario.change(
            name,
            scenario.ask.member,
            partners={k: v for k, v in others.items() if k != f"192.0.2.{name[-1]}:7000"},
        )
    for proxy in scenario.context.proxy_names:
        scenario.report(proxy, scenario.ask.haproxy, Scenario().get(proxy, scenario.ask.haproxy))
    assert [id_ for _, id_ in shown(scenario)] == ["host-unreachable"]


def test_no_secret_is_in_a_finding() -> None:
    scenario = Scenario()
    password = scenario.context.credentials.app_password.reveal()
    verifier = "SCRAM-SHA-256$4096:c2FsdA==$b25l:dHdv"
    scenario.stop("db-2", "patroni", "restarting")
    scenario.log(
        "db-2", "patroni", f"ERROR: ALTER ROLE kb_app PASSWORD '{password}'", f"STATEMENT: '{verifier}'"
    )
    text = str([f.to_json() for f in scenario.diagnose().findings])
    assert password not in text
    assert "c2FsdA==" not in text
    assert "ALTER ROLE kb_app PASSWORD '***'" in text


def test_previous_password_is_masked_during_an_unfinished_rotation() -> None:
    """It may still be the one in use."""
    scenario, former = Scenario(), generate("kb_admin", "kb_app")
    scenario.context = scenario.context.with_previous_credentials(former)
    scenario.stop("db-2", "patroni", "restarting")
    scenario.log("db-2", "patroni", f"ERROR: ALTER ROLE kb_app PASSWORD '{former.app_password.reveal()}'")
    text = str([f.to_json() for f in scenario.diagnose().findings])
    assert former.app_password.reveal() not in text
    assert "ALTER ROLE kb_app PASSWORD '***'" in text


def test_remedy_for_a_stopped_container_is_its_step_on_that_host() -> None:
    scenario = Scenario()
    stopped(scenario)
    (finding,) = scenario.diagnose().findings_with_ids("container-stopped")
    assert finding.remedy == "kbpg step 02 --host db-2"


def test_patroni_3_calls_its_leader_master() -> None:
    assert {"master", "primary"} <= LEADER_ROLES
    scenario = Scenario()
    scenario.change("db-1", scenario.ask.node, role="master")
    assert shown(scenario) == []


def test_strict_synchronous_mode_reports_blocked_writes() -> None:
    scenario = Scenario(INVENTORY.replace("{name: test}", "{name: test, synchronous: strict}"))
    asynchronous(scenario)
    first = scenario.diagnose().findings[0]
    assert (first.id, first.seen) == (
        "synchronous-missing",
        "commits on db-1 wait for a replica, so applications cannot write",
    )
    assert first.evidence[-1].endswith("failover --to db-1 --accept-loss")


def test_findings_that_explain_each_other_are_all_shown() -> None:
    def seen(host: str) -> Callable[[object], list[Observation]]:
        return lambda _: [Observation(host, "it")]

    one = Check("one", "one", CRITICAL, "because", "do", seen("db-1"), explained_by=("two",))
    two = Check("two", "two", CRITICAL, "because", "do", seen("db-1"), explained_by=("one",))
    diagnosis = run_checks(Scenario().snapshot(), (one, two))
    assert [f.id for f in diagnosis.findings] == ["one", "two"]


def test_worst_comes_first_and_decides_the_exit_code() -> None:
    scenario = Scenario()
    edited(scenario)
    assert scenario.diagnose().exit_code == Exit.DIFFERS
    mute_pooler(scenario)
    assert [f.severity for f in scenario.diagnose().findings][:2] == [CRITICAL, WARNING]
    assert scenario.diagnose().exit_code == Exit.FAILED
    assert [f.host for f in scenario.diagnose().filter_by_hosts(["db-1"]).findings] == ["cluster", "cluster"]


STARTED = datetime(2026, 11, 23, 13, 33, 55, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(("seconds", "severity"), [(5, WARNING), (60, CRITICAL)])
def test_unresponsive_patroni_is_only_a_warning_just_after_startup(
    seconds: float, severity: Severity
) -> None:
    scenario = Scenario()
    mute_patroni(scenario)
    scenario.taken = STARTED + seconds
    assert only(scenario).severity is severity


@pytest.mark.parametrize(("seconds", "id_"), [(5, "raft-silent"), (60, "raft-password")])
def test_closed_raft_connection_means_a_wrong_password_except_just_after_startup(
    seconds: float, id_: str
) -> None:
    scenario = Scenario()
    scenario.report("db-2", scenario.ask.member, RaftConnectionClosed("any wording"))
    scenario.lonely("db-2")
    scenario.taken = STARTED + seconds
    assert id_ in {finding.id for finding in scenario.diagnose().findings}


def test_invalid_configuration_is_reported_with_the_specific_log_line() -> None:
    """The last line is from a lab host's HAProxy 3.0, and does not name the cause."""
    scenario = Scenario()
    scenario.stop("proxy-2", "haproxy", "restarting")
    line = "[ALERT]    (1) : config : parsing [/etc/haproxy/haproxy.cfg:68]: unknown keyword 'nonsense'"
    scenario.log(
        "proxy-2",
        "haproxy",
        line,
        "[ALERT]    (1) : config : Error(s) found in configuration file : /etc/haproxy/haproxy.cfg",
        "[ALERT]    (1) : config : Fatal errors found in configuration.",
    )
    assert scenario.diagnose().findings[0].seen.endswith(line)


def test_maintenance_mode_does_not_hide_a_missing_primary() -> None:
    scenario = Scenario()
    paused(scenario)
    scenario.change("db-1", scenario.ask.node, role="replica", replicas=())
    found = scenario.diagnose()
    assert [f.id for f in found.findings if f.severity is CRITICAL][:1] == ["no-leader"]
    assert ("cluster", "patroni-paused") in shown(scenario)
    assert found.exit_code == 1


def test_manually_disabled_haproxy_server_is_reported_with_the_command_to_enable_it() -> None:
    scenario = Scenario()
    servers = scenario.get("proxy-1", scenario.ask.haproxy)
    scenario.report(
        "proxy-1", scenario.ask.haproxy, tuple(dataclasses.replace(s, status="MAINT") for s in servers)
    )
    diagnosis = scenario.diagnose()
    for finding, server in (
        (diagnosis.findings_with_ids("haproxy-no-leader")[0], "primary/db-1"),
        (diagnosis.findings_with_ids("haproxy-replica-down")[0], "replicas/db-2"),
    ):
        assert f"set server {server} state ready" in finding.remedy
        assert "the server was taken out of service" in finding.why


# --- slots that Patroni recreates ----------------------------------------------------------------------


def test_slot_of_a_former_member_is_left_for_patroni_to_drop() -> None:
    """If it were dropped manually, Patroni would recreate it within two HA cycles."""
    scenario = Scenario()
    strange_slot(scenario)
    configured(scenario, ignore_slots=[{"name": "another"}, {"name": "other", "type": "logical"}])
    (found,) = (each for each in scenario.diagnose().findings if each.id == "slot-unused")
    assert found.severity is Severity.NOTICE
    assert found.seen == 'slot "other" belongs to a member that has left, and retains 5GB of WAL (extended)'
    assert found.remedy.startswith("wait: Patroni drops it 86400 s after the member was last seen")


@pytest.mark.parametrize("slots", [{"other": {"type": "physical"}}, {"other": None}])
def test_permanent_slot_is_not_reported_as_unused(slots: object) -> None:
    scenario = Scenario()
    strange_slot(scenario)
    configured(scenario, slots=slots, ignore_slots=None)
    assert "slot-unused" not in {each.id for each in scenario.diagnose().findings}


def test_unconfirmed_pause_is_reported() -> None:
    scenario = Scenario()
    paused(scenario)
    configured(scenario, kbpg_unconfirmed_pause="2026-12-18T23:50:00Z")
    found = only(scenario)
    assert (found.id, found.remedy.split()[-1]) == ("patroni-paused", "resume")
    assert any("at 2026-12-18T23:50:00Z by a `kbpg pause` that failed" in line for line in found.evidence)


@pytest.mark.parametrize("host", ["db-1", "db-2", "proxy-1"])
def test_reinstalled_host_is_one_finding(host: str) -> None:
    scenario = Scenario()
    scenario.bare(host)
    about = [f for f in scenario.diagnose().findings if f.host == host]
    assert [f.id for f in about] == ["host-empty"]
    assert (about[0].remedy == "kbpg apply-all") is (host != "db-1")
    # A host is claimed before anything is installed there
    assert (about[0].repair is None) is (host == "db-1")


def test_empty_hosts_are_not_rebuilt_while_the_only_copy_of_the_data_may_be_offline() -> None:
    scenario = Scenario()
    scenario.off("db-1")
    scenario.bare("db-2")
    scenario.bare("db-3")
    found = scenario.diagnose().findings_with_ids("host-empty")
    assert [f.host for f in found] == ["db-2", "db-3"]
    assert {f.repair for f in found} == {None}
    assert all(f.remedy.startswith("bring db-1 back;") for f in found)


def test_an_empty_host_is_installed_alone_while_another_is_unreachable() -> None:
    scenario = Scenario()
    scenario.off("proxy-1")
    scenario.bare("db-2")
    (found,) = scenario.diagnose().findings_with_ids("host-empty")
    assert found.remedy == "kbpg apply-all --host db-2"


def test_empty_hosts_that_are_a_majority_are_not_built() -> None:
    scenario = Scenario()
    record = json.dumps({"cluster": "test", "system_identifier": SYSTEM_ID})
    scenario.report(
        "db-1", cluster_record_fact(scenario.context.inventory), FileState("0:0", 0o644, "", record)
    )
    scenario.bare("db-2")
    scenario.bare("db-3")
    scenario.change("db-1", scenario.ask.node, role="replica")
    found = scenario.diagnose().findings_with_ids("host-empty")
    assert {f.repair for f in found} == {None}
    assert all("kbpg consensus rebuild --without db-2 --without db-3" in f.remedy for f in found)


@pytest.mark.parametrize(
    ("daemon", "content", "seen"),
    [
        (False, None, "live-restore is off"),
        (False, b'{"live-restore": false}', "live-restore is off"),
        (
            True,
            b"{}",
            "live-restore is on, but not set in daemon.json: it will be off after Docker's next restart",
        ),
    ],
)
def test_missing_docker_live_restore_is_reported(daemon: bool, content: bytes | None, seen: str) -> None:
    scenario = Scenario()
    scenario.change("db-2", SystemFact(), daemon=DockerDaemon(live_restore=daemon))
    scenario.change("db-2", DaemonFileFact(), content=content)
    (found,) = scenario.diagnose().findings_with_ids("docker-restart")
    assert (found.host, found.seen, found.remedy) == ("db-2", seen, "kbpg step 01 --host db-2")
    assert found.repair


@pytest.mark.parametrize(
    ("text", "content", "daemon", "ids"),
    [
        ("live_restore: off, ", b"{}", DockerDaemon(), []),
        ("", b"{}", DockerDaemon(swarm=True), []),
        ("", b'{\n  // ours\n  "icc": true\n}', DockerDaemon(), ["docker-settings"]),
        ("live_restore: off, ", b"{\n  // ours\n}", DockerDaemon(), ["docker-settings"]),
    ],
)
def test_live_restore_is_not_required_where_it_is_disabled_or_cannot_be_set(
    text: str, content: bytes, daemon: DockerDaemon, ids: list[str]
) -> None:
    scenario = Scenario(INVENTORY.replace("prepare: {", f"prepare: {{{text}"))
    scenario.change("db-2", SystemFact(), daemon=daemon)
    if DaemonFileFact().key in scenario.answers["db-2"]:
        scenario.change("db-2", DaemonFileFact(), content=content)
    found = [f for f in scenario.diagnose().findings if f.host == "db-2"]
    assert [f.id for f in found] == ids
    assert all("daemon.json, line 2: JSON does not allow comments" in f.seen for f in found)


def test_leftover_session_state_is_reported_with_its_owner() -> None:
    scenario = Scenario()
    left_over(scenario)
    assert only(scenario).evidence == ("kb_app in keybuzz (migrate): an advisory lock",)


def test_prepared_statement_errors_name_the_role_application_and_database() -> None:
    scenario = Scenario()
    php(scenario)
    finding = only(scenario)
    assert (
        finding.seen
        == "kb_app (my shop) in keybuzz deallocates prepared statements that do not exist in its session "
        "(errors in the log: 1)"
    )
    assert "kbpg uri --format php" in finding.remedy
    name = 'kb_app@keybuzz  ERROR:  prepared statement "_pg3_0" does not exist'
    scenario.report("db-1", UnknownStatementsFact(), (f"2026-01-02 03:04:05.678 UTC [71] {name}",))
    assert only(scenario).remedy.startswith("disable prepared statements")
