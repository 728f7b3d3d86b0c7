"""Patroni on one db host: its files, its container, and reloading its configuration."""

import hashlib
import json
import shlex
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.outage.reader import describe_missing_primary
from kbpg.cluster.patroni_change import PatroniUnauthorized, request_patroni_change
from kbpg.cluster.replica_drain import draining_replica
from kbpg.cluster.restart import restart_primary_in_place
from kbpg.common.errors import CredentialsError, HostError
from kbpg.common.wait import Poll
from kbpg.credentials.apt_keys import apt_key_copies
from kbpg.credentials.certificate_store import CA_FILE, LeafCertificate
from kbpg.credentials.certificates.parsing import common_name, parse_certificates
from kbpg.credentials.certificates.user_supplied import load_user_leaf
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Change, Impact, Resource, Runtime, State, Undo
from kbpg.engine.transport import rest
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.trust import BUNDLE, CERTIFICATE, KEY, TLS_DIRECTORY, certificate_directory
from kbpg.inventory.access_rules import admitted_proxies, roles_mapped_to_pooler
from kbpg.inventory.hosts import Host
from kbpg.services import etcd, patroni
from kbpg.services.connectivity import is_listening
from kbpg.services.consensus import consensus_store
from kbpg.services.cpu_shares import DATABASE_CPU_SHARES
from kbpg.services.docker import DB_CONTAINERS, signal_container_command
from kbpg.services.files import combined_digest
from kbpg.services.layout import (
    CONTAINER_DATA_PATH,
    OWNER,
    PATRONI,
    PATRONI_STOP_TIMEOUT,
    POSTGRES_RUNNING_TEST,
    host_paths,
)
from kbpg.services.node_package import NODE_REVISION, NODE_ZIP, node_zip, patroni_command
from kbpg.services.node_roles import node_parameters, node_shm_size, node_startup_settings
from kbpg.services.patroni import REST_USER, NodeFact
from kbpg.services.postgres import max_connections
from kbpg.services.templates import render
from kbpg.steps.hooks import InstallHooks
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.container import (
    Container,
    ContainerConfiguration,
    ContainerSpec,
    DockerHealthCheck,
    LoadedBeforeReplacement,
    LoadedConfiguration,
    MemoryLimit,
    postgres_pids_limit,
    read_log_tail,
    tmpfs_mount,
)
from kbpg.steps.resources.files import ContentValidator, File
from kbpg.steps.resources.patroni import restart_impact
from kbpg.steps.resources.probe import Probe

# --- Certificates ---


PUBLIC_TLS_FILES = frozenset({CA_FILE, CERTIFICATE})
"""Files without a private key, whose diff may be shown."""


class CertificateFile(File):
    """A certificate or key on a host. `kbpg credentials renew-tls` runs every step that has one."""

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Omit the changed lines, which are base64."""
        return change.diff_lines()


def tls_file_contents(context: Context, host: Host, *, bundle: bool = False) -> Mapping[str, bytes]:
    """Return the TLS files by name. With `bundle`, certificate and key share one file, as HAProxy requires."""
    leaf = context.pki.hosts[host.name]
    key = leaf.key.reveal().encode()
    if bundle:
        return {CA_FILE: context.pki.ca, BUNDLE: leaf.certificate + key}
    return {CA_FILE: context.pki.ca, CERTIFICATE: leaf.certificate, KEY: key}


def tls_file_resources(
    context: Context,
    host: Host,
    directory: str,
    marker: str | None,
    *,
    bundle: bool = False,
    owner: str = OWNER,
) -> list[File]:
    """Return the TLS files as resources below `directory`. `marker` records what their service has loaded."""
    return [
        CertificateFile(
            f"{directory}/{TLS_DIRECTORY}/{name}",
            content,
            owner=owner,
            mode=0o600,
            secret=name not in PUBLIC_TLS_FILES,
            marker=marker,
            impact=Impact.RELOAD,
        )
        for name, content in tls_file_contents(context, host, bundle=bundle).items()
    ]


@dataclass(frozen=True)
class ConfigDirectory:
    """The directory from which a container loads its configuration and the host's certificate."""

    context: Context
    host: Host
    container: str
    path: str
    impact: Impact = Impact.NONE
    owner: str = OWNER
    mode: int = 0o600
    bundle: bool = False

    @property
    def marker(self) -> str:
        return host_paths(self.context).loaded_config_marker(self.container)

    def file(
        self, name: str, content: bytes, *, secret: bool = False, check: ContentValidator | None = None
    ) -> File:
        return File(
            f"{self.path}/{name}",
            content,
            owner=self.owner,
            mode=self.mode,
            secret=secret,
            check=check,
            marker=self.marker,
            impact=self.impact,
        )

    def tls_files(self) -> list[File]:
        """These must be written first, because the other files refer to them."""
        return tls_file_resources(
            self.context, self.host, self.path, self.marker, bundle=self.bundle, owner=self.owner
        )

    def configuration(self, *contents: bytes, revision: str = "") -> ContainerConfiguration:
        tls = tls_file_contents(self.context, self.host, bundle=self.bundle)
        digest = combined_digest([*contents, *tls.values()], revision=revision)
        return ContainerConfiguration(self.container, self.marker, digest)


