"""Which pgBackRest the hosts run, and which versions a new build of the Patroni image may have (ADR 0046)."""

from dataclasses import dataclass

from kbpg.engine.facts import Facts, FactsByHost
from kbpg.engine.transport.host import Output
from kbpg.inventory.model import Inventory
from kbpg.inventory.pgbackrest import OLDEST_CHOSEN, Pin, release_numbers, upstream_version
from kbpg.services.docker import (
    BACKUP_CONTAINER,
    DB_CONTAINERS,
    LABEL_INPUTS,
    LABEL_REVISION,
    ContainerProbe,
)
from kbpg.services.layout import PATRONI, PGBACKREST

_PACKAGES = "/var/lib/dpkg/status"
_PRINT_VERSION = "LC_ALL=C sed -n '/^Package: pgbackrest$/,/^$/s/^Version: //p'"


@dataclass(frozen=True)
class BackupServiceVersionFact(ContainerProbe[str | None]):
    """pgBackRest's version in the backup agent or repository server, even a stopped one. None if there is none."""

    container = PGBACKREST
    shortcut = f'{_PRINT_VERSION} "$root{_PACKAGES}"'

    @property
    def script(self) -> str:
        name = self.container
        read = f"docker exec {name} cat {_PACKAGES} || docker cp {name}:{_PACKAGES} -"
        return f"{{ {read}; }} 2>/dev/null | {_PRINT_VERSION}"

    def parse(self, output: Output) -> str | None:
        return upstream_version(output.stdout)


@dataclass(frozen=True)
class NodeVersionFact(BackupServiceVersionFact):
    """The same for Patroni's container, where archive_command runs."""

    container = PATRONI


SERVICE_VERSION, NODE_VERSION = BackupServiceVersionFact(), NodeVersionFact()


@dataclass(frozen=True)
class Installed:
    """The pgBackRest in one container, and the name and `build.revision` of that container's image."""

    host: str
    container: str
    version: str
    image: str
    revision: str


def hosts_with_pgbackrest(inventory: Inventory) -> list[str]:
    """Return the repository server's host first: all others need its version."""
    return list(dict.fromkeys(host.name for host in (inventory.repository_host, *inventory.db) if host))


def version_facts(inventory: Inventory) -> FactsByHost:
    facts = (SERVICE_VERSION, BACKUP_CONTAINER, NODE_VERSION, DB_CONTAINERS)
    return dict.fromkeys(hosts_with_pgbackrest(inventory), facts)


def installed_versions(inventory: Inventory, facts: Facts) -> tuple[Installed, ...]:
    """Hosts that do not respond are left out, and so are containers from before an adoption."""
    found = []
    for host in hosts_with_pgbackrest(inventory):
        for version_fact, containers_fact in (
            (SERVICE_VERSION, BACKUP_CONTAINER),
            (NODE_VERSION, DB_CONTAINERS),
        ):
            version = facts.get_or_none(version_fact, host)
            container = (facts.get_or_none(containers_fact, host) or {}).get(version_fact.container)
            config = container["Config"] if container else {}
            labels = config.get("Labels") or {}
            if version and LABEL_INPUTS in labels:
                revision = labels.get(LABEL_REVISION, "")
                found.append(Installed(host, version_fact.container, version, config["Image"], revision))
    return tuple(found)


@dataclass(frozen=True)
class VersionChoice:
    """The versions that a build of `image` may choose from.

    Only a new `revision` of the running image changes the cluster's version. A major upgrade has another image.
    """

    pin: Pin | None
    image: str
    revision: str
    installed: tuple[Installed, ...] = ()

    @property
    def exact(self) -> str | None:
        """The only acceptable version; None if the build takes the newest that works."""
        if self.pin:
            return self.pin.number
        kept = (each for each in self.installed if each.revision == self.revision or each.image != self.image)
        return next((each.version for each in kept), None)

    @property
    def oldest(self) -> str:
        """An update never goes back."""
        versions = (each.version for each in self.installed)
        return self.exact or max(versions, key=release_numbers, default=OLDEST_CHOSEN)

    def accepts(self, version: str) -> bool:
        if self.exact:
            return version == self.exact
        return release_numbers(version) >= release_numbers(self.oldest)

    @property
    def build_arguments(self) -> dict[str, str]:
        """The variables of templates/patroni/choose-pgbackrest.sh."""
        unpinned = f"{self.exact}-*" if self.exact else "*"
        return {
            "VERSION_PATTERN": self.pin.pattern if self.pin else unpinned,
            "OLDEST_VERSION": self.oldest,
            "REMEDY": self._remedy,
        }

    @property
    def _remedy(self) -> str:
        if self.pin:
            return f"choose another version of pgBackRest in {self.pin.key}, or remove it there"
        if self.exact:
            return (
                f"the cluster runs {self.exact}. To roll out the newest version that works, set build.revision to "
                "a new value, such as today's date, and run the same command again"
            )
        return "let the build reach PGDG's apt source and its archive, or set versions.pgbackrest"
