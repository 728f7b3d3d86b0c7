"""Step 04: PgBouncer on each proxy, and in PostgreSQL what it looks passwords up with."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from kbpg.cluster.pooler_pause import PoolerPause
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, CONTROLLER, Impact, Placed, Site, Stage, State
from kbpg.errors import HostError
from kbpg.inventory.model import Host, Inventory
from kbpg.inventory.rules import pgbouncer_memory, pooled_connections
from kbpg.local import poll
from kbpg.resources.container import (
    ALL,
    SMALL,
    Configuration,
    Container,
    ContainerSpec,
    Health,
    Loaded,
    MemoryLimit,
    log_lines,
    memory,
)
from kbpg.resources.databases import Role
from kbpg.resources.files import File
from kbpg.resources.image import Images
from kbpg.resources.patroni import PauseEnded
from kbpg.resources.probe import Probe
from kbpg.resources.roles import AuthQuery
from kbpg.resources.rolling import OneProxyAtATime
from kbpg.resources.userlist import KnownLogins, OwnLogin, own_line
from kbpg.services import pgbouncer
from kbpg.services.docker import PROXY_CONTAINERS, signalled
from kbpg.services.files import combined
from kbpg.services.layout import OWNER, PGBOUNCER, POOLER_USER, layout
from kbpg.services.sql_facts import RowsFact
from kbpg.services.templates import render
from kbpg.steps.images import proxy_images
from kbpg.steps.node import certificate_files, certificates

ANSWER_DEADLINE = 30.0
"""Seconds until a query comes back through a PgBouncer that was just started."""
RELOAD_DEADLINE = 5.0
"""Seconds for a reload; it takes milliseconds."""
ATTEMPTS = 3
"""Times that clients are made to wait, where transactions do not end."""
STOP_TIMEOUT = 30
"""Seconds for transactions to end after SIGINT."""
START = (
    # PgBouncer only warns about an address that the host does not have yet, and would listen on loopback alone
    'until socat -u /dev/null "UDP4-SENDTO:127.0.0.1:9,bind=$0" 2>/dev/null; do sleep 0.5; done; '
    # Unlike HAProxy, it does not raise its own limit of open files
    'ulimit -n "$(ulimit -Hn)"; exec pgbouncer /etc/pgbouncer/pgbouncer.ini'
)


ROLE, NODES, ANSWERS, LOGINS = "role", "nodes", "answers", "logins"
"""Titles of stages that a rotation takes by themselves."""


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages of step 04."""
    names = context.proxy_names
    role = Role(context, POOLER_USER, context.credentials.pgbouncer_password)
    return (
        Stage(ROLE, (Placed(CLUSTER, role),)),
        Stage("auth query", (Placed(CLUSTER, AuthQuery(context)),)),
        Stage("images", (Placed(CONTROLLER, Images("proxies", proxy_images(context), names)),)),
        Stage(
            NODES,
            tuple(p for host in context.inventory.proxies for p in _node(context, host)),
            OneProxyAtATime(partial(serves, context)),
        ),
        Stage(ANSWERS, tuple(Placed(name, serves(context, name)) for name in names)),
    )


def logins(context: Context) -> Stage:
    """Return the stage that lets PgBouncer know the passwords of roles: it belongs after whatever sets them."""
    return Stage(LOGINS, tuple(Placed(name, KnownLogins(context)) for name in context.proxy_names))


def _node(context: Context, host: Host) -> list[Placed]:
    paths = layout(context)
    marker = paths.marker(PGBOUNCER)
    ini = render("pgbouncer/pgbouncer.ini.j2", inventory=context.inventory, host=host, tls=context.tls)
    files = [
        *certificates(context, host, paths.pgbouncer, marker),
        File(
            f"{paths.pgbouncer}/pgbouncer.ini",
            ini.encode(),
            owner=OWNER,
            mode=0o600,
            marker=marker,
            impact=Impact.RELOAD,
        ),
        OwnLogin(context),
    ]
    # The verifiers of other roles count by themselves: see `logins`
    read = [ini.encode(), own_line(context), *certificate_files(context, host).values()]
    config = Configuration(PGBOUNCER, marker, combined(read))
    spec = _container(context, host)
    container, limit = Container(spec, PROXY_CONTAINERS, config), MemoryLimit(spec, PROXY_CONTAINERS)
    loaded = Loaded(config, PROXY_CONTAINERS, partial(_reload, context), files)
    return [Placed(host.name, r) for r in (*files, container, limit, loaded, PauseEnded(context))]