# --- Waiting for a healthy cluster ---


FORM_DEADLINE = 180.0
"""Seconds without progress until there is a primary and all replicas stream. Measured on empty hosts: 7 s."""


def cluster_healthy_probe(context: Context) -> Probe:
    """Return the probe for one primary that all other nodes stream from, except those excluded by `--host`."""
    names = context.db_names
    left = context.db_names_outside_limit
    node = NodeFact(context.inventory.ports.patroni)
    config = patroni.ConfigFact(context.inventory.ports.patroni)

    def require_stored_configuration(facts: Facts) -> None:
        """In an empty store, the primary writes it one HA cycle after its promotion. Later stages read it."""
        try:
            facts.get(config, patroni.primary_from_facts(facts, node, names))
        except patroni.NoConfiguration:
            raise
        except NotKnown:
            return

    def is_following(facts: Facts, name: str, leader: str) -> bool:
        """A replica that still streams an earlier timeline is about to stop for the switch."""
        status = facts.get_or_none(node, name)
        if status and context.inventory.topology.delay_of(name):
            return status.receiving or status.is_replaying_backlog
        return bool(status and status.receiving and status.timeline >= facts.get(node, leader).timeline)

    def replicas_not_streaming(facts: Facts) -> list[str]:
        """Return the replicas that are not streaming. Raises `NotKnown`."""
        leader = patroni.primary_from_facts(facts, node, names)
        streaming = patroni.following_replicas(facts, node, leader, names)
        receiving = [name for name in names if name in left or is_following(facts, name, leader)]
        return [name for name in names if name != leader and not (name in streaming and name in receiving)]

    def read_state(facts: Facts) -> State:
        not_streaming = replicas_not_streaming(facts)
        require_stored_configuration(facts)
        if left:
            return {
                "primaries": 1,
                "not streaming": ", ".join(n for n in not_streaming if n not in left) or "none",
            }
        return {"primaries": 1, "streaming": len(names) - 1 - len(not_streaming)}

    def describe_excluded_replicas(facts: Facts) -> list[str]:
        try:
            not_streaming = replicas_not_streaming(facts)
        except NotKnown:
            return []
        missing = [name for name in not_streaming if name in left]
        streaming = f"{len(names) - 1 - len(not_streaming)} of {len(names) - 1} replicas streaming"
        verb = "is" if len(missing) == 1 else "are"
        return [f"{streaming}; {', '.join(missing)} {verb} excluded by --host"] if missing else []

    def collect_node_logs(runtime: Runtime) -> list[str]:
        lines = []
        for name in names:
            found = runtime.facts.get_or_none(node, name)
            shown = f"{found.role}, {found.state}" if found else "Patroni is not responding"
            lines += [f"{name}: {shown}", *(f"  {line}" for line in read_log_tail(runtime, PATRONI, name))]
        return [*lines, *describe_missing_primary(runtime)]

    title = f"1 leader, {len(names) - 1} streaming"
    desired: State = {"primaries": 1, "streaming": len(names) - 1}
    if left:
        title = f"1 leader, the others streaming, {', '.join(left)} left out by --host"
        desired = {"primaries": 1, "not streaming": "none"}
    sources = [(name, fact) for name in names for fact in (node, config)]
    return Probe(
        title,
        desired,
        read_state,
        sources,
        deadline=FORM_DEADLINE,
        evidence_of=collect_node_logs,
        remarks_of=describe_excluded_replicas,
        follows_nodes=True,
    )


