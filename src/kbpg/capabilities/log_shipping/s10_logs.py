"""Step 10: a log shipper on every host."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from kbpg.capabilities.log_shipping.shipper import (
    PROGRAM_FILE,
    DeliveryFact,
    load_certificates,
    render_settings,
    shipper_zip,
)
from kbpg.common.errors import CredentialsError
from kbpg.credentials.external_services import ExternalCertificates
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import (
    Change,
    Placed,
    Requirement,
    Resource,
    Runtime,
    Stage,
    State,
    Want,
    on_each,
)
from kbpg.inventory.hosts import Host
from kbpg.inventory.log_shipping import LogShipping
from kbpg.on_host.log_shipping import settings
from kbpg.services.cpu_shares import BACKGROUND_CPU_SHARES
from kbpg.services.docker import LOG_SHIPPER_CONTAINER
from kbpg.services.files import combined_digest
from kbpg.services.layout import LOG_SHIPPER, host_paths
from kbpg.services.machine import SystemFact
from kbpg.steps.images import log_shipper_image
from kbpg.steps.resources.container import (
    BackgroundContainer,
    ContainerConfiguration,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    read_log_tail,
    restart_container,
)
from kbpg.steps.resources.files import Directory, File
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.stage_list import on_controller, per_host, stage_list

MEMORY = 128 << 20
STOP_TIMEOUT = 5
"""Seconds to have the last entries confirmed. Otherwise they are sent again."""
FIRST_ATTEMPT_DEADLINE = 180.0
"""Longer than all of the shipper's timeouts together."""


@stage_list
def stages(context: Context) -> Iterator[Stage]:
    """Without `log_shipping:`, the stages remove what was installed earlier."""
    section = context.inventory.log_shipping
    hosts = context.host_names
    if section is None:
        yield Stage("remove log shippers", on_each(hosts, _removal(context)))
        return
    try:
        certificates = load_certificates(context.inventory, section)
    except CredentialsError as error:
        yield Stage("certificates", on_controller(_UnusableCertificates(error)), requirement=True)
        return
    shippers = per_host(context, context.hosts, partial(_shipper_resources, section, certificates))
    yield Stage("image", on_controller(Images("log shipper", [log_shipper_image(context)], hosts)))
    yield Stage("log shippers", shippers)
    yield Stage("first attempt", tuple(Placed(host, _first_attempt_probe(host)) for host in hosts))
    yield Stage("delivery", tuple(Placed(host, _delivery_note(host)) for host in hosts))


class _UnusableCertificates(Requirement):
    """Stops `apply-all`, but not the other commands that list the steps' resources, such as `diagnose`."""

    id = "require:log shipping certificates"

    def __init__(self, error: CredentialsError) -> None:
        self._error = error

    def problem(self, facts: Facts) -> list[str]:
        return [self._error.message, self._error.hint or "correct log_shipping in the inventory"]


class _ShipperContainer(BackgroundContainer):
    """Also mounts Docker's directory of containers, whose location depends on the host."""

    def __init__(self, spec: ContainerSpec, config: ContainerConfiguration) -> None:
        super().__init__(spec, LOG_SHIPPER_CONTAINER, config)
        self.facts = (*self.facts, SystemFact())

    def want(self, facts: Facts) -> Want:
        return self._on_host(facts).want(facts)

    def have(self, facts: Facts) -> Want:
        return self._on_host(facts).have(facts)

    def fix(self, runtime: Runtime, change: Change) -> None:
        self._on_host(runtime.facts).fix(runtime, change)

    def _on_host(self, facts: Facts) -> BackgroundContainer:
        mount = f"{facts.get(SystemFact()).daemon.root}/containers:{settings.CONTAINERS_DIR}:ro"
        spec = replace(self.spec, mounts=(*self.spec.mounts, mount))
        return BackgroundContainer(spec, LOG_SHIPPER_CONTAINER, self.config)


def _shipper_resources(
    section: LogShipping, certificates: ExternalCertificates, context: Context, host: Host
) -> list[Resource]:
    paths = host_paths(context)
    directory = paths.log_shipper_dir
    marker = paths.loaded_config_marker(LOG_SHIPPER)
    client = certificates.client
    contents = {
        PROGRAM_FILE: shipper_zip(),
        settings.SETTINGS_FILE: render_settings(section, host.name),
        settings.CA_FILE: certificates.ca,
        settings.CLIENT_FILE: client.certificate + client.key.reveal().encode() if client else b"",
    }
    files = [
        File(f"{directory}/{name}", content, mode=0o600, marker=marker, secret=name != settings.SETTINGS_FILE)
        for name, content in contents.items()
    ]
    config = ContainerConfiguration(LOG_SHIPPER, marker, combined_digest(contents.values()))
    spec = _container_spec(context)
    return [
        Directory(directory, mode=0o700),
        Directory(f"{directory}/state", mode=0o700),
        Directory(paths.saved_logs_dir, mode=0o700),
        *files,
        _ShipperContainer(spec, config),
        LoadedConfiguration(config, LOG_SHIPPER_CONTAINER, partial(restart_container, spec), files),
    ]


def _container_spec(context: Context) -> ContainerSpec:
    paths = host_paths(context)
    image = log_shipper_image(context)
    return ContainerSpec(
        name=LOG_SHIPPER,
        image=image.name,
        inputs=image.inputs,
        command=("python3", f"{settings.CONFIG_DIR}/{PROGRAM_FILE}"),
        mounts=(
            f"{paths.log_shipper_dir}:{settings.CONFIG_DIR}:ro",
            f"{paths.log_shipper_dir}/state:{settings.STATE_DIR}:rw",
            f"{paths.saved_logs_dir}:{settings.SAVED_LOGS_DIR}:ro",
        ),
        tmpfs=(f"{settings.RUN_DIR}:mode=0700,size=1m",),
        user="0:0",  # the owner of Docker's log files; it has no capabilities
        stop_timeout=STOP_TIMEOUT,
        memory=MEMORY,
        cpu_shares=BACKGROUND_CPU_SHARES,
    )


def _first_attempt_probe(host: str) -> Probe:
    fact = DeliveryFact()

    def read_state(facts: Facts) -> State:
        return {"running": facts.get_or_none(fact, host) is not None}

    return Probe(
        "the log shipper runs",
        {"running": True},
        read_state,
        [(host, fact)],
        deadline=FIRST_ATTEMPT_DEADLINE,
        follows_container=LOG_SHIPPER,
        evidence_of=partial(read_log_tail, name=LOG_SHIPPER),
    )


def _delivery_note(host: str) -> Probe:
    """A failing receiver is only reported, so that it holds up no change."""
    fact = DeliveryFact()

    def describe_failure(facts: Facts) -> list[str]:
        delivery = facts.get_or_none(fact, host)
        return (
            [f"the logs of {host} are not arriving: {delivery.error}"] if delivery and delivery.error else []
        )

    return Probe(
        "log delivery", {}, lambda facts: {}, [(host, fact)], deadline=0, remarks_of=describe_failure
    )


def _removal(context: Context) -> RemovedContainers:
    paths = host_paths(context)
    return RemovedContainers(context, "log shipper", [LOG_SHIPPER], (paths.log_shipper_dir,))
