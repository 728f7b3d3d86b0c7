"""Rules for the versions of the components, and for their package sources."""

from collections.abc import Iterator

from kbpg.inventory.document import version_tuple
from kbpg.inventory.majors import MAJOR_VERSIONS, format_choices
from kbpg.inventory.model import Inventory
from kbpg.inventory.rules.registry import Violation, find_duplicates, rule


@rule("build.apt_sources")
def check_apt_sources(inventory: Inventory) -> Iterator[Violation]:
    yield from find_duplicates(("build", "apt_sources"), (each.name for each in inventory.build.apt_sources))


OLDEST_PATRONI = "3.3.6"
"""The oldest version that kbpg installs. tests/patroni runs every release since."""

FIXED_HNSW = (0, 8, 2)
"""pgvector 0.6.0 to 0.8.1 overflow a buffer in parallel HNSW builds (CVE-2026-3172), fixed in 0.8.2."""


@rule()
def check_postgresql_version(inventory: Inventory) -> Iterator[Violation]:
    version = inventory.versions.postgresql
    if version not in MAJOR_VERSIONS:
        yield ("versions", "postgresql"), f"expected {format_choices(MAJOR_VERSIONS)}, got {version}"


@rule("versions.postgresql")
def check_components_support_postgresql(inventory: Inventory) -> Iterator[Violation]:
    major = MAJOR_VERSIONS.get(inventory.versions.postgresql)
    if major is None:
        return
    for key, oldest in major.oldest_components.items():
        version = getattr(inventory.versions, key)
        if key == "pgbackrest" and not (inventory.backup and version):
            continue
        if key == "pgvector" and not inventory.build.images.pgvector:
            continue  # `check_pgvector_image_exists` is stricter
        if version_tuple(version) < version_tuple(oldest):
            yield (
                ("versions", key),
                f"expected {oldest} or newer for PostgreSQL {major.number}, got {version}",
            )


@rule("versions.postgresql", "versions.pgvector", "build.images.pgvector")
def check_pgvector_image_exists(inventory: Inventory) -> Iterator[Violation]:
    major = MAJOR_VERSIONS.get(inventory.versions.postgresql)
    if major is None or inventory.build.images.pgvector:
        return
    version = inventory.versions.pgvector
    if version_tuple(version) < version_tuple(major.oldest_pgvector_image):
        yield (
            ("versions", "pgvector"),
            f"expected {major.oldest_pgvector_image} or newer for PostgreSQL {major.number}, got {version}: "
            f"there is no image {inventory.images.pgvector} (build.images.pgvector can name your own)",
        )


@rule()
def check_patroni_version(inventory: Inventory) -> Iterator[Violation]:
    text = inventory.versions.patroni
    if version_tuple(text) < version_tuple(OLDEST_PATRONI):
        yield ("versions", "patroni"), f"expected {OLDEST_PATRONI} or newer, got {text}"
    elif version_tuple(text)[0] > 5:
        yield (
            ("versions", "patroni"),
            f"expected 3.3, 4.x or 5.x, got {text}: newer versions are not supported and may lack Raft",
        )


@rule("versions.pgvector", "postgresql.parameters.max_parallel_maintenance_workers")
def check_parallel_hnsw_builds(inventory: Inventory) -> Iterator[Violation]:
    workers = inventory.postgresql.parameters.get("max_parallel_maintenance_workers")
    version = inventory.versions.pgvector
    if workers is not None and str(workers) != "0" and (0, 6) <= version_tuple(version) < FIXED_HNSW:
        yield (
            ("postgresql", "parameters", "max_parallel_maintenance_workers"),
            f"must stay 0 with pgvector {version}: before 0.8.2 parallel HNSW builds overflow a buffer "
            "(CVE-2026-3172)",
        )