# --- Patroni's files and container ---


SECRETS_FILE = "secrets.yml"
"""The only file with passwords. Patroni merges all files in its configuration directory."""
LDAP_CONFIG = "ldap.conf"
LDAP_CA = f"{TLS_DIRECTORY}/ldap-ca.crt"
RELOAD_POSTGRESQL = f'! ({POSTGRES_RUNNING_TEST}) || kill -HUP "$(head -n 1 "$PGDATA/postmaster.pid")"'
IS_START_DELAYED = ("docker", "exec", PATRONI, "test", "-e", "/run/postgresql/waiting")
"""Succeeds while on_host/node/startup.py keeps Patroni from starting."""
HA_LOOP_MARGIN = 1.0
"""Seconds by which Patroni's HA loop may be late before a requested reload counts as done."""
TLS_MARGIN = 10.0
"""Seconds, on top of two HA loop cycles, for Patroni's REST API to apply its new TLS settings."""
REST_START_TIMEOUT = 60.0
"""Seconds without progress for a starting Patroni to open its REST API, once the consensus store is available."""
STALE_CERTIFICATE = "it still presents its previous certificate"


class NodeContainer(Container):
    """Patroni's container. The primary's is replaced after a switchover or, without replicas, while clients wait."""

    def __init__(self, context: Context, host: Host, config: ContainerConfiguration) -> None:
        super().__init__(patroni_container_spec(context, host), DB_CONTAINERS, config)
        self._node = NodeFact(context.inventory.ports.patroni)
        self.facts = (*self.facts, self._node)

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return SWITCHOVER if the primary's container is replaced."""
        impact = super().impact(change, facts)
        return impact if impact < Impact.RESTART else restart_impact(facts, self._node)

    def fix(self, runtime: Runtime, change: Change) -> None:
        if (
            runtime.context.inventory.has_failover
            or self.impact(change, runtime.facts) is not Impact.SWITCHOVER
        ):
            with draining_replica(runtime, runtime.place):
                super().fix(runtime, change)
        else:
            restart_primary_in_place(runtime, partial(super().fix, runtime, change))

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        """Do not roll back: during a write outage, do not restart a node that may be needed to end it."""
        return None


def patroni_file_resources(context: Context, host: Host) -> list[File]:
    """Return the files that Patroni on `host` reads when it starts and at every reload."""
    directory = _config_directory(context, host)
    contents = _config_file_contents(context, host)
    without_diff = (SECRETS_FILE, NODE_ZIP)
    own = (directory.file(name, text, secret=name in without_diff) for name, text in contents.items())
    return [*directory.tls_files(), *own]


def patroni_container_resources(context: Context, host: Host) -> list[Resource]:
    """Return the resources for Patroni on `host`: the container, no memory limit (ADR 0019), and the reload."""
    loaded = _loaded_configuration(context, host)
    container = NodeContainer(context, host, loaded.config)
    limit = MemoryLimit(container.spec, DB_CONTAINERS)
    return [container, limit, loaded]


def early_reload_resources(context: Context, host: Host) -> list[Resource]:
    """Return an early reload of a Patroni that will be restarted, so that pg_hba admits new hosts when they clone."""
    loaded = _loaded_configuration(context, host)
    container = NodeContainer(context, host, loaded.config)
    return [LoadedBeforeReplacement(loaded, container, NodeFact(context.inventory.ports.patroni))]


def _loaded_configuration(context: Context, host: Host) -> LoadedConfiguration:
    config = _config_directory(context, host).configuration(*_config_file_contents(context, host).values())
    reload = partial(_reload_patroni, context)
    after_rollback = partial(_reload_after_rollback, context)
    return LoadedConfiguration(
        config, DB_CONTAINERS, reload, patroni_file_resources(context, host), after_rollback
    )


