"""What kbpg knows of the cluster as metrics, in Prometheus' text format (its manual, "Text-based format")."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from kbpg.drills.measurements import Measured
from kbpg.health.checks.hosts import certificate_ends
from kbpg.health.diagnose import Diagnosis
from kbpg.health.snapshot import Snapshot
from kbpg.health.status import BackupSummary
from kbpg.inventory.prediction import recovery_times
from kbpg.secret import Mask

Labels = Mapping[str, str]


@dataclass(frozen=True)
class Metric:
    """A metric: what `# HELP` says of it, and its samples, each with its labels. Times are seconds since 1970."""

    name: str
    about: str
    samples: tuple[tuple[Labels, float], ...]


def text(metrics: Iterable[Metric], mask: Mask) -> str:
    """Return the metrics in the text format; one without samples is left out. `mask` hides secrets in labels."""
    return "".join(line for metric in metrics if metric.samples for line in _lines(metric, mask))


def _lines(metric: Metric, mask: Mask) -> Iterator[str]:
    yield f"# HELP {metric.name} {metric.about}\n"
    yield f"# TYPE {metric.name} gauge\n"
    # A scrape with two samples of equal labels loses one, or all
    samples = {tuple(labels.items()): value for labels, value in metric.samples}
    for labels, value in samples.items():
        pairs = ",".join(f'{name}="{_escaped(mask(label))}"' for name, label in labels)
        yield f"{metric.name}{f'{{{pairs}}}' if pairs else ''} {value:.15g}\n"


def _escaped(label: str) -> str:
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def of_diagnosis(
    diagnosis: Diagnosis, snapshot: Snapshot, measured: Mapping[str, Measured], *, finished: float
) -> list[Metric]:
    """Return what a look at the cluster tells, which ended at `finished`; `measured` are the last drills by fault.

    Labels say what stays the same from look to look: an alarm waits until its labels have lasted for some time.
    """
    monitoring = snapshot.inventory.monitoring
    return [
        Metric(
            "kbpg_finding",
            "What kbpg diagnose finds, on which host; the remedy is a command line or a sentence.",
            tuple(
                (
                    {
                        "id": finding.id,
                        "severity": str(finding.severity),
                        "on": finding.host,
                        "title": finding.title,
                        "remedy": finding.remedy,
                    },
                    1.0,
                )
                for finding in diagnosis.findings
            ),
        ),
        Metric("kbpg_check_finished_seconds", "When kbpg last looked.", (({}, finished),)),
        Metric(
            "kbpg_check_every_seconds",
            "Seconds between two looks (monitoring.check_every).",
            (({}, monitoring.check_every),) if monitoring else (),
        ),
        *_of_backups(snapshot),
        Metric(
            "kbpg_certificate_expires_seconds",
            "Until when a certificate is valid: the authority's (ca), kbpg's own (kbpg), each host's.",
            tuple(({"name": name}, ends.timestamp()) for name, ends in certificate_ends(snapshot).items()),
        ),
        Metric(
            "kbpg_recovery_predicted_seconds",
            "How long writes are away after a fault of the leader, by the configured timers: usually, and at worst.",
            tuple(
                ({"fault": each.fault.value, "case": case}, seconds)
                for each in recovery_times(snapshot.inventory)
                for case, seconds in (("usual", each.usual), ("worst", each.high))
            ),
        ),
        Metric(
            "kbpg_recovery_measured_seconds",
            "How long the last drill of this fault kept a client waiting.",
            tuple(({"fault": fault}, found.seconds) for fault, found in measured.items()),
        ),
    ]


def _of_backups(snapshot: Snapshot) -> Iterator[Metric]:
    seen = snapshot.backup_state(snapshot.leader)
    found = BackupSummary.of(seen) if seen else BackupSummary()
    newest = (
        {each.repository: each.ended for each in seen.own.backups if each.usable} if seen and seen.own else {}
    )
    for name, about, moment in (
        (
            "kbpg_backup_newest_seconds",
            "When the newest usable backup ended, in the repository where that is longest ago.",
            min(newest.values(), default=None),
        ),
        (
            "kbpg_backup_proof_seconds",
            "When a backup was last restored as a proof, and was good.",
            datetime.fromisoformat(found.proven) if found.proven else None,
        ),
    ):
        yield Metric(name, about, (({}, moment.timestamp()),) if moment else ())
