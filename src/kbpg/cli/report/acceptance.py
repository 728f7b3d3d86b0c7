"""Build the `kbpg validate` report and render it as Markdown, self-contained HTML and JUnit XML."""

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import groupby
from typing import Any, Literal
from xml.etree import ElementTree as Tree

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from kbpg.cli.report.topology import build_diagrams
from kbpg.cluster.assessment.state import MemberStatus
from kbpg.common.secret import mask_json_strings
from kbpg.common.version import kbpg_version
from kbpg.engine.facts import Fact
from kbpg.engine.journal import Redactor
from kbpg.health.acceptance.check import CheckOutcome
from kbpg.health.acceptance.subject import AcceptanceSubject, HaproxyVersionFact
from kbpg.health.diagnose import run_checks
from kbpg.health.production import find_production_gaps
from kbpg.inventory.access_rules import application_needs_pooler
from kbpg.inventory.hosts import Host
from kbpg.inventory.prediction import (
    RecoveryPrediction,
    format_prediction,
    predict_data_loss,
    predict_recovery_times,
)
from kbpg.services.connection_strings import Endpoint, UriKind, format_libpq_uri
from kbpg.services.layout import HAPROXY, PGBOUNCER
from kbpg.services.machine import SystemFact
from kbpg.services.templates import templates_directory
lazy from kbpg.drills.measurements import DrillMeasurement
lazy from kbpg.health.acceptance.run import ValidationResult

# --- Topology ---


def build_topology(subject: AcceptanceSubject) -> dict[str, Any]:
    """Return the snapshot's primary, its nodes (role, state, timeline, lag in bytes) and its proxies."""
    inventory = subject.context.inventory
    snapshot = subject.snapshot
    balancer, ports = inventory.client_address, inventory.ports
    state = snapshot.health.state
    return {
        "leader": snapshot.primary,
        "load_balancer": str(balancer) if balancer else None,
        "ports": {
            "direct": ports.primary,
            "pooled": ports.pgbouncer,
            "read_only": ports.replicas,
            "postgresql": ports.postgresql,
        },
        "nodes": [_build_node_entry(member, state.sync_states.get(member.name)) for member in state.members],
        "proxies": [_build_proxy_entry(subject, host) for host in inventory.proxies],
    }


def _build_node_entry(member: MemberStatus, sync_state: str | None) -> dict[str, Any]:
    working = member.is_primary or member.is_following
    return {
        "name": member.name,
        "address": member.address,
        "role": "unknown" if member.problem else member.role,
        "state": "no answer" if member.problem else member.state,
        "timeline": member.timeline,
        "lag_bytes": member.lag_bytes,
        "synchronous": sync_state,
        "problem": member.problem or (None if working else "not streaming from the primary"),
    }


def _build_proxy_entry(subject: AcceptanceSubject, host: Host) -> dict[str, Any]:
    snapshot = subject.snapshot
    name = host.name
    lost = snapshot.unreachable.get(name)
    direct, no_route = subject.get_fact_or_error(snapshot.ask.views.primary, name)
    pooled, no_pool = subject.get_fact_or_error(snapshot.ask.views.pooled, name)
    problems = [f"{what}: {reason}" for what, reason in ((HAPROXY, no_route), (PGBOUNCER, no_pool)) if reason]
    return {
        "name": name,
        "address": str(host.address),
        "haproxy": bool(direct),
        "pgbouncer": bool(pooled),
        "problem": lost.reason if lost else "; ".join(problems) or None,
    }


# --- The JSON document, from which all other formats are rendered ---


Document = dict[str, Any]


