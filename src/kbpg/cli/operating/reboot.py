"""`kbpg reboot`: a rolling reboot of the hosts."""

import time
from functools import partial
from typing import Annotated

import typer

from kbpg.cli.console import Console, Line, Style, require_confirmation
from kbpg.cli.declarations import declares
from kbpg.cli.options import HostsOption, command_group, split_host_names
from kbpg.cli.session_setup import confirm_switchover, open_session_with_spinner, runtime_for_session
from kbpg.cluster.session_rule import require_short_transactions
from kbpg.common.errors import KbpgError
from kbpg.credentials.model import SERVICE_SECRETS
from kbpg.engine.model import Runtime
from kbpg.engine.needs import Access, Effect, Needs, Situation
from kbpg.engine.options import Options
from kbpg.engine.transport.reconnecting import ReconnectingHosts, connect_one
from kbpg.inventory.load import load
from kbpg.operations import reboot as operation

app = command_group()
REBOOT_NEEDS = Needs(
    Access.OPERATE,
    runs_despite={Situation.STANDBY_SITE},
    effects={Effect.PAUSES_CLIENTS},
    secrets=SERVICE_SECRETS,
)


@app.command("reboot")
@declares(REBOOT_NEEDS)
def reboot(
    ctx: typer.Context,
    host: HostsOption = None,
    upgrade_packages: Annotated[
        bool, typer.Option("--upgrade-packages", help="Run apt-get upgrade on each host before its reboot.")
    ] = False,
) -> None:
    """Reboot the hosts one at a time: replicas, the primary after a switchover, then the proxies.

    The cluster must be healthy before and after each host. Clients reconnect when their own proxy reboots.
    """
    options: Options = ctx.obj
    started = time.monotonic()
    inventory = load(options.inventory_path)
    remaining = list(dict.fromkeys(inventory.host(name).name for name in split_host_names(host)))
    remaining = remaining or [each.name for each in inventory.hosts]
    done = list[str]()
    outage = len(inventory.proxies) == 1 and inventory.proxies[0].name in remaining
    with Console.from_options(options) as console:
        warning = " clients cannot connect while the only proxy is down" if outage else ""
        if not inventory.has_failover and inventory.first_db.name in remaining:
            warning = " the database is unavailable while the only db host is down"
        require_confirmation(options, console, f"reboot {', '.join(remaining)}, one at a time?{warning}")
        try:
            while remaining:  # a reboot releases the host's lock, so each host gets a session of its own
                with (
                    open_session_with_spinner(options, console, "reboot", REBOOT_NEEDS) as session,
                    ReconnectingHosts(
                        partial(connect_one, inventory, options, session.journal), session.hosts
                    ) as links,
                ):
                    runtime = runtime_for_session(session, console)
                    name = operation.next_host_to_reboot(runtime, remaining)
                    if not done:
                        _announce(options, console, runtime, remaining)
                    operation.reboot(runtime.for_place(name), links, session.locks, upgrade=upgrade_packages)
                remaining.remove(name)
                done.append(name)
                flags = ["--upgrade-packages"] if upgrade_packages else []
                options = options.continued_by("reboot", "--host", ",".join(remaining), *flags)
        except KbpgError as error:
            if done:
                rest = " ".join(f"--host {name}" for name in remaining)
                error.detail = (*error.detail, f"rebooted: {', '.join(done)}; to continue, add {rest}")
            raise
        seconds = time.monotonic() - started
        document = {"rebooted": done, "seconds": round(seconds, 3)}
        console.report(document, [Line(f"rebooted: {', '.join(done)} ({seconds:.0f} s)", Style.GOOD)])


def _announce(options: Options, console: Console, runtime: Runtime, hosts: list[str]) -> None:
    interruption = operation.interruption_by_reboots(runtime, hosts)
    if interruption.primary:
        confirm_switchover(options, console, runtime)
    require_short_transactions(runtime, interruption)
