"""The notice about installed versions with known bugs: of pgvector, and of the capabilities' software."""

from collections.abc import Iterable
from dataclasses import replace

from kbpg.health.check import Check, Observation
from kbpg.health.checks.postgres import FIXED_PGVECTOR_VERSION, check_pgvector_known_bugs
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot

_PGVECTOR_RISKS = (
    "before 0.8.2, parallel HNSW index builds overflow a buffer (CVE-2026-3172), so kbpg disables them; "
    "before 0.8.4, vacuum may corrupt HNSW indexes or fail on them; before 0.8.7, IVFFlat index builds "
    "overflow a buffer"
)
_PGVECTOR_REMEDY = (
    f"set versions.pgvector: {FIXED_PGVECTOR_VERSION} in the inventory, then {{kbpg}} apply-all, then "
    "{kbpg} diagnose, which lists the indexes to rebuild"
)


def check_known_bugs(snapshot: Snapshot) -> Iterable[Observation]:
    for hooks in snapshot.context.capabilities.hooks(DiagnosisHooks):
        yield from hooks.known_bugs(snapshot)
    for each in check_pgvector_known_bugs(snapshot):
        yield replace(each, why=each.why or _PGVECTOR_RISKS, remedy=each.remedy or _PGVECTOR_REMEDY)


CHECK = Check(
    "pgvector-vulnerable",  # a released id, from when this covered only pgvector
    "an installed version has known bugs",
    Severity.NOTICE,
    f"in pgvector {_PGVECTOR_RISKS}. In pgBackRest before 2.59.3, an encrypted repository can get weak subkeys",
    "install the fixed version, as {kbpg} diagnose describes",
    check_known_bugs,
    explained_by=(),
)