def _config_file_contents(context: Context, host: Host) -> dict[str, bytes]:
    """Return what Patroni reads at every reload, by file name."""
    return {
        **_ldap_file_contents(context),
        **apt_key_copies(context.inventory),
        "patroni.yml": render_patroni_config(context, host).encode(),
        SECRETS_FILE: render_patroni_secrets(context, host).encode(),
        NODE_ZIP: node_zip(),
    }


def _ldap_file_contents(context: Context) -> dict[str, bytes]:
    if not context.inventory.access.ldap:
        return {}
    return {
        LDAP_CA: context.pki.ldap_ca,
        LDAP_CONFIG: render("patroni/ldap.conf.j2", ca_file=LDAP_CA).encode(),
    }


def render_patroni_config(context: Context, host: Host) -> str:
    """Return Patroni's configuration on `host`, without the passwords."""
    return render(
        "patroni/patroni.yml.j2",
        inventory=context.inventory,
        host=host,
        tls=context.tls,
        receiver=_receiver_common_name(context),
        node_parameters=node_parameters(context.inventory, host.name),
        poolers=_pooler_common_names(context),
    )


def _receiver_common_name(context: Context) -> str:
    """Return the common name in the certificate of the proxy that receives WAL; "" if none does.

    Raises `CredentialsError` for a certificate without one.
    """
    backup = context.inventory.backup
    keeper = context.inventory.repository_host
    if not (backup and backup.stream_wal and keeper):
        return ""
    return _common_name(context, keeper.name, "the WAL receiver", "turn off backup.stream_wal")


def _pooler_common_names(context: Context) -> list[str]:
    proxies = admitted_proxies(context.inventory) if roles_mapped_to_pooler(context.inventory) else {}
    return [_common_name(context, name, "PgBouncer", "remove the roles' access rules") for name in proxies]


def _common_name(context: Context, host: str, client: str, alternative: str) -> str:
    if not context.pki.is_user_supplied:
        return host
    leaf = context.pki.hosts.get(host) or _peer_certificate(context, host)
    name = common_name(parse_certificates(leaf.certificate)[0])
    if not name or '"' in name or name.startswith("/") or not name.isprintable():
        raise CredentialsError(
            f"the certificate of {host} has no common name that is valid in pg_ident.conf, which PostgreSQL "
            f"needs to authenticate {client}",
            hint=f"reissue it with a common name, or {alternative}",
        )
    return name


def _peer_certificate(context: Context, host: str) -> LeafCertificate:
    try:
        return load_user_leaf(certificate_directory(context.inventory.sites[-1]), host)
    except OSError as error:
        raise CredentialsError(
            f"could not read the certificate of {host}, at the other site: {error}"
        ) from error


def render_patroni_secrets(context: Context, host: Host) -> str:
    return render(
        "patroni/secrets.yml.j2",
        inventory=context.inventory,
        host=host,
        credentials=context.credentials,
        rest_user=REST_USER,
        etcd_user=etcd.patroni_user,
        tls=context.tls,
    )


def _config_directory(context: Context, host: Host) -> ConfigDirectory:
    return ConfigDirectory(context, host, PATRONI, host_paths(context).patroni_dir, Impact.RELOAD)


PATRONI_OPEN_FILES = 4096
"""Linux's default hard limit. Docker 29's soft limit of 1024 is too low: Patroni has a file for each connection to
its REST API, and a backend opens up to `max_files_per_process`."""


