"""Health checks of the applications' client certificates."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime

from kbpg.credentials.certificate_store import WARN_BEFORE
from kbpg.credentials.client_certificates import ClientCertificates
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Observation
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.access_rules import certificate_roles
from kbpg.steps.resources.client_certificates import merged_with_proxies


def expiring_client_certificates(snapshot: Snapshot, now: datetime) -> Iterable[Observation]:
    """Yield the certificates that expire soon and are not revoked. Step 04's drift check reads the lists."""
    roles = certificate_roles(snapshot.inventory)
    if not roles:
        return
    for each in sorted(merged_with_proxies(ClientCertificates(), snapshot.context, snapshot.facts).trusted):
        if each.role in roles and each.expires - now < WARN_BEFORE:
            yield Observation(
                CLUSTER,
                f"client {each} {'expires' if each.expires > now else 'expired'} on {each.expires:%Y-%m-%d}",
                remedy=f"{{kbpg}} access issue {each.role} DIRECTORY; once the application uses the new one, "
                f"{{kbpg}} access revoke {each.id}",
                why="once it has expired, the application that uses it can no longer connect",
                subject=each.id,
            )
