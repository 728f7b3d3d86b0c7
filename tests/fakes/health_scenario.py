"""A healthy cluster as facts, built from the steps' desired state, and ways to break it."""

import copy
import dataclasses
import functools
import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tests.fakes.certificates import placeholders
from tests.fakes.fake_docker import listed
from tests.fakes.probe_results import passed_probes

from kbpg.capabilities.backup.resources.repository import StanzasFact
from kbpg.capabilities.backup.resources.repository_order import Uploads, UploadsFact
from kbpg.capabilities.backup.services.archiver import Archiver, ArchiverFact
from kbpg.capabilities.backup.services.backup_state import BackupState, BackupStateFact
from kbpg.capabilities.backup.services.pgbackrest import (
    SecretsFact,
    SeenBackup,
    Stanza,
    repository_config_digest,
)
from kbpg.capabilities.backup.services.repository_space import RepositorySpaceFact
from kbpg.capabilities.backup.services.wal_stream import DataLossWindow, SafeFact
from kbpg.capabilities.cdc.slots import NodeSlots, SlotsFact
from kbpg.capabilities.history.collector import CollectorStatusFact
from kbpg.capabilities.migration.services.progress import ImportProgress, ImportProgressFact
from kbpg.capabilities.monitoring.exporter_containers import MetricsFact
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cluster.assessment.host_promises import list_services
from kbpg.cluster.assessment.log_promise import LogTail, LogTailFact
from kbpg.cluster.assessment.queries import PostgresStatus, ReplicationConnection
from kbpg.cluster.assessment.write_promise import WriteObstaclesFact, pooled_sessions
from kbpg.cluster.subtransactions import overflowed_fact
from kbpg.common.errors import HostError
from kbpg.common.secret import Secret
from kbpg.credentials import scram
from kbpg.credentials.certificate_store import StoredCertificates
from kbpg.credentials.file import ParsedCredentialsFile
from kbpg.credentials.model import generate, generate_password
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore, LoginRejected, NotKnown, RestFact, SqlFact
from kbpg.engine.model import ABSENT, CLUSTER, CONTROLLER, Resource
from kbpg.health.collect import snapshot_queries
from kbpg.health.diagnose import Diagnosis, run_checks
from kbpg.health.incident_queries import DiskContentsFact, InodeUsersFact
from kbpg.health.queries import (
    BuildTimeFact,
    ChangedPathsFact,
    DiskUsage,
    HealthQueries,
    LogsFact,
    NeighboursFact,
    PgbouncerPackageFact,
    StepResources,
    SwappedFact,
    UnknownStatementsFact,
    list_step_resources,
)
from kbpg.health.snapshot import Snapshot
from kbpg.inventory import load
from kbpg.inventory.types import POOLER_ROLE
from kbpg.on_host.backup.verdict import BACKUPS, LAST_SEGMENT, Verdict
from kbpg.on_host.history.settings import RecorderStatus
from kbpg.services.connectivity import ConnectivityFact, FirewallNameFact
from kbpg.services.container_files import WithoutDocker
from kbpg.services.damaged_pages import LoggedPagesFact
from kbpg.services.data_directory import DataFact, DataState, ownership_record_path
from kbpg.services.divergence import BranchFact
from kbpg.services.docker import (
    DB_EXPORTERS,
    LABEL_INPUTS,
    LABEL_SPEC,
    PROXY_EXPORTERS,
    ContainersFact,
    Image,
    ImagesFact,
)
from kbpg.services.files import AnyEntryFact, FileFact, FileState, content_digest
from kbpg.services.haproxy import DirectUsageFact, Server
from kbpg.services.layout import REPLICATION_USER, REWIND_USER
from kbpg.services.machine import (
    ClockFact,
    ClockOffset,
    Disk,
    DiskFact,
    DiskSizeFact,
    DockerDaemon,
    Hardware,
    HardwareFact,
    System,
    SystemFact,
)
from kbpg.services.path_mtu import PathMtuFact
from kbpg.services.patroni import ClusterFact, Member, NodeStatus, StreamingReplica
from kbpg.services.pgbackrest_version import BackupServiceVersionFact, NodeVersionFact
from kbpg.services.pgbouncer import PgBouncerStatus
from kbpg.services.quorum import ConsensusMember
from kbpg.services.raft import RaftPatchFact
from kbpg.services.running_config import WrittenSecretsFact
from kbpg.services.sql_facts import RowsFact
from kbpg.services.temp_files import InitialTempFileLimitFact, TempFilesFact
from kbpg.services.templates import render
from kbpg.services.virtual_ip import AddressesFact, ClientQueryFact, OtherHolderFact, ReachableFact
from kbpg.services.volumes import DataInUseFact, MissingLinkTargetFact, MissingVolumesFact
from kbpg.steps.images import patroni_image, proxy_images
from kbpg.steps.resources.adoption import AdoptionCheck
from kbpg.steps.resources.connection_budget import DirectClientsFact
from kbpg.steps.resources.container import Container, ContainerSpec, LoadedConfiguration, MemoryCgroupFact
from kbpg.steps.resources.files import (
    DataDirectory,
    DataDirectoryFact,
    Directory,
    DirectoryFact,
    File,
    ListingFact,
)
from kbpg.steps.resources.firewall import LoadedRules, RulesFact, UnitFact, UnitState
from kbpg.steps.resources.grants import privileges_in_version
from kbpg.steps.resources.identity import RemovedFile, immutable_ports
from kbpg.steps.resources.live_restore import DaemonFile, DaemonFileFact
from kbpg.steps.resources.ownership import ForeignFileFact
from kbpg.steps.resources.patroni import desired_configuration
from kbpg.steps.resources.preflight.ports import PortsFact, PortsInUse
from kbpg.steps.resources.system import SysctlFact
from kbpg.steps.resources.userlist import AuthUserEntry, UserlistFact
from kbpg.steps.resources.virtual_ip import AddressUserFact
from kbpg.steps.s00_credentials import CredentialsFact, StoredFact

