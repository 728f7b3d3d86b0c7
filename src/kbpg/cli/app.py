"""The command tree of `kbpg`. A command's module is imported only when that command is used.

Command modules can therefore import what they need at the top, and `kbpg --help` stays fast, because it is built from
the table below and the capabilities' entries alone.
"""

import importlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any

import typer

from kbpg.cli.declarations import enforce_declarations
from kbpg.cli.options import add_global_options, add_global_options_recursively
from kbpg.common.version import kbpg_version
from kbpg.engine.capability import Capabilities, CommandEntry

DAILY_COMMANDS = (
    "status",
    "diagnose",
    "plan",
    "apply-all",
    "config",
    "psql",
    "logs",
    "top",
    "backup",
    "switchover",
)
"""`kbpg --help` shows these on its first screen, instead of in their sections."""

CORE_COMMANDS: Mapping[str, Sequence[CommandEntry]] = {
    "Build the cluster": (
        CommandEntry("init", "kbpg.cli.building.init", "write an inventory with your hosts"),
        CommandEntry("plan", "kbpg.cli.applying.install", "show what apply-all would change"),
        CommandEntry(
            "apply-all", "kbpg.cli.applying.install", "install or update the cluster to match the inventory"
        ),
        CommandEntry("step", "kbpg.cli.applying.install", "run one step of apply-all"),
        CommandEntry(
            "inventory",
            "kbpg.cli.building.inventory",
            "validate the inventory, compare it with the applied ones",
        ),
        CommandEntry(
            "credentials",
            "kbpg.cli.building.credentials",
            "show, rotate and recover passwords, renew certificates",
        ),
        CommandEntry(
            "access", "kbpg.cli.building.access", "explain access rules, issue and revoke client certificates"
        ),
        CommandEntry("config", "kbpg.cli.building.config", "show and change PostgreSQL and Patroni settings"),
    ),
    "Connect and inspect": (
        CommandEntry("status", "kbpg.cli.inspecting.status", "show the cluster on one screen"),
        CommandEntry("diagnose", "kbpg.cli.inspecting.diagnose", "run health checks, with causes and fixes"),
        CommandEntry("validate", "kbpg.cli.inspecting.validate", "run acceptance tests and write a report"),
        CommandEntry("uri", "kbpg.cli.inspecting.uri", "print a connection string, for any driver"),
        CommandEntry(
            "app", "kbpg.cli.inspecting.application", "add a database and its owner role for an application"
        ),
        CommandEntry("psql", "kbpg.cli.inspecting.attach", "open psql on the primary"),
        CommandEntry("top", "kbpg.cli.inspecting.activity", "show active queries and blocked sessions"),
        CommandEntry("logs", "kbpg.cli.inspecting.logs", "show the logs of all hosts, merged by time"),
        CommandEntry("journal", "kbpg.cli.inspecting.journal", "show the history of kbpg runs"),
        CommandEntry(
            "support-bundle", "kbpg.cli.inspecting.support_bundle", "write a file to attach to a bug report"
        ),
    ),
    "Operate": (
        CommandEntry("switchover", "kbpg.cli.operating.operate", "switch the primary role to a replica"),
        CommandEntry("reconnect", "kbpg.cli.operating.operate", "replace PgBouncer's server connections"),
        CommandEntry("restart", "kbpg.cli.operating.operate", "restart PostgreSQL, one node at a time"),
        CommandEntry(
            "reboot",
            "kbpg.cli.operating.reboot",
            "reboot the hosts one at a time, optionally upgrading packages",
        ),
        CommandEntry(
            "images",
            "kbpg.cli.operating.images",
            "update and roll back the images; save and load them offline",
        ),
        CommandEntry(
            "move-data", "kbpg.cli.operating.move_data", "move the data to another volume, one node at a time"
        ),
        CommandEntry("pause", "kbpg.cli.operating.operate", "disable automatic failover"),
        CommandEntry("resume", "kbpg.cli.operating.operate", "enable automatic failover again"),
        CommandEntry("destroy", "kbpg.cli.operating.destroy", "uninstall the cluster; the data is kept"),
    ),
    "Recover": (
        CommandEntry(
            "recover",
            "kbpg.cli.recovering.recover",
            "rebuild a lost inventory and credentials from the hosts",
        ),
        CommandEntry("reinit", "kbpg.cli.operating.operate", "reinitialize a replica from the primary"),
        CommandEntry(
            "failover", "kbpg.cli.operating.operate", "promote a node when there is no primary, or it hangs"
        ),
        CommandEntry(
            "consensus",
            "kbpg.cli.recovering.consensus",
            "inspect and repair the consensus store, Raft or etcd",
        ),
    ),
    "Try": (
        CommandEntry("drill", "kbpg.cli.trying.drill", "inject faults and measure what clients see"),
        CommandEntry("lab", "kbpg.cli.trying.lab", "five disposable hosts on this machine"),
    ),
}


HelpSections = Mapping[str, Mapping[str, CommandEntry]]
"""The commands by section title and name."""


def _with_capability_commands(
    section: Sequence[CommandEntry], capabilities: Capabilities
) -> Iterator[CommandEntry]:
    for entry in section:
        yield from (added for added in capabilities.commands if added.before == entry.name)
        yield entry


def help_sections(capabilities: Capabilities) -> HelpSections:
    """Return what `kbpg --help` shows, in its order."""
    daily: dict[str, CommandEntry] = {}
    others: dict[str, dict[str, CommandEntry]] = {title: {} for title in CORE_COMMANDS}
    for title, entries in CORE_COMMANDS.items():
        for entry in _with_capability_commands(entries, capabilities):
            section = daily if entry.name in DAILY_COMMANDS else others[title]
            section[entry.name] = entry
    return {"Daily work": {name: daily[name] for name in DAILY_COMMANDS}, **others}


def _summarize_subcommands(group: Any) -> None:
    """List each subcommand with the first sentence of its help. Typer would cut it off at the end of the line."""
    for command in getattr(group, "commands", {}).values():
        command.short_help = re.split(r"(?<=\.)\s", command.help, maxsplit=1)[0]
        _summarize_subcommands(command)


class _LazyCommands(Mapping[str, Any]):
    """The commands by name, each imported on first lookup."""

    def __init__(self, sections: HelpSections) -> None:
        self._entries = {name: entry for section in sections.values() for name, entry in section.items()}
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            module = importlib.import_module(self._entries[name].module)
            group: Any = typer.main.get_group(module.app)
            command = group.commands.get(name, group)  # a group is a module's whole `app`
            command.name = name
            enforce_declarations(command, name)
            _summarize_subcommands(command)
            self._loaded[name] = add_global_options_recursively(command, name)
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class _RootGroup(typer.core.TyperGroup):
    sections: HelpSections

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the help sections, with their columns aligned."""
        width = max(len(name) for section in self.sections.values() for name in section)
        for title, section in self.sections.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in section.items()])


app = typer.Typer(
    name="kbpg",
    cls=_RootGroup,
    help="Highly available PostgreSQL on plain servers: Patroni, HAProxy, PgBouncer, pgvector.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"kbpg {kbpg_version()}")
        raise typer.Exit


@app.callback()
def _root_callback(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


def build_root_command(capabilities: Capabilities) -> Any:
    """Return the root command. Every command below it accepts the global options."""
    root: Any = typer.main.get_command(app)
    root.sections = help_sections(capabilities)
    root.commands = _LazyCommands(root.sections)
    add_global_options(root)
    return root