def build_report(
    validation: ValidationResult, drills: Mapping[str, DrillMeasurement] | None = None
) -> Document:
    """Return the report of a validation; its keys are stable and documented in docs/json.md.

    `drills` are the latest drill measurements by fault (`prediction.Fault`). Passwords are masked in every text.
    """
    subject = validation.subject
    inventory = subject.context.inventory
    document = {
        "kbpg": kbpg_version(),
        "cluster": inventory.cluster.name,
        "inventory": str(inventory.path),
        "started": validation.started.isoformat(timespec="seconds").replace("+00:00", "Z"),
        "seconds": round(validation.seconds, 3),
        "reading_seconds": round(validation.looking, 3),
        "passed": validation.all_passed,
        "counts": {outcome.value: validation.count_checks(outcome) for outcome in CheckOutcome},
        "checks": [result.to_json() for result in validation.results],
        "findings": [finding.to_json() for finding in run_checks(subject.snapshot).findings],
        "topology": build_topology(subject),
        "recovery": _build_recovery_section(subject, drills or {}),
        "connection_strings": _list_connection_strings(subject),
        "versions": _list_component_versions(subject),
        "production_gaps": [
            asdict(gap) for gap in find_production_gaps(subject.context, subject.snapshot.facts)
        ],
    }
    masked: Document = mask_json_strings(document, Redactor.from_context(subject.context).mask)
    return masked


def _build_recovery_section(subject: AcceptanceSubject, drills: Mapping[str, DrillMeasurement]) -> Document:
    inventory = subject.context.inventory
    state = subject.snapshot.health.state
    replicas = None
    if state.rpo_zero is not None and not state.commits_blocked:
        replicas = sum(bool(member.sync) for member in state.members)
    timers, haproxy = inventory.timers, inventory.haproxy
    return {
        "faults": [
            _build_fault_entry(each, drills.get(each.fault.value))
            for each in predict_recovery_times(inventory)
        ],
        "loss": asdict(predict_data_loss(inventory, replicas)),
        "timers": {
            "ttl": timers.ttl,
            "loop_wait": timers.loop_wait,
            "retry_timeout": timers.retry_timeout,
            "primary_start_timeout": timers.primary_start_timeout,
            "haproxy_check_milliseconds": haproxy.check_interval,
        },
    }


def _build_fault_entry(recovery: RecoveryPrediction, drilled: DrillMeasurement | None) -> Document:
    if drilled is None:
        return {**recovery.to_json(), "measured": None}
    measured = {key: value for key, value in asdict(drilled).items() if key != "seconds"}
    return {**recovery.to_json(drilled.seconds), "measured": measured}


def _list_connection_strings(subject: AcceptanceSubject) -> list[Document]:
    context = subject.context
    users = {"app": context.credentials.app_user, "superuser": context.credentials.superuser}

    def entry(user: Literal["app", "superuser"], kind: UriKind) -> Document:
        endpoint = Endpoint.from_inventory(context.inventory, context.credentials, kind, user=user)
        return {"user": users[user], "kind": kind.value, "uri": format_libpq_uri(endpoint)}

    pooled = [entry("superuser", UriKind.POOLED)] if context.inventory.pgbouncer.superuser_access else []
    kinds = [kind for kind in UriKind if kind.is_pooled or not application_needs_pooler(context.inventory)]
    return [*(entry("app", kind) for kind in kinds), *pooled, entry("superuser", UriKind.DIRECT)]


def _list_component_versions(subject: AcceptanceSubject) -> list[Document]:
    """Return each component's version by host, and the version in the inventory ("" if it sets none)."""
    ask = subject.snapshot.ask
    context = subject.context
    expected = context.inventory.versions
    db = context.db_names
    proxies = context.proxy_names
    hosts = [*db, *proxies]

    def build_version_entry(
        component: str, want: str, fact: Fact[Any], names: Iterable[str], text: Any
    ) -> Document:
        answers = {name: subject.get_fact_or_error(fact, name)[0] for name in names}
        found = {name: text(answer) if answer else None for name, answer in answers.items()}
        return {"component": component, "wanted": want, "hosts": found}

    return [
        build_version_entry(
            "PostgreSQL", str(expected.postgresql), ask.postgres, db, lambda found: found.version
        ),
        build_version_entry("Patroni", expected.patroni, ask.node, db, lambda node: node.version),
        build_version_entry(
            "pgvector", expected.pgvector, ask.extensions, db, lambda rows: dict(rows).get("vector")
        ),
        build_version_entry("HAProxy", "", HaproxyVersionFact(), proxies, str),
        build_version_entry("PgBouncer", "", ask.pooler, proxies, lambda p: p.version or None),
        build_version_entry("Docker", "", SystemFact(), hosts, lambda s: s.docker),
        build_version_entry("system", "", SystemFact(), hosts, lambda s: s.name),
    ]


# --- JUnit XML ---


