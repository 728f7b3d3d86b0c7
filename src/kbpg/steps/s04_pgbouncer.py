"""Step 04: PgBouncer on each proxy, its auth role and auth query in PostgreSQL, and the virtual IP address."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from kbpg.cluster import pooler_reconnect
from kbpg.cluster.client_pause import pause_logins, pause_proxy_clients
from kbpg.common.errors import HostError
from kbpg.common.wait import Poll
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.engine.model import (
    Change,
    Impact,
    Interruption,
    Resource,
    Runtime,
    Stage,
    StartFailed,
    State,
    on_each,
)
from kbpg.engine.transport.sql import PING
from kbpg.engine.transport.trust import BUNDLE
from kbpg.inventory import access_rules
from kbpg.inventory.hosts import Host
from kbpg.inventory.model import Inventory
from kbpg.inventory.pooler_processes import (
    pooler_processes,
)
from kbpg.inventory.rules.proxy_limits import max_pgbouncer_connections, pgbouncer_memory_limit
from kbpg.inventory.types import POOLER_ROLE
from kbpg.services import pgbouncer
from kbpg.services.client_limit import SPARE_FILES, client_limit, client_limit_facts
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running, signal_container_command
from kbpg.services.layout import PGBOUNCER, host_paths
from kbpg.services.scripts import (
    PGBOUNCER_LAUNCHER,
    PGBOUNCER_LOGINS,
    PGBOUNCER_PROCESSES,
    SUPERVISOR,
    StartupScript,
)
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import render
from kbpg.steps import keepalived
from kbpg.steps.images import pgbouncer_image, proxy_images
from kbpg.steps.node import ConfigDirectory
from kbpg.steps.resources.client_certificates import REVOKED_FILE, TRUSTED_FILE, ClientCertificateList
from kbpg.steps.resources.container import (
    Container,
    ContainerSpec,
    DockerHealthCheck,
    LoadedConfiguration,
    MemoryLimit,
    read_log_tail,
    tmpfs_mount,
)
from kbpg.steps.resources.databases import Role
from kbpg.steps.resources.files import ContentValidator, File
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.patroni import NoLeftoverPgBouncerPause
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.roles import AuthQuery
from kbpg.steps.resources.rolling import OneProxyAtATime
from kbpg.steps.resources.shrinking_pools import PgBouncerIni
from kbpg.steps.resources.userlist import AuthUserEntry, UserlistVerifiers, render_auth_user_line
from kbpg.steps.selection import StageId
from kbpg.steps.stage_list import on_cluster, on_controller, per_host, probes, stage_list

QUERY_DEADLINE = 30.0
"""Seconds for a newly started PgBouncer to serve a query."""
RELOAD_DEADLINE = 5.0
"""Seconds for a reload; it takes milliseconds."""
CERTIFICATE_SETTING = "server_tls_cert_file"
STOP_TIMEOUT = 30
"""Seconds for transactions to finish after SIGINT."""
GSSENC_REQUEST = r"\0000\0000\0000\0010\0004\0322\0026\0060"
"""For `printf %b`: the length and 80877104 (protocol documentation, 55.7). PgBouncer answers N before authentication
and logs nothing. An SSLRequest would log a failed TLS handshake at every check."""


@stage_list
def stages(context: Context, *, adopting: bool = False) -> Iterator[Stage]:
    names = context.proxy_names
    role = Role(context, POOLER_ROLE, context.credentials.pgbouncer_password)
    pgbouncers = per_host(
        context, context.inventory.proxies, partial(_pgbouncer_resources, adopting=adopting)
    )
    yield Stage("role", on_cluster(role), id=StageId.ROLE)
    yield Stage("auth query", on_cluster(AuthQuery(context)))
    yield Stage("images", on_controller(Images("proxies", proxy_images(context), names)))
    yield Stage(
        "nodes", pgbouncers, OneProxyAtATime(partial(pgbouncer_query_probe, context)), id=StageId.NODES
    )
    yield Stage("test query", probes(context, names, pgbouncer_query_probe), id=StageId.TEST_QUERY)
    yield from keepalived.stages(context)


def userlist_stage(context: Context) -> Stage:
    """Return the stage that gives PgBouncer the roles' verifiers. It must follow the stages that set passwords."""
    return Stage("logins", on_each(context.proxy_names, UserlistVerifiers(context)))


