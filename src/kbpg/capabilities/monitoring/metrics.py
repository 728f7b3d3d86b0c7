"""Export health check results in the Prometheus text exposition format."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime

from kbpg.capabilities.backup.health.forecast import list_forecasts
from kbpg.capabilities.backup.health.queries import backup_state
from kbpg.capabilities.backup.health.status import BackupSummary
from kbpg.common.secret import Mask
from kbpg.common.units import DAY
from kbpg.drills.measurements import DrillMeasurement
from kbpg.health.checks.certificates import certificate_expiry_times
from kbpg.health.diagnose import Diagnosis
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.prediction import predict_recovery_times

Labels = Mapping[str, str]


@dataclass(frozen=True)
class Metric:
    """A gauge: its `# HELP` text and its samples, each with its labels. Timestamps are Unix time in seconds."""

    name: str
    about: str
    samples: tuple[tuple[Labels, float], ...]


def render_metrics(metrics: Iterable[Metric], mask: Mask) -> str:
    """Render the metrics, omitting those without samples. `mask` hides secrets in label values."""
    return "".join(
        line for metric in metrics if metric.samples for line in _format_metric_lines(metric, mask)
    )


def _format_metric_lines(metric: Metric, mask: Mask) -> Iterator[str]:
    yield f"# HELP {metric.name} {metric.about}\n"
    yield f"# TYPE {metric.name} gauge\n"
    # Duplicate label sets would make Prometheus drop a sample, or the whole scrape
    samples = {tuple(labels.items()): value for labels, value in metric.samples}
    for labels, value in samples.items():
        pairs = ",".join(f'{name}="{_escape_label_value(mask(label))}"' for name, label in labels)
        yield f"{metric.name}{f'{{{pairs}}}' if pairs else ''} {value:.15g}\n"


def _escape_label_value(label: str) -> str:
    return label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def metrics_from_diagnosis(
    diagnosis: Diagnosis, snapshot: Snapshot, measured: Mapping[str, DrillMeasurement], *, finished: float
) -> list[Metric]:
    """Return the metrics of a diagnosis completed at `finished`; `measured` are the latest drill results by fault.

    Labels hold only values that are stable between runs: an alert fires only after its labels have persisted.
    """
    monitoring = snapshot.inventory.monitoring
    return [
        Metric(
            "kbpg_finding",
            "A finding of kbpg diagnose and its host; the remedy label is a command or an instruction.",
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
        Metric("kbpg_check_finished_seconds", "Time of the last health check.", (({}, finished),)),
        Metric(
            "kbpg_check_every_seconds",
            "Seconds between health checks (monitoring.check_every).",
            (({}, monitoring.check_every),) if monitoring else (),
        ),
        *_backup_metrics(snapshot),
        Metric(
            "kbpg_space_remaining_seconds",
            "Time until a data disk is too full for a restore test, or a repository for a full backup.",
            tuple(
                ({"on": each.host, "disk": each.disk}, each.days * DAY)
                for each in list_forecasts(snapshot.context, snapshot.facts)
                if each.days is not None
            ),
        ),
        Metric(
            "kbpg_certificate_expires_seconds",
            "Expiry time of a certificate: the CA's (ca), kbpg's own (kbpg), or a host's.",
            tuple(
                ({"name": name}, ends.timestamp())
                for name, ends in certificate_expiry_times(snapshot).items()
            ),
        ),
        Metric(
            "kbpg_recovery_predicted_seconds",
            "Write downtime after a fault of the primary, predicted from the timers: typical and worst case.",
            tuple(
                ({"fault": each.fault.value, "case": case}, seconds)
                for each in predict_recovery_times(snapshot.inventory)
                for case, seconds in (("usual", each.typical_seconds), ("worst", each.worst_case_seconds))
            ),
        ),
        Metric(
            "kbpg_recovery_measured_seconds",
            "Longest client wait in the last drill of this fault.",
            tuple(({"fault": fault}, found.seconds) for fault, found in measured.items()),
        ),
    ]


def _backup_metrics(snapshot: Snapshot) -> Iterator[Metric]:
    seen = backup_state(snapshot, snapshot.primary)
    found = BackupSummary.from_backup_state(seen) if seen else BackupSummary()
    newest = {each.repository: each.ended for each in seen.own_stanza.backups if each.usable} if seen else {}
    yield Metric(
        "kbpg_backup_newest_seconds",
        "End time of the newest usable backup, in the repository where that is oldest.",
        (({}, min(newest.values()).timestamp()),) if newest else (),
    )
    yield Metric(
        "kbpg_backup_proof_seconds",
        "Time of the last successful restore test.",
        (({}, datetime.fromisoformat(found.proven).timestamp()),) if found.proven else (),
    )
