"""Health checks for what the images were built from: their age, stand-in base images, and PgBouncer's package."""

import re
import time
from collections.abc import Iterable
from datetime import UTC, datetime

from kbpg.cluster.records.applied import recorded_image_updates
from kbpg.common.text import escape_unprintable
from kbpg.common.units import DAY
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.queries import BuildTimeFact, PgbouncerPackageFact, sample_hosts_by_image
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.pgbackrest import release_numbers
from kbpg.services.docker import Image, ImagesFact
from kbpg.services.layout import PGBOUNCER
from kbpg.steps.images import PGBOUNCER_IMAGE

MAX_AGE_DAYS = 45
MAX_CLOCK_SKEW = DAY
"""A time that is further in the future comes from a wrong clock, and is ignored."""

FIXED_PGBOUNCER = "1.26.2"
FIXED_PGBOUNCER_RELEASED = datetime(2026, 12, 17, tzinfo=UTC)
"""The day after the release. A build before it cannot tell whether a source offers that version."""
_PGBOUNCER_RISK = (
    f"before {FIXED_PGBOUNCER}, a PgBouncer client can run SQL as another role that uses the same PgBouncer "
    "(CVE-2026-145683)"
)
_BYPASS_RISK = "this version also allows an authentication bypass (CVE-2026-107350)"


def _installed_images(snapshot: Snapshot) -> dict[str, Image]:
    return {
        name: found[name]
        for name, host in sample_hosts_by_image(snapshot.placed).items()
        if name in (found := snapshot.facts.get_or_none(ImagesFact((name,)), host) or {})
    }


def _last_update_times(snapshot: Snapshot) -> dict[str, datetime]:
    """Return when each image was built or last found up to date, where that is known."""
    hosts = sample_hosts_by_image(snapshot.placed)
    checks = recorded_image_updates(snapshot.context, snapshot.facts).checks
    found = {}
    for name, image in _installed_images(snapshot).items():
        times = [snapshot.facts.get_or_none(BuildTimeFact(name), hosts[name])]
        if name in checks and checks[name].inputs == image.inputs:
            times.append(checks[name].at)
        if plausible := [each for each in times if each and 0 < each < time.time() + MAX_CLOCK_SKEW]:
            found[name] = datetime.fromtimestamp(max(plausible), UTC)
    return found


def check_image_age(snapshot: Snapshot) -> Iterable[Observation]:
    ages = {name: (datetime.now(UTC) - at).days for name, at in _last_update_times(snapshot).items()}
    if old := {name: days for name, days in ages.items() if days >= MAX_AGE_DAYS}:
        yield Observation(
            CLUSTER, f"not built or checked for updates for {max(old.values())} days: {', '.join(old)}"
        )


def check_stand_ins(snapshot: Snapshot) -> Iterable[Observation]:
    names = [name for name, image in _installed_images(snapshot).items() if image.is_stand_in]
    if names and not snapshot.inventory.is_lab:
        yield Observation(CLUSTER, f"built on a stand-in from the lab: {', '.join(names)}")


def _allows_authentication_bypass(version: str) -> bool:
    """Return whether this package of PgBouncer lacks the fix for CVE-2026-107350."""
    if debian_update := re.fullmatch(r"1\.24\.1-1\+deb13u([0-9]{1,3})", version):
        return int(debian_update[1]) < 3
    return release_numbers(version) < (1, 26, 1)


def _pgbouncer_mitigation(snapshot: Snapshot) -> str:
    advice = "let only trusted roles use PgBouncer (docs/security.md#pgbouncer-vulnerabilities)"
    if snapshot.inventory.pgbouncer.superuser_access:
        advice = f"set pgbouncer.superuser_access: false, and {advice}"
    return f"until {{kbpg}} images update finds {FIXED_PGBOUNCER}, {advice}"


def check_pgbouncer_vulnerability(snapshot: Snapshot) -> Iterable[Observation]:
    """It is only a notice if the last update found no fix, if its date is unknown, or for a lab's cached image."""
    updated = _last_update_times(snapshot).get(PGBOUNCER_IMAGE)
    for proxy in snapshot.connected_proxies:
        version = snapshot.facts.get_or_none(PgbouncerPackageFact(), proxy)
        if version is None or release_numbers(version) >= release_numbers(FIXED_PGBOUNCER):
            continue
        seen = f"the package version is {escape_unprintable(version) or 'unknown'}"
        if not version:
            yield Observation(proxy, seen, remedy="{kbpg} apply-all")
        elif _allows_authentication_bypass(version):
            yield Observation(proxy, seen, why=f"{_PGBOUNCER_RISK}; {_BYPASS_RISK}")
        elif updated and updated >= FIXED_PGBOUNCER_RELEASED:
            seen += f"; on {updated:%Y-%m-%d}, no source that the build reached offered {FIXED_PGBOUNCER}"
            yield Observation(proxy, seen, remedy=_pgbouncer_mitigation(snapshot), severity=Severity.NOTICE)
        else:
            is_due = updated is not None and not snapshot.inventory.is_lab
            yield Observation(proxy, seen, severity=Severity.WARNING if is_due else Severity.NOTICE)


CHECKS = (
    Check(
        "image-stand-in",
        "an image was built on a stand-in",
        Severity.WARNING,
        "stand-ins replace the public base images in the lab only. Their PostgreSQL may get no security fixes, and "
        "their pgvector may crash on a CPU without AVX-512. If `build.images` names one, remove it there first",
        "{kbpg} images update",
        check_stand_ins,
    ),
    Check(
        "image-old",
        f"the images have not been checked for updates for {MAX_AGE_DAYS} days",
        Severity.NOTICE,
        "they lack the security fixes since then. A maintenance window updates them every week (docs/maintenance.md)",
        "{kbpg} images update",
        check_image_age,
    ),
    Check(
        "pgbouncer-vulnerable",
        "PgBouncer has a known vulnerability",
        Severity.WARNING,
        _PGBOUNCER_RISK,
        "{kbpg} images update",
        check_pgbouncer_vulnerability,
        part=PGBOUNCER,
    ),
)