def _pgbouncer_resources(context: Context, host: Host, *, adopting: bool) -> list[Resource]:
    directory = ConfigDirectory(context, host, PGBOUNCER, host_paths(context).pgbouncer_dir, Impact.RELOAD)
    fallback = render(
        "pgbouncer/fallback.ini.j2",
        inventory=context.inventory,
        host=host,
        tracks_search_path=context.oldest_major.reports_search_path,
    )
    check = None if adopting else _validate_config  # it needs kbpg's own container
    files = [
        *directory.tls_files(),
        *_access_files(directory),
        *(directory.file(script.name, script.content) for script in _scripts(context.inventory)),
        directory.file("haproxy.port", f"{context.inventory.ports.replicas}\n".encode()),
        *_process_files(directory),
        directory.file("fallback.ini", fallback.encode()),
        _ini_file(directory, check),
        AuthUserEntry(context),
    ]
    # The digest cannot depend on the host's size. A new client limit is loaded because its file removes the marker.
    ini = _render_ini(context, host, context.inventory.pgbouncer.required_clients)
    # The verifiers of other roles are tracked separately: see `userlist_stage`
    config = directory.configuration(ini, fallback.encode(), render_auth_user_line(context))
    spec = _container_spec(context, host)
    container = PgBouncerContainer(spec, PROXY_CONTAINERS, config)
    limit = MemoryLimit(spec, PROXY_CONTAINERS)
    loaded = LoadedConfiguration(config, PROXY_CONTAINERS, partial(_reload_pgbouncer, context), files)
    return [*files, container, limit, loaded, NoLeftoverPgBouncerPause(context)]


class PgBouncerContainer(Container):
    """Its clients must reconnect when it is replaced, but their open transactions finish first."""

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        is_running = self.impact(change, facts) >= Impact.RESTART
        return Interruption(pgbouncers=frozenset({facts.here})) if is_running else Interruption()

    def fix(self, runtime: Runtime, change: Change) -> None:
        if interruption := self.interruption(change, runtime.facts):
            stop_after_transactions(runtime, interruption)
        super().fix(runtime, change)


def stop_after_transactions(runtime: Runtime, interruption: Interruption) -> None:
    """The pause ends before the next start, because a guard's signal would kill a PgBouncer that is starting."""
    with pause_proxy_clients(runtime, interruption, "a shutdown of PgBouncer"):
        runtime.report("stopping PgBouncer: its clients must reconnect")
        runtime.host.run(["docker", "stop", PGBOUNCER], timeout=STOP_TIMEOUT + 60, check=False)


def _scripts(inventory: Inventory) -> list[StartupScript]:
    if inventory.pgbouncer.processes == 1:
        return [SUPERVISOR, PGBOUNCER_LAUNCHER, PGBOUNCER_LOGINS]
    return [SUPERVISOR, PGBOUNCER_LAUNCHER, PGBOUNCER_LOGINS, PGBOUNCER_PROCESSES]


def _process_files(directory: ConfigDirectory) -> list[File]:
    inventory = directory.context.inventory
    if inventory.pgbouncer.processes == 1:
        return []
    files = []
    for process in pooler_processes(inventory.pgbouncer.processes):
        text = render("pgbouncer/process.ini.j2", inventory=inventory, host=directory.host, process=process)
        files.append(directory.file(f"{process.name}.ini", text.encode()))
    return files


def _ini_file(directory: ConfigDirectory, check: ContentValidator | None) -> File:
    context = directory.context
    host = directory.host
    return PgBouncerIni(
        f"{directory.path}/pgbouncer.ini",
        lambda facts: _render_ini(context, host, client_limit(context.inventory, host.name, facts)),
        owner=directory.owner,
        mode=directory.mode,
        check=check,
        marker=directory.marker,
        impact=directory.impact,
        sources=[(host.name, fact) for fact in client_limit_facts(context.inventory)],
    )