def _container(context: Context, host: Host) -> ContainerSpec:
    _, image = proxy_images(context)
    # What it opens when it starts; 127.0.0.1, where it is one, is as old as the container
    ports, at = context.inventory.ports, context.inventory.listens_at(host)[0]
    # With this isolation alone PgBouncer keeps one more setting for each client
    tracks = " tracks" if context.inventory.pgbouncer.isolation == "idle" else ""
    return ContainerSpec(
        name=PGBOUNCER,
        image=image.name,
        inputs=image.inputs,
        command=("sh", "-c", START, at),
        mounts=(f"{layout(context).pgbouncer}:/etc/pgbouncer:ro",),
        stop_timeout=STOP_TIMEOUT,
        restart_for=f"{at}:{ports.pgbouncer}{tracks}",
        tmpfs=(memory("/run/pgbouncer", 1),),  # its Unix socket
        user=OWNER,
        read_only=True,
        cap_drop=ALL,
        pids_limit=SMALL,
        health=Health(_health_command(host.address, ports.pgbouncer)),
        memory=pgbouncer_memory(context.inventory),
        open_files=nofile(context.inventory),
    )


def _health_command(address: str, port: int) -> str:
    """Return the shell command that checks whether PgBouncer responds at the address that clients use.

    It sends PostgreSQL's GSSENCRequest, 8 bytes: the length and 80877104 (protocol documentation, 55.7). PgBouncer
    answers N before authentication and logs nothing. An SSLRequest would log a failed TLS handshake at every check.
    """
    request = r"printf '\000\000\000\010\004\322\026\060'"
    return f"{request} | socat -t 2 - TCP4:{address}:{port} | grep -q N"


def nofile(inventory: Inventory) -> int:
    """Return the open files PgBouncer needs: one a connection, and some."""
    return pooled_connections(inventory) + 200


def _reload(context: Context, site: Site) -> None:
    """Reload, and let every server connection be opened anew once its transaction has ended.

    A connection keeps the password and the encryption that it began with. Where the encryption itself changes, a
    reload closes connections amid their login, and clients that wait for one are told so ("connect string changed",
    seen with 1.24.1): no connection is opened while clients wait in PAUSE, so then it is made there. Raises
    `HostError`.
    """
    try:
        encryption = _encryption(context, site)
    except HostError as error:
        if not pgbouncer.has_invalid_certificate(error):
            raise
        _reload_encryption(context, site)  # the console cannot be used for a pause
        return
    if encryption == context.tls.pooler:
        site.host.run(signalled(PGBOUNCER, "HUP"))
        pgbouncer.reconnect(context, site.host)
        return
    for _ in range(ATTEMPTS):
        with PoolerPause(site, [site.place], "a change of tls", lenient=True) as clients:
            if clients.pause():
                _reload_encryption(context, site)
                return
    site.say(f"{site.place}: transactions do not end, so some clients may see an error")
    _reload_encryption(context, site)


def _reload_encryption(context: Context, site: Site) -> None:
    """Reload, and return when the new encryption is in force. Raises `HostError`."""
    site.host.run(signalled(PGBOUNCER, "HUP"))
    for _ in poll(RELOAD_DEADLINE, 0.05):
        try:
            if _encryption(context, site) == context.tls.pooler:
                pgbouncer.reconnect(context, site.host)
                return
        except HostError as error:
            if not pgbouncer.has_invalid_certificate(error):
                raise
    raise HostError(
        site.place, "PgBouncer did not take its new configuration", detail=log_lines(site, PGBOUNCER)
    )


def _encryption(context: Context, site: Site) -> str:
    """Return what PgBouncer asks of PostgreSQL now (server_tls_sslmode), "" where it does not say."""
    rows = pgbouncer.shown(context, site.host, "CONFIG")
    return next((str(row["value"]) for row in rows if row["key"] == "server_tls_sslmode"), "")


def serves(context: Context, proxy: str) -> Probe:
    """Return the wait until a query comes back through this PgBouncer, as its own role."""
    login = context.login(POOLER_USER, "pgbouncer_password", "postgres", context.inventory.ports.pgbouncer)
    fact = RowsFact(login, "answers", "select 1", pooled=True, live=True)

    def see(facts: Facts) -> State:
        return {"answers": facts.get(fact, proxy) == ((1,),)}

    name = f"port {login.port} answers"
    evidence = partial(log_lines, name=PGBOUNCER)
    return Probe(
        name, {"answers": True}, see, [(proxy, fact)], deadline=ANSWER_DEADLINE, evidence_of=evidence
    )
