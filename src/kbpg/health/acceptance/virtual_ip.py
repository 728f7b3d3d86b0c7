"""The acceptance check for `cluster.virtual_ip`."""

from __future__ import annotations

from kbpg.health.acceptance.check import AcceptanceCheck, CheckVerdict, verdict_from_problems
from kbpg.health.acceptance.subject import AcceptanceSubject
from kbpg.health.checks.layout import check_virtual_ip
from kbpg.services.virtual_ip import client_errors


def check_clients_reach_virtual_ip(subject: AcceptanceSubject) -> CheckVerdict:
    address = subject.context.inventory.cluster.virtual_ip
    errors = client_errors(subject.context, subject.snapshot.facts)
    problems = [each.seen for each in check_virtual_ip(subject.snapshot)]
    problems += [f"a query from {name} through {address} fails: {why}" for name, why in errors.items()]
    return verdict_from_problems(problems, f"the application's queries work through {address}", [])


CHECK = AcceptanceCheck(
    "virtual-ip", "the virtual IP address", "PgBouncer", check_clients_reach_virtual_ip, ("leader",)
)
