"""Give the proxies a changed list of client certificates, without applying anything else."""

from collections.abc import Sequence

lazy import psycopg

from kbpg.common.errors import HostError, NotConverged
from kbpg.credentials import client_certificates as store
from kbpg.credentials.client_certificates import ClientCertificates
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.inventory.access_rules import certificate_roles
from kbpg.on_host.log_parsing.formats import lines_without_client_text
from kbpg.services import pgbouncer
from kbpg.services.docker_logs import logs_command
from kbpg.services.files import FileFact
from kbpg.services.layout import OWNER, PGBOUNCER, host_paths
from kbpg.steps.resources.client_certificates import (
    TRUSTED_FILE,
    list_contents,
    list_fact,
    list_facts,
    merged_with_proxies,
)


def read_known(runtime: Runtime) -> ClientCertificates:
    """Return what the controller and the reachable proxies know. Raises `CredentialsError`."""
    context = runtime.context
    facts = runtime.refresh_facts(
        {name: list_facts(context) for name in context.proxy_names if name in runtime.hosts}
    )
    return merged_with_proxies(store.load(context.inventory.pki_path), context, facts)


def merge_into_controller(runtimes: Sequence[Runtime]) -> None:
    """Save what the proxies of these sites know, so that step 04 takes it from each site to the other."""
    for runtime in runtimes:
        if certificate_roles(runtime.context.inventory):
            store.save(runtime.context.inventory.pki_path, read_known(runtime))


def publish(
    runtime: Runtime,
    known: ClientCertificates,
    done: str,
    *,
    disconnect: str | None = None,
    remedy: str | None = None,
) -> None:
    """Save the lists, load them on every proxy, and close the client connections of the role `disconnect`.

    Raises `NotConverged`, beginning with what is `done`, after trying all proxies. `remedy` is the command to run.
    """
    store.save(runtime.context.inventory.pki_path, known)
    failed = {name: "unreachable" for name in runtime.context.proxy_names if name not in runtime.hosts}
    for name in (name for name in runtime.context.proxy_names if name in runtime.hosts):
        try:
            _load_lists(runtime.for_place(name), known)
            if disconnect:
                _disconnect_clients(runtime.for_place(name), disconnect)
        except (HostError, NotKnown) as error:
            failed[name] = error.reason
    if failed:
        raise NotConverged(
            f"{done}, but this is not in effect on {', '.join(failed)}",
            detail=[f"{name}: {reason}" for name, reason in failed.items()],
            hint=remedy and f"run {remedy} as soon as every proxy is reachable",
        )


def _load_lists(runtime: Runtime, known: ClientCertificates) -> None:
    """The marker is absent meanwhile, so that step 04 finishes an interrupted reload."""
    context = runtime.context
    for fact in list_facts(context):
        runtime.facts.get(fact)  # `known` must include what is about to be replaced
    marker = FileFact(host_paths(context).loaded_config_marker(PGBOUNCER))
    loaded = runtime.read(marker, runtime.place)
    runtime.host.run(["rm", "-f", marker.path])
    for name, content in list_contents(context, runtime.place, known).items():
        runtime.host.write(list_fact(context, name).path, content, owner=OWNER, mode=0o600)
    since = runtime.host.run(["date", "-u", "+%FT%T.%NZ"]).stdout.strip()
    pgbouncer.run_console_command(context, runtime.host, "RELOAD")
    # Before PgBouncer 1.25, RELOAD succeeds even if the files cannot be loaded
    log = runtime.host.run(logs_command(PGBOUNCER, "--since", since))
    lines = lines_without_client_text(log.stdout + log.stderr)
    if any("TLS configuration could not be reloaded" in line for line in lines):
        raise HostError(runtime.place, "PgBouncer could not reload its TLS files")
    if loaded and loaded.text:
        runtime.host.write(marker.path, loaded.text.encode(), owner=loaded.owner, mode=loaded.mode)
    config = pgbouncer.read_settings(context, runtime.host)
    trusts_clients = str(config.get("client_tls_ca_file")).endswith(TRUSTED_FILE)
    if certificate_roles(context.inventory) and not trusts_clients:
        raise HostError(runtime.place, "PgBouncer does not have the inventory's access rules yet")


def _disconnect_clients(runtime: Runtime, role: str) -> None:
    """PgBouncer does not show which certificate a client has used, so all of the role's are closed."""
    with pgbouncer.console_for(runtime.context, runtime.host, f"KILL_CLIENT for {role}") as console:
        for process in console.processes:  # each numbers its own clients
            for row in process.show("CLIENTS"):
                if row["user"] == role:
                    _kill_client(process, int(row["id"]))


def _kill_client(process: pgbouncer.ProcessConsole, client_id: int) -> None:
    try:
        process.execute(f"KILL_CLIENT {client_id}")
    except psycopg.Error as error:
        if "client not found" not in str(error):
            raise
