"""The site's role and the standby's lag, as this site's own nodes see them."""

from collections.abc import Iterable
from dataclasses import replace

from kbpg.capabilities.sites.state import SiteReport, peer_of, site_fact, site_name, site_report
from kbpg.cluster.assessment.problem import Problem, ProblemKind
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import CLUSTER, Runtime
from kbpg.health.batch import query_hosts
from kbpg.health.status_hooks import StatusHooks, StatusSection
from kbpg.inventory.topology import SiteRole

FENCED = ProblemKind(("site-fenced",))
SWITCHOVER_UNFINISHED = ProblemKind(("site-switchover-unfinished",))
SOURCE_LOST = ProblemKind(("site-source-lost",))
NOT_STREAMING = ProblemKind(("site-not-streaming",))
LAGGING = ProblemKind(("site-lag",))


def read_role(runtime: Runtime) -> SiteRole | None:
    context = runtime.context
    queries = {name: [site_fact(context)] for name in context.db_names if name in runtime.hosts}
    report = site_report(context, query_hosts(runtime.hosts, queries, retry_all=False))
    return report.role if report else None


def _is_outdated(context: Context) -> bool:
    """From an upgrade's cutover until it is finished, the standby stays on the old version."""
    return context.serving_major != context.inventory.versions.postgresql


def _describe_lag(report: SiteReport) -> str:
    return "lag unknown" if report.lag is None else f"lag {report.lag:.1f} s"


def _problems(context: Context, facts: Facts) -> Iterable[Problem]:
    settings = context.inventory.site
    report = site_report(context, facts)
    if not (settings and report) or _is_outdated(context):
        return
    peer = site_name(peer_of(context.inventory))
    lag = _describe_lag(report)
    standby = settings.name if report.standby else peer
    if report.fenced:
        why = "kbpg site rejoin has not finished" if report.rejoining else f"site {peer} was promoted"
        yield Problem(FENCED, CLUSTER, f"site {settings.name} is fenced", why)
    elif report.releasing and not report.peer_writable:
        yield Problem(SWITCHOVER_UNFINISHED, CLUSTER, f"the switchover to site {peer} has not finished")
    elif report.standby and not report.peer_writable:
        yield Problem(SOURCE_LOST, CLUSTER, f"no primary responds at site {peer}", lag)
    elif report.leader and not report.streaming:
        yield Problem(NOT_STREAMING, CLUSTER, f"site {standby} is not streaming", lag)
    elif report.leader and (report.lag or 0) > settings.max_lag:
        yield Problem(LAGGING, CLUSTER, f"site {standby} is lagging", f"{lag}, limit {settings.max_lag} s")


def _section(context: Context, facts: Facts) -> StatusSection:
    if not (report := site_report(context, facts)):
        return StatusSection({"site": None})
    if _is_outdated(context):
        report = replace(report, streaming=False, lag=None)
    name, peer = site_name(context.inventory), site_name(peer_of(context.inventory))
    stream = f"{'streaming' if report.streaming else 'not streaming'}, {_describe_lag(report)}"
    text = f"{name} is fenced" if report.fenced else f"{name} is the {report.role} of {peer}: {stream}"
    values = {
        "name": name,
        "peer": peer,
        "role": report.role,
        "streaming": report.streaming,
        "lag_seconds": report.lag,
    }
    return StatusSection({"site": values}, [("site", text)])


STATUS = StatusHooks(
    lambda context: [site_fact(context)] if context.inventory.site else [],
    _section,
    _problems,
    site_role=read_role,
)
