"""Part of step 02: the record of the consensus store, and etcd if that is the store. Raft is part of Patroni."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kbpg.common.errors import UsageError
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import Placed, PlanNotes, Requirement, Resource, Stage, on_each
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.external_etcd import EXTERNAL_ETCD
from kbpg.inventory.hosts import Host
from kbpg.inventory.zones import zone_risks
from kbpg.services import external_etcd
from kbpg.services.consensus import STORES
from kbpg.services.consensus_record import IMPLIED_RECORD, find_record, record_facts
from kbpg.services.cpu_shares import DATABASE_CPU_SHARES
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.etcd import QUOTA, ROOT_PASSWORD_FILE
from kbpg.services.etcd_revocation import CRL_FILE, Revocations
from kbpg.services.files import combined_digest
from kbpg.services.layout import BRIDGE, ETCD, OWNER, PATRONI, RAFT_VOTER, host_paths
from kbpg.services.node_roles import is_configured_as_voter, patroni_config_fact
from kbpg.services.state_file import CONSENSUS_STATE
from kbpg.services.templates import render, templates_directory
from kbpg.steps.images import etcd_image
from kbpg.steps.node import CertificateFile, tls_file_resources
from kbpg.steps.resources.container import (
    ContainerConfiguration,
    ContainerSpec,
    RemovedContainers,
)
from kbpg.steps.resources.etcd import (
    EtcdContainer,
    EtcdUser,
    MissingMember,
    NoFormerEtcdUsers,
    OneMemberAtATime,
    UnchangedEtcdPorts,
)
from kbpg.steps.resources.external_etcd import ExternalEtcdAccess, ExternalEtcdKeys
from kbpg.steps.resources.files import Directory, File
from kbpg.steps.resources.first_primary import FirstPrimary
from kbpg.steps.resources.identity import RemovedFile
from kbpg.steps.resources.image import Images
from kbpg.steps.selection import StageId
from kbpg.steps.stage_list import on_cluster, on_controller, per_host

STOP_TIMEOUT = 15


@dataclass(frozen=True)
class StoreStages:
    context: Context

    def directories(self) -> Sequence[str]:
        """Return the directories to remove once another store is in use."""
        return ()

    def for_adoption(self) -> Sequence[Stage]:
        raise UsageError(
            "only a cluster that uses Raft can be adopted",
            hint="set consensus: raft in the inventory; you can migrate to etcd afterwards",
        )

    def access(self) -> Sequence[Stage]:
        """These come first, so that a new cluster is not recorded as using a store that does not work."""
        return ()

    def members(self) -> Sequence[Stage]:
        return ()

    def restarts(self) -> Sequence[Stage]:
        return ()

    def cleanup(self) -> Sequence[Stage]:
        return ()


class RaftStages(StoreStages):
    def for_adoption(self) -> Sequence[Stage]:
        return ()


class EtcdStages(StoreStages):
    def directories(self) -> Sequence[str]:
        paths = host_paths(self.context)
        return paths.etcd_dir, paths.etcd_data_dir

    def access(self) -> Sequence[Stage]:
        ports = on_each(self.context.topology.voters, UnchangedEtcdPorts(self.context))
        return (Stage("etcd ports", ports, requirement=True),)

    def members(self) -> Sequence[Stage]:
        context = self.context
        hosts = context.topology.voter_hosts
        image = Images(ETCD, [etcd_image(context)], context.topology.voters)
        missing = tuple(Placed(h.name, _container(MissingMember, context, h)) for h in hosts)
        return (
            Stage("etcd image", on_controller(image)),
            Stage("etcd files", per_host(context, hosts, _files)),
            Stage("missing etcd members", missing, OneMemberAtATime(context)),
            Stage("etcd user", on_cluster(EtcdUser(context)), id=StageId.ETCD_USER),
        )

    def restarts(self) -> Sequence[Stage]:
        context = self.context
        hosts = context.topology.voter_hosts
        containers = tuple(Placed(h.name, _container(EtcdContainer, context, h)) for h in hosts)
        return (Stage("etcd members", containers, OneMemberAtATime(context)),)

    def cleanup(self) -> Sequence[Stage]:
        users = NoFormerEtcdUsers(self.context)
        return (Stage("former etcd users", on_cluster(users), id=StageId.FORMER_ETCD_USERS),)


class ExternalEtcdStages(StoreStages):
    def directories(self) -> Sequence[str]:
        return (host_paths(self.context).etcd_client_dir,)

    def access(self) -> Sequence[Stage]:
        context = self.context
        names = self.context.db_names
        files = tuple(Placed(name, each) for name in names for each in _client_files(context))
        keys = Stage("external etcd keys", on_cluster(ExternalEtcdKeys(context)), requirement=True)
        return (
            Stage("external etcd", on_each(names, ExternalEtcdAccess(context)), requirement=True),
            # An upgrade creates a cluster from existing data, under new keys
            *(() if context.sibling else (keys,)),
            Stage("etcd certificates", files),
        )


STORE_STAGES = {"raft": RaftStages, "etcd": EtcdStages, EXTERNAL_ETCD: ExternalEtcdStages}


def _store(context: Context) -> StoreStages:
    return STORE_STAGES[context.inventory.consensus](context)


def setup_stages(context: Context, *, adopting: bool = False) -> Sequence[Stage]:
    if adopting:
        context.topology.require_only_voters("adopt a cluster")
        return _store(context).for_adoption()
    return (
        *_role_stages(context),
        *_store(context).access(),
        Stage("consensus record", on_each(context.db_names, _record_file(context))),
        _unused_store_stage(context),
        Stage("first primary", on_cluster(FirstPrimary(context))),
        *_store(context).members(),
    )


def _role_stages(context: Context) -> Iterator[Stage]:
    """Neither is marked as a requirement, which would have to be met before a vote can be taken away."""
    if context.inventory.first_db.zone:
        warnings = [f"warning: {text}" for text in zone_risks(context.inventory)]
        yield Stage("zones", on_cluster(PlanNotes("zones", warnings)))
    if names := context.topology.replica_only:
        yield Stage("replica-only hosts", on_each(names, NoVote(context)))


def member_directories(context: Context) -> Sequence[str]:
    """Return the store's directories on a voter. Step 02 writes again what a client needs."""
    return _store(context).directories()