INVENTORY = """\
cluster: {name: test}
prepare: {sysctls: report, clock: report, firewall: off}
versions: {pgvector: 0.8.1}
backup: {repositories: [{type: directory, path: /srv/backup}], encrypt: false}
db:
  - {name: db-1, address: 192.0.2.1}
  - {name: db-2, address: 192.0.2.2}
  - {name: db-3, address: 192.0.2.3}
proxies:
  - {name: proxy-1, address: 192.0.2.11}
  - {name: proxy-2, address: 192.0.2.12}
"""
SYSTEM_ID = "7711359422993199136"
NAMES = ("patroni", "haproxy", "pgbouncer", "pgbackrest", "kbpg-wal-stream")
IDS = {
    name: f"{number}" * 64
    for number, name in enumerate(
        (*NAMES, *DB_EXPORTERS.names, PROXY_EXPORTERS.names[1], "kbpg-query-history"), 1
    )
}
GB = 1 << 30
DEBIAN = System(
    "debian",
    "",
    "Debian 13",
    "x86_64",
    True,
    "26.1.5",
    "",
    "chronyd",
    1048576,
    daemon=DockerDaemon(live_restore=True),
)


def context(text: str = INVENTORY) -> Context:
    """Return the inventory and credentials of a simulated cluster."""
    parsed = load.parse(text, Path("inventory.yaml"))
    own = {name: generate_password() for name in parsed.login_roles}
    return Context(
        parsed,
        dataclasses.replace(CREDENTIALS, roles=own),
        pki=placeholders(parsed),
        capabilities=CAPABILITIES,
    )


CREDENTIALS = generate("kb_admin", "kb_app")
FOUND = ParsedCredentialsFile(Path("postgres.env"), Secret(""), CREDENTIALS.values(), {}, {}, 0o600)
_VERIFIERS = {
    name: scram.make_verifier(password)
    for name, password in (
        ("kb_admin", CREDENTIALS.superuser_password),
        ("kb_app", CREDENTIALS.app_password),
        (REPLICATION_USER, CREDENTIALS.replication_password),
        (REWIND_USER, CREDENTIALS.rewind_password),
        (POOLER_ROLE, CREDENTIALS.pgbouncer_password),
    )
}


class QueriedFacts(FactStore):
    """Holds only the facts that a diagnosis queries.

    Reading any other is a bug: on real hosts it would be unknown.
    """

    def get(self, host: str, key: str) -> object:
        """Return the answer. Raises `NotKnown`."""
        asked = self._answers.get(host)
        assert asked is None or key in asked, (
            f"`{key}` is read and never asked of {host}: add it to `wanted` in health/queries.py"
        )
        return super().get(host, key)


