"""Preflight checks of a host's address, ports and firewall, and of its connections to the other hosts."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from kbpg.engine.facts import NotKnown
from kbpg.services.connectivity import FirewallNameFact, find_blocked_ports
from kbpg.services.data_directory import cluster_record_fact
from kbpg.services.machine import SystemFact
from kbpg.steps.resources.firewall import RulesFact, port_rules
from kbpg.steps.resources.firewall import expected_rule_lines as desired_rules
from kbpg.steps.resources.preflight.ports import PortsFact, RequiredPort, find_port_conflicts
from kbpg.steps.resources.preflight.subject import HostRequirements, PreflightProblem, PreflightSubject


def check_firewall(subject: PreflightSubject) -> PreflightProblem | None:
    """nftables works, or can be installed (`prepare.firewall: managed`)."""
    if subject.inventory.prepare.firewall != "managed":
        return None
    seen, rules = subject.get_fact(SystemFact()), subject.get_fact(RulesFact())
    if rules.error:
        return PreflightProblem(rules.error, "on the host: `nft list tables`; or set prepare.firewall: off")
    if rules.nft or seen.is_debian_based:
        return None
    return PreflightProblem(
        f"nftables is required but not installed, and kbpg cannot install it on {seen.name}",
        "install nftables on the host, or set prepare.firewall: off",
    )


def ports_fact(needs: HostRequirements) -> PortsFact:
    return PortsFact(tuple(sorted({need.port for need in needs.ports})))


def check_blocked_ports(subject: PreflightSubject) -> PreflightProblem | None:
    """The other hosts can reach the ports that they need on this one."""
    inventory, host = subject.inventory, subject.host
    rules = subject.facts.get_or_none(RulesFact(), host.name)
    expected = desired_rules(port_rules(inventory, host)) if inventory.prepare.firewall == "managed" else None
    if rules and rules.lines not in (None, expected):
        return None  # step 01 is about to replace kbpg's own rules, which may lack a new host
    found = list(find_blocked_ports(inventory, subject.facts, host))
    if not found:
        return None
    name = subject.facts.get_or_none(FirewallNameFact(), host.name) or ""
    commands = [rule for each in found for rule in each.firewall_allow_commands(name)]
    commands += ["firewall-cmd --reload"] if name == "firewalld" else []
    cause = (
        f"{name} is active" if name else "check its iptables or nftables rules and the provider's firewall"
    )
    return PreflightProblem(
        f"other hosts cannot connect to {host.address}; {cause}",
        f"on {host.name}: {' && '.join(commands)}",
        tuple(map(str, found)),
    )


def check_connectivity(subject: PreflightSubject) -> PreflightProblem | None:
    """No port is blocked when a host is installed. Later that must not prevent repairs, so `plan` only warns."""
    for host in subject.inventory.db:
        with suppress(NotKnown):
            if subject.facts.get(cluster_record_fact(subject.inventory), host.name) is None:
                return check_blocked_ports(subject)
    return None


def check_host_address(subject: PreflightSubject) -> PreflightProblem | None:
    """The services can bind to the host's address in the inventory."""
    own = subject.get_fact(ports_fact(subject.needs)).addresses
    expected = subject.host.address
    if not own or expected in own:
        return None
    listed = ", ".join(sorted(own - {"127.0.0.1"})) or "only 127.0.0.1"
    return PreflightProblem(
        f"{expected} is not assigned to any interface; the host's addresses are: {listed}",
        f"correct the address of {subject.host.name} in the inventory; an address for SSH only belongs in ssh.host",
    )


def find_taken_ports(subject: PreflightSubject, ports: Sequence[RequiredPort]) -> list[str]:
    """Return the conflicts on these ports of the host. Raises `NotKnown`."""
    containers: dict[str, Mapping[str, Any]] = {}
    for fact in subject.needs.containers_facts:
        containers |= subject.facts.get_or_none(fact, subject.host.name) or {}
    return find_port_conflicts(ports, subject.get_fact(ports_fact(subject.needs)), containers)


def check_ports_free(subject: PreflightSubject) -> PreflightProblem | None:
    """The ports are free, or in use by kbpg's own containers."""
    taken = find_taken_ports(subject, subject.needs.ports)
    if not taken:
        return None
    return PreflightProblem(
        taken[0] if len(taken) == 1 else f"{len(taken)} required ports are in use",
        "stop that process on the host, or choose another port under `ports:`",
        tuple(taken if len(taken) > 1 else ()),
    )
