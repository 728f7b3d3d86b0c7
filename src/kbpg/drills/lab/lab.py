"""Start, remove and inspect the lab: five disposable hosts, each a container with sshd and its own Docker daemon."""

import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
lazy from cryptography.hazmat.primitives import serialization
lazy from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from kbpg.common.errors import KbpgError, Refused, UsageError
from kbpg.common.local import replace_file
from kbpg.common.parallel import awaited_pool, parallel_map
from kbpg.common.wait import Poll
from kbpg.credentials.gitignore import ignore_secret
from kbpg.drills.lab.docker import (
    LABEL,
    NETWORK,
    PREFIX,
    ROLE_LABEL,
    SHUTDOWN_SECONDS,
    DockerError,
    LabHost,
    assign_host_addresses,
    create_network,
    detect_privilege_arguments,
    docker,
    find_network_of_lab,
    inspect,
    lab_id,
    require_daemon,
    run_arguments,
)
from kbpg.drills.lab.images import (
    BaseImage,
    BuildSettings,
    Report,
    detect_build_settings,
    ensure_base_images,
    inspect_base_images,
    rename_old_stand_ins,
)
from kbpg.drills.lab.profiles import PROFILES, STABLE, Profile, ensure_host_image
from kbpg.drills.lab.standin import lab_templates_directory
from kbpg.drills.lab.standin_postgresql import CURRENT_PGVECTOR, MAJORS, pgvector_tag
from kbpg.engine.transport.host import quote_ssh_option_path
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.document import DocumentError, parse_yaml
from kbpg.inventory.edit import prepare_edit, set_value
from kbpg.inventory.hosts import LAB_KEY_COMMENT
from kbpg.inventory.load import load
from kbpg.inventory.majors import NEW_CLUSTER_MAJOR, NEW_CLUSTER_PYTHON
from kbpg.inventory.services import Versions
from kbpg.services.templates import yaml

# --- Files in the lab directory ---


SSH_KEY_FILE = "id_ed25519"
KNOWN_HOSTS = "known_hosts"
INVENTORY = "inventory.yaml"
CREDENTIALS = "credentials"
STANDBY_INVENTORY = f"standby/{INVENTORY}"


def ensure_ssh_key(directory: Path) -> str:
    """Create the lab's key pair if it is missing, and return the public key's line."""
    private, public = directory / SSH_KEY_FILE, directory / f"{SSH_KEY_FILE}.pub"
    if not (private.exists() and public.exists()):
        key = Ed25519PrivateKey.generate()
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
        )
        line = key.public_key().public_bytes(
            serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
        )
        ignore_secret(private)
        replace_file(private, pem, mode=0o600)
        replace_file(public, f"{line.decode()} {LAB_KEY_COMMENT}\n".encode(), mode=0o644)
    return public.read_text().strip()


def render_known_hosts(keys: Mapping[str, str]) -> str:
    """Return known_hosts for `keys`, which maps addresses to public host key lines."""
    return "".join(f"{address} {' '.join(keys[address].split()[:2])}\n" for address in keys)


def render_inventory(
    hosts: Iterable[LabHost],
    build: BuildSettings,
    major: int = NEW_CLUSTER_MAJOR,
    consensus: NewConsensus = NewConsensus.ETCD,
    profile: Profile = STABLE,
    pgvector: str = CURRENT_PGVECTOR,
) -> str:
    """Return the lab's inventory: hosts of role `extra` are not in it."""
    placed = list(hosts)
    environment = Environment(
        loader=FileSystemLoader(lab_templates_directory()),
        undefined=StrictUndefined,
        keep_trailing_newline=True,
        autoescape=False,  # noqa: S701 - YAML, and all free text goes through the yaml filter
    )
    environment.filters["yaml"] = yaml
    return environment.get_template(f"{INVENTORY}.j2").render(
        db=[host for host in placed if host.role == "db"],
        proxies=[host for host in placed if host.role == "proxy"],
        build=build,
        consensus=consensus,
        ssh_user=profile.ssh_user,
        pgvector=pgvector,
        major=major,
        python=NEW_CLUSTER_PYTHON,
    )


