"""Install the certificates of a renewal and have the services load them, while any other change stays pending."""

from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from kbpg.capabilities.maintenance.presented_certificates import Service
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.credentials.certificate_store import CA_FILE
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown, merge_facts
from kbpg.engine.model import Placed, Resource, Runtime
from kbpg.engine.transport.trust import BUNDLE, CERTIFICATE, KEY, TLS_DIRECTORY
from kbpg.services.etcd_revocation import CRL_FILE, Revocations
from kbpg.services.files import FileFact, content_digest
from kbpg.services.installed_certificates import installed_tls_fact
from kbpg.services.layout import PATRONI
from kbpg.steps.node import RELOAD_POSTGRESQL, CertificateFile
from kbpg.steps.resources.client_certificates import TRUSTED_FILE, on_proxy
from kbpg.steps.resources.container import LoadedConfiguration
from kbpg.steps.resources.files import File
from kbpg.steps.rotation import certificate_steps
from kbpg.steps.s04_pgbouncer import own_certificate_file

PlacedFile = tuple[str, File]


def find_outdated_files(runtime: Runtime) -> list[PlacedFile]:
    """Return the existing files that the renewal changes, in the order of the steps.

    Raises `Refused` if a host has another key or CA, with which the new certificate would stop its services.
    """
    context = runtime.context
    files = [(item.place, item.resource) for item in _resources(context) if isinstance(item.resource, File)]
    _read_facts(runtime, files)
    try:
        for place, file in files:
            if _is_key_or_ca(file) and _is_outdated(file, runtime.for_place(place).facts):
                raise Refused(
                    f"{file.path} on {place} is not the controller's",
                    hint=format_kbpg_command(context.inventory.path, "apply-all"),
                )
        return [
            (place, file)
            for place, file in files
            if _is_renewed(context, file, runtime.for_place(place).facts)
        ]
    except NotKnown as error:
        raise Refused(f"could not compare the certificates: {error.reason}", hint="kbpg diagnose") from error


def write_files(runtime: Runtime, files: Iterable[PlacedFile]) -> None:
    """Unlike `File.fix`, this keeps the markers, which show that a reload would load nothing else.

    Their digests cover the certificate, so a plan still shows a reload that was left out.
    """
    for place, file in files:
        here = runtime.for_place(place)
        here.host.write(file.path, file.desired_content(here.facts), owner=file.owner, mode=file.mode)


def reload_services(runtime: Runtime, stale: Collection[Service]) -> list[Service]:
    """Reload one at a time. Return the services that were left out, because they would load other files too."""
    configurations = _loaded_configurations(runtime.context)
    _read_facts(runtime, configurations)
    left_out = []
    for place, loaded in configurations:
        here = runtime.for_place(place)
        service = Service(place, loaded.config.container)
        if not loaded.may_have_unloaded_files(here.facts):
            loaded.load_certificate(here, is_stale=service in stale)
        elif service.container == PATRONI and service in stale:
            _load_only_certificate(here)
        else:
            left_out.append(service)
    return left_out


def _load_only_certificate(runtime: Runtime) -> None:
    """Patroni's REST API reads its certificate again when the CA's file is newer (on_host/node/tls.py)."""
    ca_file = installed_tls_fact(runtime.context, runtime.place, CA_FILE)
    runtime.host.run(["touch", ca_file.path])
    runtime.host.run(["docker", "exec", PATRONI, "sh", "-c", RELOAD_POSTGRESQL])


def _resources(context: Context) -> list[Placed]:
    """PgBouncer may still present a certificate to PostgreSQL for an access rule that the inventory has dropped."""
    stages = [stage for step in certificate_steps(context) for stage in step.stages(context)]
    items = [item for stage in stages for item in stage.items]
    items += [Placed(host.name, own_certificate_file(context, host)) for host in context.inventory.proxies]
    return list({(item.place, item.resource.id): item for item in items}.values())


def _loaded_configurations(context: Context) -> list[tuple[str, LoadedConfiguration]]:
    """Return those of the services that have a certificate."""
    items = _resources(context)
    markers = {(item.place, item.resource.marker) for item in items if _is_host_certificate(item.resource)}
    return [
        (item.place, item.resource)
        for item in items
        if type(item.resource) is LoadedConfiguration and (item.place, item.resource.marker) in markers
    ]


def _read_facts(runtime: Runtime, resources: Iterable[tuple[str, Resource]]) -> None:
    required = (pair for place, each in resources for pair in each.required_facts(place, runtime.context))
    runtime.refresh_facts(merge_facts(*({name: (fact,)} for name, fact in required)))


def _is_key_or_ca(file: File) -> bool:
    endings = (f"/{TLS_DIRECTORY}/{KEY}", f"/{TLS_DIRECTORY}/{CA_FILE}")
    return isinstance(file, CertificateFile) and file.path.endswith(endings)


def _is_host_certificate(resource: Resource) -> bool:
    return isinstance(resource, CertificateFile) and PurePosixPath(resource.path).name in (
        CERTIFICATE,
        BUNDLE,
    )


def _is_renewed(context: Context, file: File, facts: Facts) -> bool:
    """etcd must reject the proxies' new certificates, and an empty list of clients has the host's own."""
    name = PurePosixPath(file.path).name
    if name == TRUSTED_FILE:
        own = context.pki.hosts[facts.here].certificate
        is_affected = file.desired_content(facts) == own and not on_proxy(context, facts, facts.here).trusted
    else:
        is_revocation = name == CRL_FILE or file.path == Revocations(context).record.path
        is_affected = is_revocation or _is_host_certificate(file)
    return is_affected and _is_outdated(file, facts)


def _is_outdated(file: File, facts: Facts) -> bool:
    found = facts.get(FileFact(file.path, file.secret))
    return found is not None and found.digest != content_digest(
        file.desired_content(facts), secret=file.secret
    )