def patroni_container_spec(context: Context, host: Host) -> ContainerSpec:
    paths = host_paths(context)
    image = patroni_image(context)
    return ContainerSpec(
        name=PATRONI,
        image=image.name,
        inputs=image.inputs,
        command=(
            *(("env", f"LDAPCONF=/etc/patroni/{LDAP_CONFIG}") if context.inventory.access.ldap else ()),
            *patroni_command(replica_only=context.inventory.topology.is_replica_only(host.name)),
        ),
        mounts=(
            f"{paths.data_mount}:{CONTAINER_DATA_PATH}:rw",
            f"{paths.raft_dir}:/var/lib/raft:rw",
            f"{paths.patroni_dir}:/etc/patroni:ro",
            *dict.fromkeys(
                (
                    *(f"{path}:{path}:rw" for path in context.inventory.postgresql.mounts),
                    *(
                        mount
                        for hooks in context.capabilities.hooks(InstallHooks)
                        for mount in hooks.node_mounts(context)
                    ),
                )
            ),
        ),
        stop_timeout=PATRONI_STOP_TIMEOUT,
        shm_size=node_shm_size(context.inventory, host.name),
        # /run/postgresql: the socket, and the password files of Patroni and `kbpg psql`. /tmp: the temporary files
        # of initdb, patronictl and Python.
        tmpfs=(tmpfs_mount("/run/postgresql", 16, "0755"), tmpfs_mount("/tmp", 64, "1777")),  # noqa: S108
        restart_for=_startup_settings_digest(context, host),
        pids_limit=postgres_pids_limit(max_connections(context.inventory)),
        open_files=PATRONI_OPEN_FILES,
        cpu_shares=DATABASE_CPU_SHARES,
        health=DockerHealthCheck(_pg_isready_command(host.address, context.inventory.cluster.superuser)),
    )


def _pg_isready_command(address: str, superuser: str) -> str:
    """Return the shell command that checks whether PostgreSQL accepts connections at the host's address.

    The port is that of the running server: line 4 of its pid file (src/include/utils/pidfile.h). pg_isready needs no
    password, but a role without a line in pg_hba.conf would leave an error in the log each time.
    """
    port = 'port=$(sed -n 4p "$PGDATA/postmaster.pid")'
    return f'{port} && pg_isready -t 3 -h {address} -p "$port" -d postgres -U {shlex.quote(superuser)}'


def _startup_settings_digest(context: Context, host: Host) -> str:
    """Return a digest of what is read only at startup: name, scope, address and kbpg's code.

    The other members of the consensus store are not part of it: Patroni learns of changes from the store. The
    endpoints of an external etcd are, since all members that Patroni knows may have been replaced.
    """
    ports = context.inventory.ports
    parts = [
        context.inventory.cluster.name,
        host.name,
        host.address,
        ports.patroni,
        *context.inventory.consensus_ports,
        NODE_REVISION,
        *node_startup_settings(context.inventory, host.name),
        *consensus_store(context).startup_settings,
    ]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:12]


def _reload_patroni(context: Context, runtime: Runtime) -> None:
    """Make Patroni reload its files. Raises `HostError`, with its log if it is not responding.

    A starting Patroni does not respond until it has a quorum, which may need the other nodes. It has already read
    the files if its container started after they were written, as when an earlier run was killed in between. A
    Patroni that does not know the new password yet, or whose certificate has expired, gets SIGHUP instead, which
    tini, the container's PID 1, forwards.
    """
    try:
        request_patroni_change(context, runtime.host, "POST", "/reload", {})
    except PatroniUnauthorized:
        runtime.host.run(signal_container_command(PATRONI, "HUP"))
    except HostError as error:
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            runtime.host.run(signal_container_command(PATRONI, "HUP"))
        elif isinstance(error.__cause__, OSError) and (
            _started_after_files_written(context, runtime)
            or runtime.host.run(IS_START_DELAYED, check=False).ok
        ):
            return
        elif isinstance(error.__cause__, ConnectionRefusedError) and _await_rest_api(context, runtime):
            runtime.host.run(signal_container_command(PATRONI, "HUP"))
        else:
            error.detail = (*error.detail, *read_log_tail(runtime, PATRONI))
            raise
    # Patroni reloads PostgreSQL only if its settings have changed, not for a renewed certificate
    runtime.host.run(["docker", "exec", PATRONI, "sh", "-c", RELOAD_POSTGRESQL])
    _wait_for_rest_tls(context, runtime)