def remove_inventory_and_credentials(directory: Path) -> None:
    """Remove the files that are stale without the hosts: inventory, host keys, credentials. The SSH key stays."""
    for name in (INVENTORY, STANDBY_INVENTORY, KNOWN_HOSTS):
        (directory / name).unlink(missing_ok=True)
    shutil.rmtree(directory / CREDENTIALS, ignore_errors=True)


def ssh_arguments(directory: Path, address: str, command: Iterable[str]) -> list[str]:
    """Return the command that logs in to a lab host as root with the lab's key and host keys."""
    return [
        "ssh",
        "-i", str(directory / SSH_KEY_FILE),
        "-o", "IdentitiesOnly=yes",
        "-o", f"UserKnownHostsFile={quote_ssh_option_path(directory / KNOWN_HOSTS)}",
        "-o", "StrictHostKeyChecking=yes",
        f"root@{address}",
        *command,
    ]  # fmt: skip


# --- Up, down and status ---


_MAJOR_KEY = ("versions", "postgresql")
READY_SECONDS = 60.0
# Prints the host key, and succeeds only once the Docker daemon and sshd are running.
READY_CHECK_SCRIPT = (
    "docker version >/dev/null && test -s /run/sshd.pid && cat /etc/ssh/ssh_host_ed25519_key.pub"
)


@dataclass(frozen=True)
class HostStatus:
    """A lab host and its container's state: `running`, `exited` …, or `absent`."""

    name: str
    container: str
    address: str
    state: str


@dataclass(frozen=True)
class LabStatus:
    """The lab's current state. `subnet` is None if its network does not exist."""

    directory: Path
    subnet: str | None
    hosts: tuple[HostStatus, ...]
    base_images: tuple[BaseImage, ...]

    @property
    def is_up(self) -> bool:
        return bool(self.hosts) and all(host.state == "running" for host in self.hosts)


def up(
    directory: Path,
    *,
    subnet: IPv4Network | None = None,
    extra: Iterable[str] = (),
    major: int | None = None,
    consensus: NewConsensus | None = None,
    profile: Profile | None = None,
    report: Report = lambda text: None,
) -> Path:
    """Bring up the lab of `directory` and return the path of its inventory, which an existing lab keeps.

    Running hosts are kept, stopped ones started and missing ones created. Each name in `extra` adds a plain host
    that is not in the inventory. `subnet` is a free private /24 and applies only to a new lab. `major` is
    PostgreSQL's version; an existing lab keeps its own, and only gets the base image for an upgrade. `consensus` and
    `profile` default to those of the existing lab. Raises DockerError if there is no daemon or a host does not start,
    Refused if another lab is running, and UsageError if the subnet, the version or the profile is not available.
    """
    major = major or major_version_of(directory)
    if major not in MAJORS:
        raise UsageError(f"expected PostgreSQL {', '.join(map(str, MAJORS))}, got {major}")
    require_daemon()
    lab = lab_id(directory)
    network = find_network_of_lab(lab)
    if network and subnet and network.subnet != subnet:
        raise UsageError(
            f"the lab is already running on subnet {network.subnet}", hint=f"kbpg lab down --dir {directory}"
        )
    profile = _choose_profile(directory, profile)
    keeps_inventory = network is not None and (directory / INVENTORY).exists()
    if not keeps_inventory:  # another base image in an existing inventory would replace its containers
        rename_old_stand_ins(report)
    if keeps_inventory and major != major_version_of(directory):
        pgvector = _ensure_image_for_upgrade(directory, major, report)
    else:
        pgvector = ensure_base_images(report, major)
    ensure_host_image(profile, report)
    directory.mkdir(parents=True, exist_ok=True)
    public_key = ensure_ssh_key(directory)
    where = network.subnet if network else create_network(lab, str(directory.resolve()), subnet)
    placed = _plan_lab_hosts(lab, where, extra)
    _start_host_containers(lab, directory, placed, profile.image, public_key, report)
    report("waiting for the hosts' Docker daemons and sshd")
    with awaited_pool(len(placed) + 1) as pool:
        settings = pool.submit(detect_build_settings, directory, pgvector_tag(major, pgvector), report)
        keys = dict(
            zip((host.address for host in placed), pool.map(_wait_for_ssh_host_key, placed), strict=True)
        )
    replace_file(directory / KNOWN_HOSTS, render_known_hosts(keys).encode(), mode=0o600)
    if not keeps_inventory:
        store = consensus or NewConsensus.ETCD
        text = render_inventory(placed, settings.result(), major, store, profile, pgvector)
        replace_file(directory / INVENTORY, text.encode(), mode=0o644)
    elif consensus:
        prepare_edit(
            directory / INVENTORY, lambda text: set_value(text, ("consensus",), consensus.value)
        ).write()
    return directory / INVENTORY