class Scenario:
    """A healthy cluster whose primary is db-1. `answers` has each host's facts by key; change them to break it."""

    def __init__(self, text: str = INVENTORY) -> None:
        vars(self).update(vars(_healthy(text, Path.cwd())))
        self.answers = {host: dict(answers) for host, answers in self.answers.items()}
        self.unreachable = {}

    def _build(self, text: str) -> None:
        self.context = context(text)
        self._placed: tuple[Context, StepResources] | None = None
        self.ask = HealthQueries(self.context)
        self.members_fact = ClusterFact(self.context.inventory.ports.patroni)
        self.unreachable: dict[str, HostError] = {}
        self.taken: float | None = None
        self.answers: dict[str, dict[str, Any]] = {}
        self.named: dict[str, dict[str, Any]] = {}
        for host, facts in snapshot_queries(self.context, self._items).items():
            logs = [LogsFact(self.containers(host).names)] if host != CONTROLLER else []
            for fact in (*facts, *logs):
                self.named.setdefault(host, {})[fact.key] = fact
                self.answers.setdefault(host, {})[fact.key] = self._answer(host, fact)
        self.settle(self.context)
        self._answer_probes()

    def _answer_probes(self) -> None:
        """A diagnosis runs these after its first round."""
        for name in self.context.db_names:
            self.answers[name][overflowed_fact(self.context).key] = ()
        for service in list_services(self.context):
            fact = service.new_probes(self.context, self.context.db_names)
            self.named[service.host][fact.key] = fact
            self.answers[service.host][fact.key] = passed_probes(fact)
        for proxy in self.context.proxy_names:
            for session in pooled_sessions(self.context):
                self.named[proxy][session.key] = session
                self.answers[proxy][session.key] = True

    def answer_adoption_queries(self) -> None:
        """A diagnosis adds these if a cluster record is missing."""
        for fact in AdoptionCheck(self.context, self._facts()).required_facts():
            for host in self.context.db_names:
                self.answers[host].setdefault(fact.key, self._answer(host, fact))

    def settle(self, wanted: Context) -> None:
        """Give every host the state that the steps desire for this context."""
        self.context = wanted
        for fact in self.named[CONTROLLER].values():
            if isinstance(fact, StoredFact):
                self.report(CONTROLLER, fact, self._answer(CONTROLLER, fact))
        for _, item in self._items:
            self._as_wanted(item.place, item.resource)

    # --- breaking it ---------------------------------------------------------------------------------

    def get(self, host: str, fact: Any) -> Any:
        """Return one of a host's facts."""
        return self.answers[host][fact.key]

    def report(self, host: str, fact: Any, answer: Any) -> None:
        """Replace one of a host's facts."""
        assert fact.key in self.answers[host], f"{host} is never asked {fact.key}"
        self.answers[host][fact.key] = answer

    def change(self, host: str, fact: Any, **values: Any) -> None:
        """Replace some fields of one of a host's facts."""
        self.report(host, fact, dataclasses.replace(self.get(host, fact), **values))

    def silence(self, host: str, fact: Any, why: str = "no answer") -> None:
        """Make a query to a host fail."""
        self.report(host, fact, NotKnown(why))

    def containers(self, host: str) -> ContainersFact:
        """Return the query for the host's containers."""
        return self.snapshot().containers_fact(host)

    def container(self, host: str, name: str) -> dict[str, Any]:
        """Return one container, for the test to modify."""
        found = copy.deepcopy(dict(self.get(host, self.containers(host))))
        self.report(host, self.containers(host), found)
        return dict.__getitem__(found, name)

    def stop(self, host: str, name: str, status: str = "exited") -> None:
        """Stop a container, so that its service no longer responds."""
        self.container(host, name)["State"].update(Status=status, ExitCode=137)
        self.deaf(host, name)

    def deaf(self, host: str, name: str) -> None:
        """Make a container's services unresponsive, also as seen by those that depend on them."""
        for key, fact in self.named[host].items():
            if _serves(fact, name, self.context):
                self.answers[host][key] = NotKnown("nothing answers there")
        if name == "patroni":
            self.lonely(host)

    def mute(self, host: str, why: str = "port 5432: connection refused") -> None:
        """Make PostgreSQL on a db host fail all of kbpg's queries, while the other nodes still see it as healthy."""
        for fact in self.named[host].values():
            if isinstance(fact, SqlFact):
                self.report(host, fact, LoginRejected(why) if "authentication" in why else NotKnown(why))

    def lonely(self, host: str) -> None:
        """Make the other nodes report this node as down."""
        address = self.context.inventory.host(host).address
        for other in self.context.db_names:
            status = self.get(other, self.ask.member)
            if other != host and isinstance(status, ConsensusMember):
                partners = {**status.partners, f"{address}:7000": False}
                alone = not any(partners.values())
                self.change(other, self.ask.member, partners=partners, has_quorum=not alone)
            node = self.get(other, self.ask.node)
            if isinstance(node, NodeStatus):
                rest = tuple(each for each in node.replicas if each.name != host)
                self.change(other, self.ask.node, replicas=rest)
        for proxy in self.context.proxy_names:
            servers = self.get(proxy, self.ask.haproxy)
            if not isinstance(servers, NotKnown):
                self.report(proxy, self.ask.haproxy, tuple(_down(each, host) for each in servers))

    def off(self, host: str) -> None:
        """Power a host off."""
        self.unreachable[host] = HostError(
            host, f"no answer from {host}:22 within 5 s", hint="is the host up?"
        )
        for key in self.answers[host]:
            self.answers[host][key] = NotKnown(f"{host} is not connected")
        if host in self.context.db_names:
            self.lonely(host)
        for name in self.context.db_names[1:] if host == self.context.db_names[0] else ():
            if name not in self.unreachable:
                self.change(name, self.ask.node, receiving=False)

    def bare(self, host: str) -> None:
        """Bring a host back reinstalled, without Docker."""
        for name in tuple(self.get(host, self.containers(host))):
            self.deaf(host, name)
        for key, fact in self.named[host].items():
            if isinstance(fact, ContainersFact | ImagesFact):
                self.answers[host][key] = {}
            elif isinstance(
                fact, DirectoryFact | FileFact | UserlistFact | DataDirectoryFact | DaemonFileFact
            ):
                self.answers[host][key] = None
            elif isinstance(fact, DataFact):
                self.answers[host][key] = DataState("/opt/keybuzz/postgres/data/pgdata", present=False)
            elif isinstance(fact, LogsFact | NeighboursFact):
                self.answers[host][key] = NotKnown("Docker is not installed")
        self.change(host, SystemFact(), docker="missing", daemon=DockerDaemon())

    def lost(self, host: str) -> None:
        """Make a running replica stop streaming."""
        self.change(host, self.ask.node, receiving=False)
        leader = self.get("db-1", self.ask.node)
        rest = tuple(each for each in leader.replicas if each.name != host)
        self.change("db-1", self.ask.node, replicas=rest)

    def lag(self, member: str, size: int, seconds: float | None = None) -> None:
        """Set a replica's replay lag, as the primary reports it."""
        rest = [each for each in self.get("db-1", self.ask.postgres).followers if each.name != member]
        behind = ReplicationConnection(member, "streaming", "quorum", size, seconds)
        self.change("db-1", self.ask.postgres, followers=(*rest, behind))

    def log(self, host: str, name: str, *lines: str) -> None:
        """Set the last lines of a container's log."""
        fact = LogsFact(self.containers(host).names)
        self.report(host, fact, {**self.get(host, fact), name: lines})

    def role(self, name: str, **values: Any) -> None:
        """Change a role, or remove it."""
        roles = copy.deepcopy(self.get("db-1", self.ask.roles))
        if values:
            roles[name].update(values)
        else:
            del roles[name]
        self.report("db-1", self.ask.roles, roles)

    def nobodys(self) -> None:
        """Make it a cluster that kbpg did not start: no cluster record, and no label on the db hosts' containers."""
        for host in self.context.inventory.db:
            self.report(
                host.name, FileFact(ownership_record_path(self.context.inventory.cluster.base_dir)), None
            )
            self.container(host.name, "patroni")["Config"]["Labels"] = {}
        self.answer_adoption_queries()

    # --- looking -------------------------------------------------------------------------------------

    def snapshot(self) -> Snapshot:
        """Return the snapshot that a diagnosis would take."""
        return Snapshot(self.context, self._facts(), self._items, self.unreachable, self.taken)

    def diagnose(self) -> Diagnosis:
        """Return the findings."""
        return run_checks(self.snapshot())

    def _facts(self, place: str = CLUSTER) -> Facts:
        knowledge = QueriedFacts()
        for host, answers in self.answers.items():
            knowledge.put(host, answers)
        return Facts(knowledge, place)

    @property
    def _items(self) -> StepResources:
        """Return the steps' resources for the current context. They are cached, because rendering dominates test
        time.
        """
        if self._placed is None or self._placed[0] is not self.context:
            self._placed = (self.context, list_step_resources(self.context))
        return self._placed[1]

    # --- a healthy one -------------------------------------------------------------------------------

    def _answer(self, host: str, fact: Any) -> Any:
        simple: dict[type, Any] = {
            SystemFact: DEBIAN,
            DaemonFileFact: DaemonFile("/etc/docker/daemon.json", 812, {}, b'{"live-restore": true}'),
            HardwareFact: Hardware(8 * GB, 4),
            WriteObstaclesFact: {},
            SwappedFact: 0,
            LoggedPagesFact: (),
            PathMtuFact: {},
            TempFilesFact: (),
            DiskContentsFact: (),
            InodeUsersFact: (),
            DirectClientsFact: (0, 0),
            DirectUsageFact: {},
            FirewallNameFact: "",
            MissingVolumesFact: {},
            MissingLinkTargetFact: None,
            DataInUseFact: True,
            PgbouncerPackageFact: "1.26.2-1.pgdg13+1",
            BuildTimeFact: time.time(),
            UnknownStatementsFact: (),
            ChangedPathsFact: (),
            ClockFact: ClockOffset(0.0, 0.01),
            NeighboursFact: (),
            BranchFact: None,
            AddressUserFact: "ours",
            AddressesFact: {},
            ReachableFact: True,
            ClientQueryFact: "",
            OtherHolderFact: None,
            PortsFact: PortsInUse(addresses=frozenset({"127.0.0.1", *self._address(host)})),
            DirectoryFact: ("0:0", 0o755),
            ListingFact: frozenset({"raft.journal"}),
            DataDirectoryFact: DataDirectory("999:999", 0o700, ""),
            DataFact: DataState("/opt/keybuzz/postgres/data/pgdata", True, "16", SYSTEM_ID, True, 1795440897),
            FileFact: None,
            UserlistFact: None,
            MemoryCgroupFact: True,
            SysctlFact: {},
            ContainersFact: {},
            CredentialsFact: FOUND,
            RulesFact: LoadedRules(),
            UnitFact: UnitState(systemd=False),
            MetricsFact: True,
            StanzasFact: {},
            UploadsFact: Uploads(),
            BackupServiceVersionFact: "2.60.0",
            NodeVersionFact: "2.60.0",
            DiskSizeFact: 100 * GB,
            InitialTempFileLimitFact: None,
            ImportProgressFact: ImportProgress(0, False, False, None),
            ForeignFileFact: "",
            AnyEntryFact: True,
            RaftPatchFact: True,
            ArchiverFact: Archiver(),
            RepositorySpaceFact: 80 * GB,
            SecretsFact: self.context.credentials.external,
            SafeFact: DataLossWindow(40.0, 0.3),
        }
        if isinstance(fact, StoredFact):
            return StoredCertificates(self.context.inventory.pki_path, self.context.pki.file_contents())
        if isinstance(fact, ConnectivityFact):
            return dict.fromkeys(fact.endpoints, "open")
        if isinstance(fact, ImagesFact):
            return self._images()
        if isinstance(fact, DiskFact):
            return Disk(fact.path, 80 * GB, 1_000_000, "ext2/ext3")
        if isinstance(fact, LogsFact):
            return dict.fromkeys(fact.names, ("it works",))
        for kind, answer in simple.items():
            if isinstance(fact, kind):
                return answer
        if isinstance(fact, RowsFact):
            return self._rows(host, fact)
        if isinstance(fact, WithoutDocker):
            return self._answer(host, fact.probe)
        if isinstance(fact, LogTailFact):
            return LogTail(now=20, marked_at=10, start=0, last_entry=10)
        if isinstance(fact, CollectorStatusFact):
            return {host: RecorderStatus(has_sampled=True, verified_seconds=10)}
        return self._service(host, fact)

    def _address(self, host: str) -> set[str]:
        return set() if host == CONTROLLER else {str(self.context.inventory.host(host).address)}

    def _images(self) -> dict[str, Image]:
        specs = (patroni_image(self.context), *proxy_images(self.context))
        return {spec.name: Image(spec.inputs, "", "amd64") for spec in specs}

    def _service(self, host: str, fact: Any) -> Any:
        names = self.context.db_names
        others = [name for name in names if name != host]
        addresses = {name: self.context.inventory.host(name).address for name in names}
        leads = host == names[0]
        if isinstance(fact, BackupStateFact):
            return self._backed_up(host, leads=leads)
        replicas = tuple(
            StreamingReplica(name, "streaming", "quorum", REPLICATION_USER) for name in names[1:]
        )
        members = tuple(
            Member(n, "replica" if i else "leader", "streaming", addresses[n], 0) for i, n in enumerate(names)
        )
        role = "primary" if leads else "replica"
        node = NodeStatus(
            "running",
            role,
            1,
            "5.0.0",
            SYSTEM_ID,
            False,
            False,
            not leads,
            replicas if leads else (),
            "test",
            host,
        )
        own = f"{addresses.get(host)}:7000"
        raft = ConsensusMember(
            f"{addresses[names[0]]}:7000", True, 3, 99, 9, {f"{addresses[n]}:7000": True for n in others}, own
        )
        checked = [(proxy, name) for proxy in ("primary", "replicas") for name in names]
        servers = tuple(_server(p, n, up=(p == "primary") is (n == names[0])) for p, n in checked)
        followers = tuple(ReplicationConnection(n, "streaming", "quorum", 0, None) for n in others if leads)
        known = {
            self.ask.postgres.key: PostgresStatus(not leads, "16.11", leads, followers=followers),
            self.ask.node.key: node,
            self.members_fact.key: members,
            self.ask.member.key: raft,
            self.ask.haproxy.key: servers,
            self.ask.pooler.key: _pooler(),
            self.ask.roles.key: _roles(),
            self.ask.usage.key: (DiskUsage(self.context.inventory.cluster.base_dir, 100 * GB, 80 * GB),),
            self.ask.usage_on_db.key: (
                DiskUsage(self.context.inventory.cluster.base_dir, 100 * GB, 80 * GB),
            ),
            self.ask.config.key: {},
            SlotsFact(self.context.superuser_login()).key: NodeSlots({}),
            WrittenSecretsFact("").key: None,
        }
        return known[fact.key]

    def _rows(self, host: str, fact: RowsFact) -> Any:
        if fact.name == "upgrade leftovers":
            return ()
        leads, views = host == self.context.db_names[0], self.ask.views
        slots = tuple(
            (name.replace("-", "_"), "physical", True, "reserved", 0) for name in self.context.db_names[1:]
        )
        address = self.context.inventory.db[0].address
        known: dict[str, Any] = {
            views.identifier.key: ((SYSTEM_ID,),),
            views.slots.key: slots if leads else (),
            views.settings.key: SETTINGS,
            views.overridden.key: (),
            views.session_defaults.key: (),
            views.rules.key: (("host", "all", "all", "192.0.2.11", "scram-sha-256", ""),),
            views.available.key: (("vector", "0.8.1", False),),
            **{fact.key: () for fact in (views.sessions, views.prepared, views.horizons, views.notify_queue)},
            **{fact.key: () for fact in (*views.old_tables, *views.sequences, *views.invalid_indexes)},
            views.versions.key: (("16.11", "0.8.1", "900", SYSTEM_ID, f"{SYSTEM_ID} 16.11/0.8.1@700"),),
            views.plugins.key: (),
            **{fact.key: () for fact in (*views.indexes, *views.held, *views.unlogged, *views.collations)},
            views.primary.key: ((False, address),),
            views.replicas.key: ((True, "192.0.2.2"),),
            views.pooled.key: ((False, address),),
            views.reads.key: ((True, "192.0.2.2"),),
            views.vector.key: (("1",),),
            self.ask.extensions.key: (("plpgsql", "1.0"), ("vector", "0.8.1")),
        }
        by_name: dict[str, Any] = {
            "unapplied parameters": (),
            "database oids": ((16384, "keybuzz"), (5, "postgres")),
            "postmaster settings": (("max_connections", "100"),),
            "databases": (
                ("postgres", "UTF8", True, ["public"], "kb_admin", "C.UTF-8"),
                ("keybuzz", "UTF8", True, ["kb_app"], "kb_app", "C.UTF-8"),
            ),
            "privileges of PUBLIC": ((False, False, True),),
            "schemas": (("public", "pg_database_owner"),),
            "default privileges": tuple(
                ("kb_admin", "public", kind, "kb_app", right)
                for kind in ("tables", "sequences")
                for right in privileges_in_version(kind, self.context.inventory.versions.major)
            ),
            "pg_rewind privileges": ((True,) * 4,),
            "settings of roles and databases": (
                ("ROLE", "kb_app", "idle_in_transaction_session_timeout=0s"),
            ),
            "auth query": (self._function(),),
            "configuration load": (("then", False),),
            "route": ((True,),),
            "answers": ((1,),),
            "vector": (("1",),),
            "extensions": (("plpgsql", "1.0"), ("pg_stat_statements", "1.10")),
            "pg_hba.conf rules": (("host", ["replication"], ["replicator"], "all", None, "scram-sha-256"),),
            "recorded passwords": (),
            "health invalid databases": (),
            "update of pg_stat_statements": (),
            "roles with an access rule": (),
            "role attributes": (),
            "data directory": (("/var/lib/postgresql/data/pgdata",),),
        }
        return known.get(fact.key, by_name.get(fact.name))

    def _function(self) -> tuple[Any, ...]:
        body = render("sql/pgbouncer_user_lookup.body.sql.j2", inventory=self.context.inventory)
        owner = self.context.inventory.cluster.superuser
        return (body, True, "search_path=pg_catalog, pg_temp", owner, POOLER_ROLE, POOLER_ROLE)

    def _as_wanted(self, place: str, resource: Resource) -> None:
        """Give a place the state that a resource desires."""
        seen = self._facts(place)
        if isinstance(resource, File) and resource.want(seen) is ABSENT:
            self.report(place, FileFact(resource.path, resource.secret), None)
        elif isinstance(resource, File):
            content = resource.desired_content(seen)
            found = content_digest(content, secret=resource.secret)
            text = None if resource.secret else content.decode()
            state = FileState(resource.owner, resource.mode, found, text)
            self.report(place, FileFact(resource.path, resource.secret), state)
            if isinstance(resource, AuthUserEntry):
                self.report(place, resource.listed, listed(content))
        elif isinstance(resource, RemovedFile):
            self.report(place, resource.facts[0], None)
        elif isinstance(resource, Directory):
            self.report(place, DirectoryFact(resource.path), (resource.owner, resource.mode))
        elif isinstance(resource, Container):
            fact = next(fact for fact in resource.facts if isinstance(fact, ContainersFact))
            self.report(place, fact, {**self.get(place, fact), resource.spec.name: inspected(resource.spec)})
        elif isinstance(resource, LoadedConfiguration):
            text = resource.config.marker_content(IDS[resource.config.container]).decode()
            self.report(place, FileFact(resource.config.marker), FileState("0:0", 0o600, "", text))
        elif resource.id == "patroni:config":
            for name in self.context.db_names:
                self.report(name, self.ask.config, desired_configuration(self.context, seen))
        elif resource.id == "identity:claimed":
            ports = immutable_ports(self.context.inventory)
            record = json.dumps({"cluster": "test", "system_identifier": SYSTEM_ID, "ports": ports})
            path = ownership_record_path(self.context.inventory.cluster.base_dir)
            self.report(place, FileFact(path), FileState("0:0", 0o600, "", record))

    def _backed_up(self, name: str, *, leads: bool) -> BackupState:
        """Return a db host's backup state: one backup, an hour old."""
        ended = datetime.now(UTC) - timedelta(hours=1)
        made = SeenBackup("20261224-020000F", "full", ended, ended, 1, 2, GB, GB // 5)
        stanza = f"test-{SYSTEM_ID}"
        wanted = self.context.inventory.backup
        place = self.context.inventory.host(name)
        version = repository_config_digest(self.context, place) if wanted and place.role == "db" else ""
        seen = (Stanza(stanza, (made,)),)
        now = datetime.now(UTC)
        verdicts = tuple(Verdict(each, 1, now.timestamp()) for each in (BACKUPS, LAST_SEGMENT))
        return BackupState(now, leads, "", stanza, seen, version, verdicts=verdicts, now=now.timestamp())


@functools.lru_cache(maxsize=8)
def _healthy(text: str, _here: Path) -> Scenario:
    """Return a shared cluster that must not be modified. Each test gets its own `Scenario` with these facts.

    The paths of the controller's files depend on where the test runs.
    """
    scenario = Scenario.__new__(Scenario)
    scenario._build(text)
    return scenario


SETTINGS = (
    ("fsync", "on", None, False),
    ("full_page_writes", "on", None, False),
    ("max_connections", "200", None, False),
    ("max_parallel_maintenance_workers", "0", None, False),
    ("password_encryption", "scram-sha-256", None, False),
    ("shared_buffers", "262144", "8kB", False),
    ("synchronous_standby_names", 'ANY 1 ("db-2","db-3")', None, False),
)


def inspected(spec: ContainerSpec) -> dict[str, Any]:
    """Return a container as `docker inspect` shows it."""
    labels = {LABEL_INPUTS: spec.inputs, LABEL_SPEC: spec.digest()}
    tmpfs = {path.partition(":")[0]: path.partition(":")[2] for path in spec.tmpfs}
    return {
        "Id": IDS[spec.name],
        "Name": f"/{spec.name}",
        "RestartCount": 0,
        "State": {
            "Status": "running",
            "StartedAt": "2026-11-23T13:33:55.476424581Z",
            "ExitCode": 0,
            "OOMKilled": False,
            "FinishedAt": "2026-11-23T13:33:52.5Z",
        },
        "Config": {
            "Image": spec.image,
            "Labels": labels,
            "Cmd": list(spec.command),
            "StopTimeout": spec.stop_timeout,
            "User": spec.user,
            "Healthcheck": {
                "Test": ["CMD-SHELL", spec.health.command] if spec.health else ["NONE"],
                "Interval": 30_000_000_000,
                "Timeout": 5_000_000_000,
                "StartPeriod": 60_000_000_000,
                "Retries": 3,
            },
        },
        "HostConfig": {
            "RestartPolicy": {"Name": "unless-stopped"},
            "NetworkMode": "host",
            "Binds": list(spec.mounts),
            "Tmpfs": tmpfs,
            "Ulimits": [],
            "ShmSize": spec.shm_size,
            "Privileged": False,
            "Memory": spec.memory,
            "MemorySwap": spec.memory,
            "ReadonlyRootfs": True,
            "CapAdd": None,
            "CapDrop": ["ALL"],
            "SecurityOpt": ["no-new-privileges"],
            "PidsLimit": spec.pids_limit,
        },
    }


def _server(proxy: str, name: str, *, up: bool) -> Server:
    status, check = ("UP", "L7OK") if up else ("DOWN", "L7STS Service Unavailable")
    return Server(proxy, name, status, check)


def _down(server: Server, host: str) -> Server:
    return dataclasses.replace(server, status="DOWN", check="L4TOUT") if server.name == host else server


def _roles() -> dict[str, dict[str, Any]]:
    own = {"kb_admin": ("superuser", "replication"), REPLICATION_USER: ("replication",)}
    return {
        name: {
            "login": True,
            "superuser": "superuser" in own.get(name, ()),
            "replication": "replication" in own.get(name, ()),
            "verifier": verifier,
            "valid": True,
        }
        for name, verifier in _VERIFIERS.items()
    }


def _pooler() -> PgBouncerStatus:
    pool = {
        "database": "keybuzz",
        "user": "kb_app",
        "cl_active": 1,
        "cl_waiting": 0,
        "sv_active": 1,
        "maxwait": 0,
    }
    row = {"name": "keybuzz", "host": "127.0.0.1,192.0.2.12", "port": 5432, "paused": 0, "disabled": 0}
    console = {"name": "pgbouncer", "host": None, "port": 6432, "paused": 0, "disabled": 0}
    return PgBouncerStatus((pool,), (row, console), version="1.24.1")


def _serves(fact: Any, name: str, context: Context) -> bool:
    ports = context.inventory.ports
    mine = {
        "patroni": (ports.postgresql, ports.patroni, ports.raft),
        "haproxy": (ports.primary, ports.replicas, ports.stats),
        "pgbouncer": (ports.pgbouncer,),
    }[name]
    if isinstance(fact, RestFact):
        return fact.port in mine
    login: Any = getattr(fact, "login", None)
    port = login.port if login else getattr(fact, "port", None)
    return port in mine