def _render_ini(context: Context, host: Host, clients: int) -> bytes:
    return render(
        "pgbouncer/pgbouncer.ini.j2",
        inventory=context.inventory,
        host=host,
        tls=context.tls,
        tracks_search_path=context.oldest_major.reports_search_path,
        clients=clients,
    ).encode()


def _access_files(directory: ConfigDirectory) -> list[File]:
    """Return the files of the access rules. Like any other, each removes the marker when it is written."""
    context = directory.context
    inventory = directory.context.inventory
    found: list[File] = []
    if access_rules.pooler_only_roles(inventory):
        found.append(own_certificate_file(context, directory.host))
    if access_rules.certificate_roles(inventory):
        found += [
            ClientCertificateList(context, directory.host.name, name) for name in (REVOKED_FILE, TRUSTED_FILE)
        ]
    if access_rules.pgbouncer_auth_type(inventory) == "hba":
        found.append(
            directory.file("hba.conf", render("pgbouncer/hba.conf.j2", inventory=inventory).encode())
        )
    return found


def own_certificate_file(context: Context, host: Host) -> File:
    """Return the certificate and key that PgBouncer presents to PostgreSQL."""
    directory = ConfigDirectory(context, host, PGBOUNCER, host_paths(context).pgbouncer_dir, bundle=True)
    return next(file for file in directory.tls_files() if file.path.endswith(BUNDLE))


def _validate_config(runtime: Runtime, content: bytes) -> None:
    """Have a second PgBouncer read the file: a reload only logs an error, which would then stop the next start.

    PgBouncer has no check mode, but exits when it has no address to listen on. Raises `StartFailed`.
    """
    if not is_container_running(runtime.facts.get_or_none(PROXY_CONTAINERS), PGBOUNCER):
        return
    script = 'cat >"$0" && pgbouncer "$0" 2>&1; rm -f "$0"'
    argv = ["docker", "exec", "--interactive", PGBOUNCER, "sh", "-c", script, "/run/pgbouncer/new.ini"]
    output = runtime.host.run(argv, stdin=without_listeners(content), check=False)
    if "cannot load config file" in output.stdout or "TLS setup failed" in output.stdout:
        raise StartFailed("PgBouncer rejected the new configuration", detail=output.stdout.splitlines()[-8:])


def without_listeners(ini: bytes) -> bytes:
    """A second [pgbouncer] section would not do: its heading resets every setting, including those for TLS."""
    return re.sub(rb"^(listen_addr|unix_socket_dir) =.*", rb"\1 =", ini, flags=re.MULTILINE)


def _container_spec(context: Context, host: Host) -> ContainerSpec:
    image = pgbouncer_image(context)
    ports = context.inventory.ports
    # PgBouncer reads track_extra_parameters only at startup
    tracks = " tracks search_path" if context.oldest_major.reports_search_path else " tracks"
    return ContainerSpec(
        name=PGBOUNCER,
        image=image.name,
        inputs=image.inputs,
        command=_container_command(context.inventory, host),
        mounts=(f"{host_paths(context).pgbouncer_dir}:/etc/pgbouncer:ro",),
        stop_timeout=STOP_TIMEOUT,
        restart_for=" ".join(script.revision for script in _scripts(context.inventory)) + tracks,
        tmpfs=(tmpfs_mount("/run/pgbouncer", 1),),  # its Unix socket, and the files of logins.sh
        health=DockerHealthCheck(_health_command(host.address, ports.pgbouncer)),
        memory=pgbouncer_memory_limit(context.inventory),
        open_files=required_open_files(context.inventory),
    )


def _container_command(inventory: Inventory, host: Host) -> tuple[str, ...]:
    address = inventory.listen_addresses(host)[0]
    port = str(inventory.ports.pgbouncer)
    if inventory.pgbouncer.processes == 1:
        supervise = ("bash", f"/etc/pgbouncer/{SUPERVISOR.name}", f"TCP4:127.0.0.1:{port}", GSSENC_REQUEST)
        return (*supervise, "bash", f"/etc/pgbouncer/{PGBOUNCER_LAUNCHER.name}", address, port)
    processes = [f"{each.name}={each.address}" for each in pooler_processes(inventory.pgbouncer.processes)]
    return ("bash", f"/etc/pgbouncer/{PGBOUNCER_PROCESSES.name}", GSSENC_REQUEST, address, port, *processes)