def _ensure_image_for_upgrade(directory: Path, major: int, report: Report) -> str:
    """Return the lab's version of pgvector, which an upgrade keeps."""
    versions = load(directory / INVENTORY).versions
    if major < versions.postgresql:
        raise UsageError(
            f"the lab already has PostgreSQL {versions.postgresql}", hint=f"kbpg lab down --dir {directory}"
        )
    return ensure_base_images(report, major, versions.pgvector, versions.python)


def _choose_profile(directory: Path, desired: Profile | None) -> Profile:
    images = {info["Config"]["Image"] for info in _inspect_lab_containers(lab_id(directory))}
    existing = next((profile for profile in PROFILES.values() if profile.image in images), None)
    if existing and desired and existing != desired:
        raise UsageError(
            f"the lab's hosts have the profile {existing.name}", hint=f"kbpg lab down --dir {directory}"
        )
    return existing or desired or STABLE


def major_version_of(directory: Path) -> int:
    """Return the version of the lab's inventory, or that of a new lab."""
    with suppress(OSError, ValueError, DocumentError):
        found = parse_yaml((directory / INVENTORY).read_bytes())[0].find(_MAJOR_KEY)[1]
        return int(str(found.value)) if found else Versions().postgresql
    return NEW_CLUSTER_MAJOR


def _plan_lab_hosts(lab: str, subnet: IPv4Network, extra: Iterable[str]) -> list[LabHost]:
    existing = [host for host in _existing_hosts_by_container(lab).values() if host.role == "extra"]
    names = {host.name for host in existing}
    new = [name for name in extra if name not in names]
    return [*assign_host_addresses(subnet, new, taken={host.address for host in existing}), *existing]


def _start_host_containers(
    lab: str, directory: Path, placed: list[LabHost], image: str, public_key: str, report: Report
) -> None:
    found = {info["Name"].lstrip("/"): info for info in inspect("container", *(h.container for h in placed))}
    for name, info in found.items():
        if info["Config"]["Labels"].get(LABEL) != lab:
            raise Refused(f"the container {name} does not belong to this lab", hint="remove or rename it")
    missing = [host for host in placed if host.container not in found]
    stopped = [name for name, info in found.items() if not info["State"]["Running"]]
    if missing:
        report(f"starting {', '.join(host.name for host in missing)}")
        granted = detect_privilege_arguments(image)
        commands = [
            run_arguments(host, image, lab, str(directory.resolve()), public_key, granted) for host in missing
        ]
        parallel_map(lambda command: docker(*command), commands)
    if stopped:
        report(f"starting {', '.join(name.removeprefix(PREFIX) for name in stopped)} again")
        docker("start", *stopped)


