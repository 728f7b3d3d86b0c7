"""Health checks for the Docker daemon."""

from collections.abc import Iterable

from kbpg.engine.facts import FactTimeout, NotChecked
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Action, Repair, Severity, step_repair
from kbpg.health.snapshot import Snapshot
from kbpg.services.docker import DockerUnresponsive
from kbpg.services.machine import SystemFact
from kbpg.steps.resources.live_restore import LiveRestore, describe_daemon_json_problem


def check_docker_daemon(snapshot: Snapshot) -> Iterable[Observation]:
    for host in snapshot.connected_hosts:
        error = snapshot.facts.get_error(snapshot.containers_fact(host.name), host.name)
        system = snapshot.facts.get_or_none(SystemFact(), host.name)
        if system and system.docker == "missing":
            yield _report_missing_docker(snapshot, host.name)
            continue
        if not isinstance(error, DockerUnresponsive | FactTimeout):
            continue
        if isinstance(error, NotChecked) or snapshot.unresponsive_reason(host.name):
            continue
        evidence = (system.docker_error,) if system and system.docker_error else ()
        yield Observation(
            host.name,
            error.reason,
            evidence,
            snapshot.format_ssh_command(host.name, "systemctl restart docker"),
            repair=Repair(
                Action.START_DOCKER,
                host.name,
                f"start the Docker daemon on {host.name}, which also starts its containers",
            ),
        )


def _report_missing_docker(snapshot: Snapshot, host: str) -> Observation:
    seen = "Docker is not installed"
    command = f"{{kbpg}} step 01 --host {host}"
    if not snapshot.inventory.prepare.install_docker:
        return Observation(host, seen, remedy=f"install Docker on {host}, then {command}")
    return Observation(
        host, seen, remedy=command, repair=step_repair("01", host, f"install Docker on {host}")
    )


def check_docker_live_restore(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts whose containers stop when the Docker daemon restarts."""
    for _, found in snapshot.drifted_resources(LiveRestore):
        place = found.placed.place
        system = snapshot.facts.get_or_none(SystemFact(), place)
        if system and system.docker not in ("missing", "silent"):
            will = f"set live-restore in Docker's daemon.json on {place}; the daemon applies it without a restart"
            yield Observation(
                place,
                "live-restore is off"
                if not system.daemon.live_restore
                else "live-restore is on, but not set in daemon.json: it will be off after Docker's next restart",
                repair=step_repair("01", place, will),
            )


def check_docker_config_valid(snapshot: Snapshot) -> Iterable[Observation]:
    """Yield the hosts on which Docker is running but would fail to restart with its current configuration."""
    for host in snapshot.connected_hosts:
        if why := describe_daemon_json_problem(snapshot.facts, host.name):
            yield Observation(
                host.name, why, remedy=snapshot.format_ssh_command(host.name, "dockerd --validate")
            )


DOCKER_CHECKS = (
    Check(
        "docker-down",
        "Docker is not responding",
        Severity.CRITICAL,
        "all cluster services on this host run in containers, and nothing restarts them without the daemon",
        "systemctl restart docker",
        check_docker_daemon,
        explained_by=("host-unreachable", "ssh-refused", "host-empty"),
    ),
    Check(
        "docker-settings",
        "Docker would fail to restart",
        Severity.WARNING,
        "it is running with the settings from its last start, but cannot read its current configuration file: "
        "after the next reboot or update, no cluster service will run on this host",
        "dockerd --validate",
        check_docker_config_valid,
    ),
    Check(
        "docker-restart",
        "restarting Docker would stop the containers",
        Severity.WARNING,
        "updating Docker restarts its daemon; with unattended upgrades, that can happen on all hosts in one night",
        "{kbpg} step 01 --host {host}",
        check_docker_live_restore,
    ),
)
