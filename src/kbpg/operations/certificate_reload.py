"""Install, reload and verify certificates where `apply-all`'s steps cannot. `replace_ca.py` gives the order."""

import http.client
import ssl
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

from kbpg.cluster.pooler_reconnect import reconnect_servers
from kbpg.common.errors import HostError, NotConverged
from kbpg.common.parallel import parallel_map
from kbpg.common.wait import Poll
from kbpg.credentials.ca_replacement import load_new_ca
from kbpg.credentials.certificate_store import LeafCertificate
from kbpg.credentials.certificates.handshake import load_into_ssl_context
from kbpg.credentials.certificates.issuing import certificate_pem, issue_leaf_certificate, key_pem, new_key
from kbpg.credentials.certificates.parsing import CLIENT_ONLY
from kbpg.engine.model import Placed, Runtime, Stage, Status
from kbpg.engine.run import Run
from kbpg.engine.transport import rest
from kbpg.engine.transport.trust import TLS_DIRECTORY
from kbpg.inventory.types import CLIENT
from kbpg.services.consensus import consensus_store
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running, signal_container_command
from kbpg.services.files import FileFact
from kbpg.services.installed_certificates import CA_RELOAD_STATE
from kbpg.services.layout import HAPROXY, OWNER, PATRONI, PGBOUNCER, host_paths
from kbpg.services.patroni import ConfigFact
from kbpg.steps import PATRONI as PATRONI_STEP
from kbpg.steps import s03_haproxy
from kbpg.steps.node import IS_START_DELAYED, RELOAD_POSTGRESQL, CertificateFile, await_certificate
from kbpg.steps.rotation import certificate_steps

FORMER_CA, FORMER_CERTIFICATE = "former-ca.crt", "former.pem"
"""Next to Patroni's certificate. on_host/node/peer.py and on_host/node/tls.py use them only for the other site."""
TRUST_TIMEOUT = 10.0
RELOAD_TIMEOUT = 120.0
"""Seconds for Patroni to load its certificate, which it does only once it has found its restarted store."""


def _tls_path(runtime: Runtime, name: str) -> str:
    return f"{host_paths(runtime.context).patroni_dir}/{TLS_DIRECTORY}/{name}"


def require_new_ca_trusted(runtime: Runtime) -> None:
    """Raise `HostError` unless each node's REST API accepts a client certificate from the new CA."""
    inventory = runtime.context.inventory
    if not runtime.context.tls.rest_api_uses_tls:
        return
    issuer, issuer_key = load_new_ca(inventory.pki_path)
    key = new_key()
    issued = issue_leaf_certificate(
        key, CLIENT, CLIENT_ONLY, issuer, issuer_key, datetime.now(UTC), timedelta(days=1)
    )
    tls = ssl.create_default_context(cadata=runtime.context.pki.ca.decode())
    load_into_ssl_context(tls, LeafCertificate(certificate_pem(issued), key_pem(key)))

    def request(name: str) -> None:
        host = runtime.hosts[name]
        port = inventory.ports.patroni
        try:
            with closing(rest.open_connection(host, host.address, port, rest.REQUEST_TIMEOUT, tls)) as link:
                link.request("GET", "/liveness")
                link.getresponse().read()
        except (OSError, http.client.HTTPException) as error:
            raise HostError(
                name, f"Patroni does not accept the new CA: {error}", hint="kbpg diagnose"
            ) from error

    for name in runtime.context.db_names_within_limit:
        runtime.poll(TRUST_TIMEOUT, each=[name]).retry(partial(request, name), HostError)


# --- Staying in contact with a site that is behind ---


def keep_former_certificates(runtime: Runtime) -> None:
    """Have the nodes go on presenting their present certificates to the other site."""
    file = FileFact(_tls_path(runtime, FORMER_CERTIFICATE), secret=True)
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, (file,)))
    for name in runtime.context.db_names_within_limit:
        if not facts.get_or_none(file, name):  # one from an earlier replacement is what that site trusts
            leaf = runtime.context.pki.hosts[name]
            content = leaf.certificate + leaf.key.reveal().encode()
            runtime.hosts[name].write(file.path, content, owner=OWNER, mode=0o600)


def trust_former_ca_for_other_site(runtime: Runtime) -> None:
    """That site may be lost at any point, and return with its old certificates."""
    for name in runtime.context.db_names_within_limit if runtime.context.inventory.site else ():
        runtime.hosts[name].write(
            _tls_path(runtime, FORMER_CA), runtime.context.pki.former_ca, owner=OWNER, mode=0o600
        )