def _wait_for_ssh_host_key(host: LabHost) -> str:
    """Return the host's public key once it is up; raises DockerError after READY_SECONDS."""
    check = ("exec", host.container, "sh", "-c", READY_CHECK_SCRIPT)
    try:
        return Poll(READY_SECONDS, 0.2).retry(lambda: docker(*check), DockerError)
    except DockerError as exc:
        log = docker("logs", "--tail", "8", host.container).splitlines()
        raise DockerError(f"{host.name} did not come up", detail=[*exc.detail, *log]) from exc


def down(directory: Path, *, report: Report = lambda text: None) -> None:
    """Remove the lab's hosts, their volumes and its network, and the files that describe them.

    Only objects with this lab's label are removed; images, the key and the wheels stay.
    """
    require_daemon()
    ours = f"label={LABEL}={lab_id(directory)}"
    containers = docker("ps", "--all", "--quiet", "--filter", ours).split()
    if containers:
        report(f"removing {len(containers)} hosts")
        docker("rm", "--force", "--volumes", *containers, timeout=SHUTDOWN_SECONDS + 60)
        rename_old_stand_ins(report)
    remove_inventory_and_credentials(directory)
    for network in docker("network", "ls", "--quiet", "--filter", ours).split():
        _remove_network(network, report)


def _remove_network(network: str, report: Report) -> None:
    """Docker can miscount a network's endpoints until it is restarted (moby issue 42119). `up` reuses the network."""
    try:
        docker("network", "rm", network)
    except DockerError:
        if any(each["Containers"] for each in inspect("network", network)):
            raise
        report(f"Docker could not remove the empty network {NETWORK}: restart Docker, and run this again")


def status(directory: Path) -> LabStatus:
    """Return the state of the lab of `directory`; hosts are listed even if their containers do not exist."""
    require_daemon()
    lab = lab_id(directory)
    network = find_network_of_lab(lab)
    found = {info["Name"].lstrip("/"): info["State"]["Status"] for info in _inspect_lab_containers(lab)}
    placed = _plan_lab_hosts(lab, network.subnet, ()) if network else []
    states = (
        HostStatus(host.name, host.container, host.address, found.get(host.container, "absent"))
        for host in placed
    )
    return LabStatus(
        directory, str(network.subnet) if network else None, tuple(states), tuple(inspect_base_images())
    )


def _inspect_lab_containers(lab: str) -> list[dict[str, Any]]:
    names = docker("ps", "--all", "--quiet", "--filter", f"label={LABEL}={lab}").split()
    return inspect("container", *names) if names else []


def _existing_hosts_by_container(lab: str) -> dict[str, LabHost]:
    found = {}
    for info in _inspect_lab_containers(lab):
        container = info["Name"].lstrip("/")
        address = info["NetworkSettings"]["Networks"][NETWORK]["IPAMConfig"]["IPv4Address"]
        role = info["Config"]["Labels"][ROLE_LABEL]
        found[container] = LabHost(container.removeprefix(PREFIX), role, address)
    return found


def running_addresses(directory: Path) -> list[str]:
    """Return the addresses of the running hosts of the lab of `directory`, sorted; [] when it is down.

    Callers may connect only to these. Raises DockerError if the daemon is not responding.
    """
    network = find_network_of_lab(lab_id(directory))
    return sorted(network.running.values(), key=IPv4Address) if network else []


def require_running_host(directory: Path, name: str) -> LabHost:
    """Return a host by its name, with or without prefix; raises KbpgError unless it is running."""
    plain = name.removeprefix(PREFIX)
    found = _existing_hosts_by_container(lab_id(directory)).get(PREFIX + plain)
    if found is None:
        raise UsageError(f"the lab has no host {name}", hint="kbpg lab status")
    if found.address not in running_addresses(directory):
        raise KbpgError(f"{plain} is not running", hint=f"kbpg lab up --dir {directory}")
    return found
