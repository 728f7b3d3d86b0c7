"""Which of the files in templates/patroni/patches a Patroni release needs. docs/patroni.md has their reasons."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from kbpg.inventory.document import version_tuple
from kbpg.services.templates import templates_directory

THREAD_POOL_SINCE = {(3, 3): (3, 3, 9), (4, 0): (4, 0, 8), (4, 1): (4, 1, 1)}
"""By branch: the first release whose REST API waits for its connections at shutdown."""
REST_FIXED_IN = (4, 1, 6)
"""It closes idle connections after 5 s, and no longer waits for them."""


def _is_needed(patch: str, release: tuple[int, ...]) -> bool:
    match patch:
        case "rest-idle-timeout.patch":
            return release < REST_FIXED_IN
        case "rest-shutdown.patch":
            branch = (release[0], release[1])
            return THREAD_POOL_SINCE.get(branch, REST_FIXED_IN) <= release < REST_FIXED_IN
        case _:
            return True


@cache
def patches_for(release: str) -> Mapping[str, bytes]:
    """Return them by their path in the build context."""
    files = sorted((templates_directory() / "patroni" / "patches").glob("*.patch"))
    needed = [file for file in files if _is_needed(file.name, version_tuple(release))]
    return {f"patches/{file.name}": file.read_bytes() for file in needed}