def remove_former_file(runtime: Runtime, file: str) -> None:
    for name in runtime.context.db_names_within_limit:
        runtime.hosts[name].run(["rm", "-f", _tls_path(runtime, file)])


# --- Hosts that share no CA with the controller ---


def install_at_once(runtime: Runtime, names: Collection[str]) -> None:
    """Give these hosts the new files together, and have the db hosts load them. `finish_installation` must follow.

    A rollout cannot do that: it needs a healthy cluster, whose hosts would reject each other meanwhile.
    """
    context = runtime.context
    for name in names:
        CA_RELOAD_STATE.write(context, runtime.hosts[name], "")
    files = Stage("certificates", _existing_certificate_files(runtime, names))
    report = Run(context, runtime.hosts, runtime.controller, watched=False).apply(
        [replace(PATRONI_STEP, stages=lambda context: [files])]
    )
    if report.has_failures:
        failed = report.outcomes_with_status(Status.FAILED)
        raise NotConverged(
            "could not install the new certificates",
            detail=[f"{each.place}: {each.resource}: {each.error}" for each in failed],
            hint="run the same command again",
        )
    nodes = [name for name in context.db_names if name in names]
    # etcd reads its CA only at startup
    parallel_map(partial(_restart_containers, runtime, consensus_store(context).own_containers), nodes)
    parallel_map(partial(_reload_node, runtime), nodes)
    for name in nodes:
        _await_consensus_store(runtime, name)


def finish_installation(runtime: Runtime, names: Collection[str], *, reload_proxies: bool) -> None:
    """`reload_proxies` is for a site at which the steps, which would reload them, cannot run."""
    for name in names:
        if reload_proxies and runtime.context.inventory.is_proxy(name):
            _reload_proxy(runtime.for_place(name))
        CA_RELOAD_STATE.remove(runtime.context, runtime.hosts[name])


def _reload_proxy(runtime: Runtime) -> None:
    """No session is closed. The console may be unusable, because this site may have missed a password rotation."""
    name = runtime.place
    containers = runtime.refresh_facts({name: (PROXY_CONTAINERS,)}).get(PROXY_CONTAINERS, name)
    has_pgbouncer = is_container_running(containers, PGBOUNCER)
    if has_pgbouncer:
        runtime.host.run(signal_container_command(PGBOUNCER, "HUP"))
    if is_container_running(containers, HAPROXY):
        s03_haproxy.start_new_worker(runtime.context, runtime)
    if has_pgbouncer:
        try:
            reconnect_servers(runtime.context, runtime.host)
        except HostError as error:
            runtime.report(f"{error.message}; its connections remain on the old HAProxy worker")


def _existing_certificate_files(runtime: Runtime, names: Collection[str]) -> tuple[Placed, ...]:
    """The inventory may have services that these hosts have not got yet."""
    stages = [stage for step in certificate_steps(runtime.context) for stage in step.stages(runtime.context)]
    items = [item for stage in stages for item in stage.items if item.place in names]
    files = {
        (item.place, item.resource.id): item for item in items if isinstance(item.resource, CertificateFile)
    }
    queries = {
        name: [item.resource.facts[0] for item in files.values() if item.place == name] for name in names
    }
    facts = runtime.refresh_facts(queries)
    return tuple(item for item in files.values() if facts.get_or_none(item.resource.facts[0], item.place))


def _restart_containers(runtime: Runtime, containers: Sequence[str], name: str) -> None:
    script = 'for each; do ! docker container inspect "$each" >/dev/null 2>&1 || docker restart "$each" || exit; done'
    runtime.hosts[name].run(["sh", "-c", script, "sh", *containers], timeout=RELOAD_TIMEOUT)


def _await_consensus_store(runtime: Runtime, name: str) -> None:
    if not runtime.wait_for(ConfigFact(runtime.context.inventory.ports.patroni), name, RELOAD_TIMEOUT):
        raise HostError(name, "Patroni has not found its consensus store again", hint="kbpg diagnose")


def _reload_node(runtime: Runtime, name: str) -> None:
    """Patroni ignores the certificate in a cycle in which it has loaded another change, so it is asked repeatedly."""
    host = runtime.hosts[name]
    expected = runtime.context.pki.hosts[name].certificate.decode()
    host.run(["docker", "exec", PATRONI, "sh", "-c", RELOAD_POSTGRESQL], check=False)
    for _ in Poll(RELOAD_TIMEOUT, 0):
        if not host.run(IS_START_DELAYED, check=False).ok:
            host.run(signal_container_command(PATRONI, "HUP"), check=False)
        if await_certificate(runtime.context, host, expected):
            return
    raise HostError(
        name, "Patroni does not present its new certificate", hint=f"kbpg logs --host {name} patroni"
    )
