"""The major versions of PostgreSQL that kbpg installs, and what differs between them.

To support another one, add an entry with what it changes. SQL that depends on the version stays with its query, and
`on_host`, which also reads from older servers, asks the server for its version.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace


@dataclass(frozen=True, kw_only=True)
class MajorVersion:
    number: int
    last_year_of_support: int
    """Upstream's support ends in November of that year."""
    oldest_components: Mapping[str, str]
    """The oldest versions that support it, by their key under `versions`, where kbpg accepts older ones."""
    oldest_pgvector_image: str
    """The oldest pgvector that has a public image for this version on Debian 13."""
    has_parent_directory_volume: bool
    """Whether the public image's volume is /var/lib/postgresql instead of the data directory."""
    reports_search_path: bool
    """Whether the server reports changes of search_path to its clients. PgBouncer can track only what is reported."""
    has_maintain_privilege: bool
    newer_predefined_roles: frozenset[str]
    """The predefined roles that PostgreSQL 16 lacks, and that a role may be a member of."""
    parameters: Mapping[str, int]
    """The parameters that kbpg sets because of this version."""
    is_soak_upgrade_target: bool


_PG16 = MajorVersion(
    number=16,
    last_year_of_support=2028,
    oldest_components={},
    oldest_pgvector_image="0.8.0",
    has_parent_directory_volume=False,
    reports_search_path=False,
    has_maintain_privilege=False,
    newer_predefined_roles=frozenset(),
    parameters={},
    is_soak_upgrade_target=False,
)
_PG17 = replace(
    _PG16,
    number=17,
    last_year_of_support=2029,
    oldest_components={"pgvector": "0.7.4"},
    has_maintain_privilege=True,
    newer_predefined_roles=frozenset({"pg_maintain"}),
    is_soak_upgrade_target=True,
)
_PG18 = replace(
    _PG17,
    number=18,
    last_year_of_support=2030,
    # No replica can stream from an invalidated slot, which an older Patroni does not recreate
    oldest_components={"pgvector": "0.8.1", "patroni": "4.1.4"},
    oldest_pgvector_image="0.8.1",
    has_parent_directory_volume=True,
    reports_search_path=True,
    newer_predefined_roles=_PG17.newer_predefined_roles | {"pg_signal_autovacuum_worker"},
)
_PG19 = replace(
    _PG18,
    number=19,
    last_year_of_support=2031,
    oldest_components={"pgvector": "0.8.6", "patroni": "4.1.6", "pgbackrest": "2.60.0"},
    oldest_pgvector_image="0.8.7",
    # It needs twice the value for as many locks, but Patroni overrides its new default with the old
    parameters={"max_locks_per_transaction": 128},
    is_soak_upgrade_target=False,
)
MAJOR_VERSIONS = {each.number: each for each in (_PG16, _PG17, _PG18, _PG19)}
"""Oldest first."""
NEW_CLUSTER_MAJOR = _PG18.number
NEW_CLUSTER_PYTHON = "3.15"
"""What `kbpg init` and the lab write. An inventory without these keys keeps the older defaults of `Versions`."""


def format_choices(choices: Iterable[int | str]) -> str:
    """Return two or more versions as in `16, 17 or 18`."""
    *others, last = map(str, choices)
    return f"{', '.join(others)} or {last}"