def store_stages(context: Context) -> Sequence[Stage]:
    """Return the stages after which Patroni can use the store."""
    return (*_store(context).access(), *_store(context).members(), *restart_stages(context))


def restart_stages(context: Context) -> Sequence[Stage]:
    """These follow the nodes: a Patroni from before kbpg 0.7 may stop the primary when a member restarts."""
    return _store(context).restarts()


def cleanup_stages(context: Context) -> Sequence[Stage]:
    """Return the stages that remove what the loss of the store or a password rotation has left behind."""
    chosen = RemovedFile(host_paths(context).first_primary_file)
    return (
        Stage("finish first primary", on_each(context.db_names, chosen)),
        *_store(context).cleanup(),
    )


def _unused_store_stage(context: Context) -> Stage:
    """This precedes the nodes: on a host that missed the end of a migration, a voter still has Raft's port."""
    paths = host_paths(context)
    names = [BRIDGE, RAFT_VOTER]
    directories = [paths.bridge_dir]
    for other in (each for each in STORES if each != context.inventory.consensus):
        names += STORES[other].own_containers
        directories += STORE_STAGES[other](context).directories()
    unused = RemovedContainers(context, "consensus:unused", names, tuple(directories))
    return Stage("unused consensus store", on_each(context.db_names, unused))


def _client_files(context: Context) -> Iterator[Resource]:
    """Patroni reads them for each new connection, so renewed ones need no reload."""
    directory = host_paths(context).etcd_client_dir
    found = context.etcd_certificates
    yield Directory(directory, owner=OWNER, mode=0o700)
    if found:
        yield CertificateFile(f"{directory}/{CA_FILE}", found.ca, owner=OWNER, mode=0o600)
    if found and found.client:
        bundle = found.client.certificate + found.client.key.reveal().encode()
        yield CertificateFile(
            f"{directory}/{external_etcd.CLIENT_FILE}", bundle, owner=OWNER, mode=0o600, secret=True
        )


def _record_file(context: Context) -> File:
    def is_unnecessary(facts: Facts) -> bool:
        return find_record(context, facts) == IMPLIED_RECORD

    return File(
        CONSENSUS_STATE.path(context),
        lambda facts: find_record(context, facts).to_text().encode(),
        mode=0o600,
        sources=[(host.name, fact) for host in context.inventory.db for fact in record_facts(context)],
        absent=is_unnecessary,
    )


