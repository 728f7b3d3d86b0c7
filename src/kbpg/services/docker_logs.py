"""Read a container's log like `docker logs`, but also past the zero bytes that a power loss leaves in it."""

from kbpg.common.local import load_host_script

DOCKER_LOGS_FUNCTION = load_host_script("docker-logs.sh")
"""Defines `docker_logs` for the script that follows."""


def logs_command(container: str, *options: str) -> list[str]:
    """Any line may be on either output stream. The journal recognizes the script's name."""
    return ["sh", "-c", f'{DOCKER_LOGS_FUNCTION}docker_logs "$@"', "docker-logs", *options, container]