def _health_command(address: str, port: int) -> str:
    """Return the shell command that checks whether PgBouncer responds at the address that clients use."""
    return f"printf %b '{GSSENC_REQUEST}' | socat -t 2 - TCP4:{address}:{port} | grep -q N"


def required_open_files(inventory: Inventory) -> int:
    """Return how many open files PgBouncer needs: one per connection, plus a margin."""
    return max_pgbouncer_connections(inventory) + SPARE_FILES


def _reload_pgbouncer(context: Context, runtime: Runtime) -> None:
    """Reload, and reopen every server connection once its transaction has ended. Raises `HostError`.

    A connection keeps the password and TLS mode that it was opened with. If a TLS setting changes, a reload closes
    connections that are logging in, and clients waiting for them get an error ("connect string changed" in 1.24.1).
    No connection is opened during a PAUSE, so in that case the reload is done while paused.
    """
    try:
        current = _current_server_tls(context, runtime)
    except HostError as error:
        if not pgbouncer.needs_reload_to_log_in(error):
            raise
        _reload_and_wait_for_sslmode(context, runtime)  # the console cannot be used for a pause
        return
    desired = _ServerTls(
        sslmode=context.tls.pgbouncer_server_sslmode,
        presents_certificate=bool(access_rules.pooler_only_roles(context.inventory)),
    )
    if current == desired:
        runtime.host.run(signal_container_command(PGBOUNCER, "HUP"))
        pooler_reconnect.reconnect_servers(context, runtime.host)
        return
    reload_while_paused(runtime, partial(_reload_and_wait_for_sslmode, context, runtime))


def reload_while_paused(runtime: Runtime, reload: Callable[[], None]) -> None:
    with pause_logins(runtime, [runtime.place], "a change of tls"):
        reload()


def _reload_and_wait_for_sslmode(context: Context, runtime: Runtime) -> None:
    """Reload, and wait until the new server_tls_sslmode is in effect. Raises `HostError`."""
    runtime.host.run(signal_container_command(PGBOUNCER, "HUP"))
    for _ in Poll(RELOAD_DEADLINE, 0.05):
        try:
            if _current_server_tls(context, runtime).sslmode == context.tls.pgbouncer_server_sslmode:
                pooler_reconnect.reconnect_servers(context, runtime.host)
                return
        except HostError as error:
            if not pgbouncer.needs_reload_to_log_in(error):
                raise
    raise HostError(
        runtime.place,
        "PgBouncer did not load its new configuration",
        detail=read_log_tail(runtime, PGBOUNCER),
    )


@dataclass(frozen=True)
class _ServerTls:
    sslmode: str
    presents_certificate: bool


def _current_server_tls(context: Context, runtime: Runtime) -> _ServerTls:
    config = pgbouncer.read_settings(context, runtime.host)
    return _ServerTls(
        sslmode=str(config.get("server_tls_sslmode", "")),
        presents_certificate=bool(config.get(CERTIFICATE_SETTING)),
    )


def pgbouncer_query_probe(context: Context, proxy: str) -> Probe:
    login = context.make_login(
        POOLER_ROLE, "pgbouncer_password", "postgres", context.inventory.ports.pgbouncer
    )
    fact = RowsFact(login, "answers", PING, pooled=True, live=True)
    sources: list[tuple[str, Fact[object]]] = [(proxy, fact)]
    if context.inventory.pgbouncer.processes > 1:  # the query reaches one process, the console all
        sources.append((proxy, pgbouncer.PoolerFact(pgbouncer.console_login(context))))

    def read_state(facts: Facts) -> State:
        for _, source in sources:
            facts.get(source, proxy)  # raises `NotKnown` without a response
        return {"responding": facts.get(fact, proxy) == ((1,),)}

    name = f"port {login.port} serves queries"
    evidence = partial(read_log_tail, name=PGBOUNCER)
    return Probe(
        name,
        {"responding": True},
        read_state,
        sources,
        deadline=QUERY_DEADLINE,
        evidence_of=evidence,
        follows_container=PGBOUNCER,
    )
