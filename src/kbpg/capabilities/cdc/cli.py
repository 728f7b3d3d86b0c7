"""`kbpg slots`: list, reset and drop logical replication slots."""

from typing import Annotated, Any

import typer

from kbpg.capabilities.cdc.slot_operations import ClusterSlots, drop_slot, read_slots, reset_slot
from kbpg.cli.console import Line, Style
from kbpg.cli.declarations import declares
from kbpg.cli.options import command_group
from kbpg.cli.output import format_table
from kbpg.cli.session_setup import open_command
from kbpg.common.meter import format_bytes
from kbpg.engine.needs import READ_REACHABLE_HOSTS, Access, Needs, Situation
from kbpg.engine.options import Options

app = command_group("List, reset and drop logical replication slots.")

SlotName = Annotated[str, typer.Argument(metavar="NAME", help="The slot, as slots list shows it.")]

CHANGE_SLOT_NEEDS = Needs(
    Access.CONFIGURE,
    runs_despite={Situation.UNREACHABLE_HOST, Situation.UPGRADE, Situation.UNUSABLE_PEER_FILE},
)


@app.command("list")
@declares(READ_REACHABLE_HOSTS)
def list_slots(ctx: typer.Context) -> None:
    """Show each slot's consumer lag, how much more WAL it can retain, and the replicas that have it."""
    options: Options = ctx.obj
    with open_command(options, "slots list", READ_REACHABLE_HOSTS) as (console, _, runtime):
        found = read_slots(runtime)
    slots = describe_slots(found)
    if options.json:
        console.print_json({"slots": slots})
    elif found.is_standby_site and not slots:
        console.print_result([Line("this site is the standby: slots exist only at the source")])
    else:
        console.print_result(format_slots(slots) if slots else [Line("no logical replication slots")])


@app.command()
@declares(CHANGE_SLOT_NEEDS)
def reset(ctx: typer.Context, name: SlotName) -> None:
    """Recreate a slot at the current WAL position. Its consumer must then copy the data again."""
    options: Options = ctx.obj
    question = f"reset slot {name}? its consumer will not receive earlier changes"
    with open_command(options, "slots reset", CHANGE_SLOT_NEEDS, question=question) as (console, _, runtime):
        reset_slot(runtime, name)
    lines = [Line(f"reset slot {name}; now let its consumer copy the data again", Style.GOOD)]
    console.report({"reset": name}, lines)


@app.command()
@declares(CHANGE_SLOT_NEEDS)
def drop(ctx: typer.Context, name: SlotName) -> None:
    """Drop a slot on all nodes. Changes that its consumer has not received are lost to it."""
    options: Options = ctx.obj
    question = f"drop slot {name}? its consumer loses its position"
    with open_command(options, "slots drop", CHANGE_SLOT_NEEDS, question=question) as (
        console,
        session,
        runtime,
    ):
        drop_slot(runtime, name)
        listed = name in session.context.inventory.slot_names
    again = "; it is still in the inventory, so apply-all will create it again" if listed else ""
    console.report({"dropped": name}, [Line(f"dropped slot {name}{again}", Style.GOOD)])


def describe_slots(found: ClusterSlots) -> list[dict[str, Any]]:
    """Return the slots as `--json` shows them, including those that are lost."""
    described = []
    expected = {} if found.is_standby_site else found.permanent
    for name, slot in sorted(found.on_primary.merged_with(expected).items()):
        lost = bool(found.on_primary.why_lost(slot))
        state = None if lost else found.on_primary.slots.get(name)
        described.append(
            {
                "name": name,
                "database": slot.database,
                "plugin": slot.plugin,
                "state": ("active" if state.active else "inactive")
                if state
                else "lost"
                if lost
                else "not created",
                "lag": state and state.lag,
                "headroom": state and state.headroom,
                "replicas": found.replicas_with(name) if state else [],
            }
        )
    return described


def format_slots(slots: list[dict[str, Any]]) -> list[Line]:
    rows = [
        (
            *(each[key] for key in ("name", "database", "plugin", "state")),
            *("-" if each[key] is None else format_bytes(max(each[key], 0)) for key in ("lag", "headroom")),
            ", ".join(each["replicas"]) or "-",
        )
        for each in slots
    ]
    return format_table([("slot", "database", "plugin", "state", "lag", "headroom", "replicas"), *rows])
