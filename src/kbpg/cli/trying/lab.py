"""`kbpg lab`: disposable hosts in containers on this machine."""

import json
import os
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from kbpg.cli.console import print_stderr
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.common.errors import KbpgError
from kbpg.drills.lab import lab
from kbpg.drills.lab.docker import parse_subnet
from kbpg.drills.lab.profiles import profile_named
from kbpg.drills.lab.standby import add_standby_site
from kbpg.engine.needs import NO_SESSION
from kbpg.inventory.consensus import NewConsensus
from kbpg.inventory.majors import MAJOR_VERSIONS, NEW_CLUSTER_MAJOR, format_choices

app = command_group("Disposable hosts in containers on this machine, for trying kbpg.")

Directory = Annotated[
    Path, typer.Option("--dir", metavar="DIR", help="The lab's directory.", file_okay=False)
]
DEFAULT_DIRECTORY = Path(".lab")


@app.command()
@declares(NO_SESSION)
def up(
    directory: Directory = DEFAULT_DIRECTORY,
    subnet: Annotated[
        str | None, typer.Option(help="Private /24 for a new lab; by default a free one.", metavar="CIDR")
    ] = None,
    postgresql: Annotated[
        int | None,
        typer.Option(
            help=f"PostgreSQL version: {format_choices(MAJOR_VERSIONS)}; by default {NEW_CLUSTER_MAJOR}. "
            "A running lab only gets the image, for an upgrade.",
            metavar="MAJOR",
        ),
    ] = None,
    consensus: Annotated[
        NewConsensus | None,
        typer.Option(case_sensitive=False, help="Where Patroni keeps the leader lock; etcd for a new lab."),
    ] = None,
    profile: Annotated[
        str | None,
        typer.Option(
            help="The hosts of a new lab: stable (Debian 13), ubuntu (Ubuntu 24.04), or testing (Debian's "
            "testing suite with Rust coreutils, and a login through sudo-rs).",
            metavar="NAME",
        ),
    ] = None,
    standby: Annotated[
        bool, typer.Option("--standby", help="Add four hosts for a standby site to the installed lab.")
    ] = False,
) -> None:
    """Start five hosts as containers and write an inventory for them."""
    if standby:
        commands = (f"kbpg -i {each} apply-all" for each in add_standby_site(directory, print_stderr))
        print_stderr(f"the second site is up; try: {' && '.join(commands)}")
        return
    requested = parse_subnet(subnet) if subnet else None
    chosen = profile_named(profile) if profile else None
    inventory = lab.up(
        directory,
        subnet=requested,
        major=postgresql,
        consensus=consensus,
        profile=chosen,
        report=print_stderr,
    )
    kept = lab.major_version_of(directory)
    if postgresql and postgresql != kept:
        print_stderr(
            f"the lab keeps PostgreSQL {kept}, and now has the image for {postgresql}; "
            f"try: kbpg -i {inventory} upgrade check --to {postgresql}"
        )
    else:
        print_stderr(f"the lab is up; try: kbpg -i {inventory} apply-all")


@app.command()
@declares(NO_SESSION)
def down(directory: Directory = DEFAULT_DIRECTORY) -> None:
    """Remove the hosts with all their data, and the inventory."""
    lab.down(directory, report=print_stderr)
    print_stderr("the lab is down")


@app.command()
@declares(NO_SESSION)
def status(ctx: typer.Context, directory: Directory = DEFAULT_DIRECTORY) -> None:
    """Show which hosts are running, and which base images are stand-ins."""
    found = lab.status(directory)
    if ctx.obj.json:
        typer.echo(
            json.dumps({**asdict(found), "directory": str(found.directory), "up": found.is_up}, indent=2)
        )
        return
    typer.echo(
        f"lab {found.directory}: {'up' if found.is_up else 'not up'}, network {found.subnet or 'absent'}"
    )
    for host in found.hosts:
        typer.echo(f"  {host.name:<14} {host.address:<15} {host.state}")
    typer.echo("base images")
    width = max((len(image.tag) for image in found.base_images), default=0)
    for image in found.base_images:
        packages = ", ".join(f"{name} {version}" for name, version in sorted(image.packages.items()))
        kind = f"stand-in: {packages}" if image.stand_in else "public" if image.present else "absent"
        typer.echo(f"  {image.tag:<{width}} {kind}")


@app.command()
@declares(NO_SESSION)
def ssh(
    host: Annotated[str, typer.Argument(help="Name of a lab host.", metavar="HOST")],
    command: Annotated[
        list[str] | None, typer.Argument(help="Command to run there.", metavar="-- CMD")
    ] = None,
    directory: Directory = DEFAULT_DIRECTORY,
) -> None:
    """Log in to a host as root, or run a command there."""
    found = lab.require_running_host(directory, host)
    try:
        os.execvp("ssh", lab.ssh_arguments(directory, found.address, command or []))  # noqa: S606
    except FileNotFoundError as exc:
        raise KbpgError(
            "could not find the ssh command on this machine", hint="install an OpenSSH client"
        ) from exc