def _files(context: Context, host: Host) -> list[Resource]:
    """etcd reads its certificate for each new connection, so a renewed one needs no reload."""
    paths = host_paths(context)
    revoked = Revocations(context)
    directories = (paths.etcd_data_dir, paths.etcd_dir, f"{paths.etcd_dir}/{TLS_DIRECTORY}")
    client = render("etcd/etcdctl.j2", host=host, port=context.inventory.ports.etcd)
    return [
        *(Directory(path, owner=OWNER, mode=0o700) for path in directories),
        *tls_file_resources(context, host, paths.etcd_dir, None),
        File(revoked.record.path, revoked.record_content, owner=OWNER, sources=revoked.sources),
        CertificateFile(f"{paths.etcd_dir}/{CRL_FILE}", revoked.crl_content, sources=revoked.sources),
        File(f"{paths.etcd_dir}/start.sh", (templates_directory() / "etcd/start.sh").read_bytes()),
        File(f"{paths.etcd_dir}/etcdctl", client.encode(), mode=0o755),
    ]


def _container(kind: type[EtcdContainer], context: Context, host: Host) -> EtcdContainer:
    paths = host_paths(context)
    ports = context.inventory.ports
    image = etcd_image(context)
    clients = f"{host.address}:{ports.etcd}"
    peers = f"{host.address}:{ports.etcd_peer}"
    tls = {"cert-file": "server.crt", "key-file": "server.key", "trusted-ca-file": CA_FILE}
    options = {
        "name": peers,
        "listen-client-urls": f"https://{clients}",
        "advertise-client-urls": f"https://{clients}",
        "listen-peer-urls": f"https://{peers}",
        "initial-advertise-peer-urls": f"https://{peers}",
        # A trusted CA makes a client certificate mandatory. With --client-cert-auth too, the JSON API that Patroni
        # uses would reject every certificate that has a common name.
        **{f"{kind}{key}": f"/etc/etcd/tls/{file}" for kind in ("", "peer-") for key, file in tls.items()},
        "peer-client-cert-auth": "true",
        **{f"{kind}-crl-file": f"/etc/etcd/{CRL_FILE}" for kind in ("client", "peer")},
        # The default tokens name a log index, and a re-created etcd makes their requests wait until it gets there
        "auth-token": f"jwt,sign-method=HS256,priv-key=/var/lib/etcd/{ROOT_PASSWORD_FILE},ttl=24h",
        "strict-reconfig-check": "false",  # it delays each join by 5 s, and a learner cannot cost the quorum
        "bcrypt-cost": 4,  # the passwords are random, and Patroni logs in again whenever it changes members
        "quota-backend-bytes": QUOTA,
        "auto-compaction-retention": "1h",
        "snapshot-count": 10_000,
        "max-snapshots": 2,
        "max-wals": 2,
    }
    spec = ContainerSpec(
        name=ETCD,
        image=image.name,
        inputs=image.inputs,
        command=("sh", "/etc/etcd/start.sh", *(f"--{key}={value}" for key, value in options.items())),
        mounts=(f"{paths.etcd_dir}:/etc/etcd:ro", f"{paths.etcd_data_dir}:/var/lib/etcd:rw"),
        stop_timeout=STOP_TIMEOUT,
        restart_for=combined_digest([context.pki.ca]),
        cpu_shares=DATABASE_CPU_SHARES,
    )
    return kind(context, spec, ContainerConfiguration(ETCD, paths.loaded_config_marker(ETCD), ""))


class NoVote(Requirement):
    """A replica-only host does not run as a voter. `operations/host_removal.py` sees to that before the steps."""

    id = "patroni:replica only"

    def __init__(self, context: Context) -> None:
        self._config = patroni_config_fact(context)
        self.facts = (self._config, DB_CONTAINERS)

    def problem(self, facts: Facts) -> list[str]:
        if not is_configured_as_voter(facts.get(self._config)) or PATRONI not in facts.get(DB_CONTAINERS):
            return []
        return [
            "this host still has a vote, which only kbpg apply-all without --host removes",
            "hint: if the cluster is down or being upgraded, keep the host's role for now",
        ]