_INVALID_XML_CHARACTERS = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Characters that XML 1.0 does not allow (section 2.2)."""


def render_junit(document: Document) -> str:
    """Render the report with a test suite per group and a test case per check; the evidence is its output."""
    cases = [{**check, "started": document["started"]} for check in document["checks"]]
    return _render_test_suites("validate", document["cluster"], cases, _add_check_result)


def _add_check_result(case: Tree.Element, check: Document) -> None:
    evidence = "\n".join(check["evidence"])
    if check["outcome"] == "failed":
        Tree.SubElement(case, "failure", message=check["summary"], type="NotAccepted").text = evidence
    elif check["outcome"] == "skipped":
        Tree.SubElement(case, "skipped", message=check["summary"])
    else:
        Tree.SubElement(case, "system-out").text = f"{check['summary']}\n{evidence}"


def render_drill_junit(document: Document) -> str:
    """Render drills with a test suite per drill and a test case per run; its problems are the failure text."""
    cases = [
        {
            **drill,
            "group": drill["name"],
            "title": f"{drill['title']}, run {drill['run']} of {drill['of']}",
            "outcome": "passed" if drill["passed"] else "failed",
        }
        for drill in document["drills"]
    ]
    return _render_test_suites("drill", document["cluster"], cases, _add_drill_result)


def _add_drill_result(case: Tree.Element, drill: Document) -> None:
    happened = "\n".join(f"{event['at']:.1f} s {event['text']}" for event in drill["events"])
    if not drill["passed"]:
        problems = drill["problems"]
        failure = Tree.SubElement(case, "failure", message=problems[0], type="DrillFailed")
        failure.text = "\n".join(problems)
    Tree.SubElement(case, "system-out").text = happened


def _render_test_suites(
    command: str, cluster: str, cases: list[Document], add_result: Callable[[Tree.Element, Document], None]
) -> str:
    suites = Tree.Element("testsuites", {"name": f"kbpg {command}", **_junit_count_attributes(cases)})
    for group in dict.fromkeys(case["group"] for case in cases):
        mine = [case for case in cases if case["group"] == group]
        about = {"name": group, "timestamp": mine[0]["started"].rstrip("Z")}
        suite = Tree.SubElement(suites, "testsuite", {**about, **_junit_count_attributes(mine)})
        for case in mine:
            names = {"classname": f"kbpg.{command}.{cluster}.{group}", "name": case["title"]}
            add_result(Tree.SubElement(suite, "testcase", names, time=f"{case['seconds']:.3f}"), case)
    Tree.indent(suites)
    text = _INVALID_XML_CHARACTERS.sub("\ufffd", Tree.tostring(suites, encoding="unicode"))
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{text}\n'


def _junit_count_attributes(checks: list[Document]) -> dict[str, str]:
    outcomes = [check["outcome"] for check in checks]
    return {
        "tests": str(len(checks)),
        "failures": str(outcomes.count("failed")),
        "errors": "0",
        "skipped": str(outcomes.count("skipped")),
        "time": f"{sum(check['seconds'] for check in checks):.3f}",
    }


# --- Jinja environment for all reports ---


def render_template(name: str, filters: Sequence[Callable[..., Any]], **variables: object) -> str:
    escape = not name.endswith(".md.j2")
    return _jinja_environment(escape, *filters).get_template(name).render(**variables)


@functools.cache
def _jinja_environment(escape: bool, *filters: Callable[..., Any]) -> Environment:
    """Return the Jinja environment; each filter is registered under its function's name."""
    found = Environment(
        loader=FileSystemLoader(templates_directory() / "report"),
        undefined=StrictUndefined,
        autoescape=escape,  # noqa: S701 - off for Markdown, whose cells have a filter of their own
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    found.filters.update({each.__name__: each for each in filters})
    return found


# --- HTML, Markdown and Jinja filters ---


OUTCOME_SYMBOLS = {"passed": "✓", "failed": "✗", "skipped": "–"}
PROBLEM_SEVERITIES = ("critical", "warning")
"""Severities of findings that require action."""
NOT_MEASURED = "not measured yet"


def render_html(document: Document) -> str:
    drawings = build_diagrams(document["topology"])
    return render_template("report.html.j2", FILTERS, **_template_variables(document), drawings=drawings)


def render_markdown(document: Document) -> str:
    return render_template("report.md.j2", FILTERS, **_template_variables(document))


def _template_variables(document: Document) -> dict[str, Any]:
    checks = document["checks"]
    findings = document["findings"]
    return {
        "report": document,
        "wrong": [each for each in findings if each["severity"] in PROBLEM_SEVERITIES],
        "notices": [each for each in findings if each["severity"] not in PROBLEM_SEVERITIES],
        "verdict": summarize_results(document),
        "groups": [(name, list(found)) for name, found in groupby(checks, lambda check: check["group"])],
        "figures": {name: ms for check in checks for name, ms in check["milliseconds"].items()},
        "marks": OUTCOME_SYMBOLS,
    }


def summarize_results(document: Document) -> str:
    counts = document["counts"]
    total = len(document["checks"])
    if document["passed"]:
        return f"all {total} checks passed"
    parts = [f"{counts[name]} {name}" for name in ("failed", "skipped", "passed") if counts[name]]
    return f"{', '.join(parts)} of {total} checks"


def seconds(value: float) -> str:
    """Format a duration: `12 ms`, `1.4 s`."""
    if value < 0.001:
        return "< 1 ms"
    return f"{value * 1000:.0f} ms" if value < 1 else f"{value:.1f} s"


def format_measured_time(value: float | None) -> str:
    return NOT_MEASURED if value is None else f"{value:.1f} s"


def describe_measurement(fault: Document) -> str:
    """Describe a fault's measurement: date, drill, number of runs and lost rows; "" if it was not measured."""
    found = fault["measured"]
    if found is None:
        return ""
    runs = (
        f"{found['drill']}, the worst of {found['runs']} runs" if found["runs"] > 1 else str(found["drill"])
    )
    return f"{found['when'][:10]}, {runs}, {found['lost'] or 'no'} {'row' if found['lost'] == 1 else 'rows'} lost"


def format_predicted_time(fault: Document) -> str:
    """Format the predicted write downtime after a fault: the typical value, and the range in whole seconds."""
    return format_prediction(fault["usual_seconds"], fault["low_seconds"], fault["high_seconds"])


def size(value: int | None) -> str:
    """Format a size in bytes; a dash if unknown."""
    if value is None:
        return "–"
    number = float(value)
    units = ["B", "kB", "MB", "GB", "TB"]
    while number >= 1000 and len(units) > 1:
        number = number / 1000
        units = units[1:]
    return f"{number:.0f} {units[0]}" if units[0] == "B" else f"{number:.1f} {units[0]}"


def format_versions(hosts: dict[str, str | None]) -> str:
    """Format versions by host: a single version if all agree, otherwise each version with its hosts."""
    by_version: dict[str, list[str]] = {}
    for host, version in hosts.items():
        by_version.setdefault(version or "unknown", []).append(host)
    if len(by_version) == 1:
        return next(iter(by_version))
    return "; ".join(f"{version} ({', '.join(names)})" for version, names in by_version.items())


def cell(text: object) -> str:
    flat = " ".join(str(text).splitlines())
    for sign, shown in (("\\", "\\\\"), ("|", "\\|"), ("<", "&lt;"), ("`", "\\`"), ("](", "]\\(")):
        flat = flat.replace(sign, shown)
    return flat


def code(text: object) -> str:
    """Format text as inline Markdown code that is safe in a table cell and may contain backticks."""
    flat = " ".join(str(text).splitlines()).replace("|", "\\|")
    ticks = "`" * (_longest_backtick_run(flat) + 1)
    pad = " " if flat.startswith("`") or flat.endswith("`") else ""
    return f"{ticks}{pad}{flat}{pad}{ticks}"


def block(lines: Sequence[str]) -> str:
    """Format lines as a fenced Markdown code block; they may contain backticks."""
    text = "\n".join(lines)
    fence = "`" * max(3, _longest_backtick_run(text) + 1)
    return f"{fence}\n{text}\n{fence}"


def _longest_backtick_run(text: str) -> int:
    return max(map(len, re.findall("`+", text)), default=0)


FILTERS = (
    seconds,
    format_measured_time,
    describe_measurement,
    format_predicted_time,
    size,
    format_versions,
    cell,
    code,
    block,
)
