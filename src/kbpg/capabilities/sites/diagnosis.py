"""The findings about a second site."""

from collections.abc import Iterable
from dataclasses import replace

from kbpg.capabilities.sites import status
from kbpg.capabilities.sites.state import peer_of, site_name, site_report
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import FactsByHost
from kbpg.engine.model import CLUSTER
from kbpg.health.check import HOST_FAULT, Check, Observation, observe_problems
from kbpg.health.diagnosis_hooks import DiagnosisHooks
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.inventory.rules.sites import describe_differences
from kbpg.services.site_changes import PENDING_STATE, pending_changes


def check_switchover(snapshot: Snapshot) -> Iterable[Observation]:
    for seen in observe_problems(status.SWITCHOVER_UNFINISHED)(snapshot):
        advice = "if the other site is lost, use kbpg site promote --force instead"
        yield replace(
            seen, evidence=(advice,), remedy=f"{{kbpg}} site switchover --to {site_name(snapshot.inventory)}"
        )


def check_streaming(snapshot: Snapshot) -> Iterable[Observation]:
    report = site_report(snapshot.context, snapshot.facts)
    for seen in observe_problems(status.NOT_STREAMING)(snapshot):
        if report and report.standby:
            advice = (
                f"kbpg logs --host {snapshot.primary} patroni has the cause; wait if the lag is shrinking",
                "the remedy clones the source again, as is needed after a restore there or the loss of WAL",
            )
            yield replace(seen, evidence=advice)
        else:
            yield replace(seen, remedy=format_kbpg_command(peer_of(snapshot.inventory).path, "diagnose"))


def check_pending_changes(snapshot: Snapshot) -> Iterable[Observation]:
    for change in pending_changes(snapshot.context, snapshot.facts) if snapshot.inventory.site else ():
        seen = Observation(
            CLUSTER,
            f"not known to be in effect at both sites: {change.description}",
            remedy=format_kbpg_command(snapshot.inventory.path, *change.command),
            subject=" ".join((change.description, *change.command)),
        )
        if change.revokes_access:
            why = "a proxy that has missed the revocation still admits the certificate"
            seen = replace(seen, why=why, severity=Severity.CRITICAL)
        yield seen


def check_inventories(snapshot: Snapshot) -> Iterable[Observation]:
    if error := snapshot.inventory.pair_error:
        yield Observation(CLUSTER, "the inventories do not form a pair", tuple(error.lines()))


def check_settings(snapshot: Snapshot) -> Iterable[Observation]:
    if lines := describe_differences(snapshot.inventory):
        yield Observation(CLUSTER, lines[0], tuple(lines[1:]))


def _pending_facts(context: Context) -> FactsByHost:
    return PENDING_STATE.facts_by_host(context) if context.inventory.site else {}


OUTAGE_CHECKS = (
    Check(
        "site-fenced",
        "this site is fenced",
        Severity.CRITICAL,
        "PostgreSQL stays stopped here, with any commits that the other site lacks; clients are forwarded there",
        "{kbpg} site rejoin",
        observe_problems(status.FENCED),
        explained_by=(),
    ),
    Check(
        "site-switchover-unfinished",
        "a switchover between the sites has not finished",
        Severity.CRITICAL,
        "this site has stopped accepting writes, and the other is not known to have begun",
        "{kbpg} site switchover --to SITE",
        check_switchover,
        explained_by=(),
    ),
    Check(
        "site-source-lost",
        "the standby cannot reach a primary at the source",
        Severity.CRITICAL,
        "the source or the network is down. Sites never fail over automatically: promote only if it stays down",
        "{kbpg} site promote",
        observe_problems(status.SOURCE_LOST),
        explained_by=(),
    ),
)
REPLICATION_CHECKS = (
    Check(
        "site-not-streaming",
        "the standby site is not streaming",
        Severity.WARNING,
        "a promotion would lose recent commits; the source retains WAL only up to max_slot_wal_keep_size",
        "{kbpg} site rejoin",
        check_streaming,
        explained_by=(*HOST_FAULT, "upgrade-protection-missing"),
    ),
    Check(
        "site-lag",
        "the standby site is lagging",
        Severity.WARNING,
        "the network or the standby's disk is too slow, or a query delays its replay; a promotion may lose that much",
        "{kbpg} status --watch",
        observe_problems(status.LAGGING),
    ),
)
AGREEMENT_CHECKS = (
    Check(
        "site-change-pending",
        "a change has not reached both sites",
        Severity.WARNING,
        "a site was down or fenced, or kbpg was interrupted; run the remedy once both sites are available",
        "{kbpg} apply-all --all-sites",
        check_pending_changes,
        explained_by=(),
    ),
    Check(
        "site-inventories-differ",
        "the other site's inventory is missing or does not match",
        Severity.WARNING,
        "commands that apply the inventory are refused; status, failover and site promote still work",
        "{kbpg} inventory check",
        check_inventories,
        explained_by=(),
    ),
    Check(
        "site-settings-differ",
        "the sites have different settings",
        Severity.WARNING,
        "applications would get the other site's values after a site switchover",
        "{kbpg} inventory check",
        check_settings,
        explained_by=(),
    ),
)
DIAGNOSIS = DiagnosisHooks((*REPLICATION_CHECKS, *AGREEMENT_CHECKS), _pending_facts, OUTAGE_CHECKS)