def _await_rest_api(context: Context, runtime: Runtime) -> bool:
    """Return whether the port opens. Patroni may have been waiting for a store that this run has just repaired."""
    runtime.report("waiting for Patroni to start")
    is_open = partial(is_listening, runtime.host, runtime.host.address, context.inventory.ports.patroni)
    return bool(poll_while_advancing(runtime, [runtime.place], REST_START_TIMEOUT).until(is_open))


def _reload_after_rollback(context: Context, runtime: Runtime) -> None:
    """Make Patroni and PostgreSQL reload the rolled-back files, including the certificate. Raises `HostError`.

    This uses a signal, because Patroni may have a different password by now. It loads a certificate only in a cycle
    in which nothing else has changed (see `_wait_for_rest_tls`).
    """
    path = f"{host_paths(context).patroni_dir}/tls/{CERTIFICATE}"
    desired = runtime.host.run(["cat", path]).stdout
    one_round = context.inventory.timers.loop_wait + HA_LOOP_MARGIN

    runtime.host.run(["docker", "exec", PATRONI, "sh", "-c", RELOAD_POSTGRESQL])
    for _ in Poll(3 * one_round + TLS_MARGIN, 0):
        runtime.host.run(signal_container_command(PATRONI, "HUP"))
        if await_certificate(context, runtime.host, desired):
            return
    raise HostError(runtime.place, "Patroni's REST API did not reload its previous certificate")


def await_certificate(context: Context, host: Reader, pem: str) -> bool:
    """Return whether, within one HA cycle, Patroni's REST API presents this certificate or uses no TLS."""
    for _ in Poll(context.inventory.timers.loop_wait + HA_LOOP_MARGIN, 0.2):
        with suppress(OSError):
            shown = rest.fetch_server_certificate(host, context.inventory.ports.patroni)
            if shown is None or "".join(shown.split()) in "".join(pem.split()):
                return True
    return False


def _wait_for_rest_tls(context: Context, runtime: Runtime) -> None:
    """Wait until the REST API applies its TLS settings, in Patroni's next HA loop cycle. Raises `HostError`.

    Also wait for a new certificate: Patroni closes its port to load it, and requests fail meanwhile. It does not load
    one in a cycle in which its configuration has changed too (`local or sighup and reload_local_certificate()`,
    patroni/__main__.py, 4.1.5), so after such a cycle it is reloaded once more.
    """
    one_round = context.inventory.timers.loop_wait + HA_LOOP_MARGIN
    requested_at = time.monotonic()
    for _ in Poll(2 * one_round + TLS_MARGIN, 0.2):
        try:
            problem = _describe_stale_tls(
                context,
                runtime.place,
                rest.fetch_server_certificate(runtime.host, context.inventory.ports.patroni),
            )
            if not problem:
                return
        except ssl.SSLCertVerificationError:
            problem = STALE_CERTIFICATE
        except OSError as error:
            problem = str(error) or type(error).__name__
        now = time.monotonic()
        if problem == STALE_CERTIFICATE and now - requested_at > one_round:
            runtime.host.run(signal_container_command(PATRONI, "HUP"))
            requested_at = now
    raise HostError(runtime.place, f"Patroni's REST API did not apply its new settings: {problem}")


def _describe_stale_tls(context: Context, host: str, shown: str | None) -> str:
    """Return how a REST API that presents certificate `shown` (PEM; None without TLS) is out of date, or ""."""
    if (shown is not None) != context.tls.rest_api_uses_tls:
        return "it still uses TLS" if shown else "it does not use TLS"
    own = "".join(context.pki.hosts[host].certificate.decode().split())
    return "" if not shown or "".join(shown.split()) in own else STALE_CERTIFICATE


def _started_after_files_written(context: Context, runtime: Runtime) -> bool:
    """Return whether the container was started after its files were written, by the host's own clock."""
    paths = [file.path for file in patroni_file_resources(context, context.inventory.host(runtime.place))]
    written = runtime.host.run(["stat", "-c", "%.Y", *paths]).stdout.split()
    started = str(runtime.facts.get(DB_CONTAINERS)[PATRONI]["State"]["StartedAt"])
    return datetime.fromisoformat(started).timestamp() > max(map(float, written))
