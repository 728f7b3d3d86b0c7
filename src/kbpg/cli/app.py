"""The command tree of `kbpg`. A command's module is imported only when that command is used.

Command modules can therefore import what they need at the top, and `kbpg --help` stays fast, because it is built from
the table below alone.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from kbpg import __version__
from kbpg.cli.options import add_global_options, add_global_options_recursively


@dataclass(frozen=True)
class CommandEntry:
    """A command, or a group of commands: the module of `kbpg.cli` that defines it, and its line in `kbpg --help`."""

    module: str
    summary: str


HELP_SECTIONS: Mapping[str, Mapping[str, CommandEntry]] = {
    "Build the cluster": {
        "init": CommandEntry("init", "write an inventory with your hosts"),
        "plan": CommandEntry("install", "show what apply-all would change"),
        "apply-all": CommandEntry("install", "install or update the cluster to match the inventory"),
        "step": CommandEntry("install", "run one step of apply-all"),
        "inventory": CommandEntry("inventory", "validate the inventory, compare it with the applied ones"),
        "credentials": CommandEntry("credentials", "show, rotate and recover passwords, renew certificates"),
        "config": CommandEntry("config", "show and change PostgreSQL and Patroni settings"),
    },
    "Connect and inspect": {
        "status": CommandEntry("status", "show the cluster on one screen"),
        "diagnose": CommandEntry("diagnose", "run health checks, with causes and fixes"),
        "monitoring": CommandEntry("monitoring", "export health checks as metrics; Prometheus files"),
        "validate": CommandEntry("validate", "run acceptance tests and write a report"),
        "uri": CommandEntry("uri", "print a connection string, for any driver"),
        "app": CommandEntry("application", "add a database and its owner role for an application"),
        "psql": CommandEntry("attach", "open psql on the primary"),
        "top": CommandEntry("activity", "show active queries and blocked sessions"),
        "queries": CommandEntry("activity", "show the most expensive statements"),
        "logs": CommandEntry("attach", "show a service's log"),
        "journal": CommandEntry("journal", "show the history of kbpg runs"),
    },
    "Operate": {
        "switchover": CommandEntry("operate", "switch the primary role to a replica"),
        "reconnect": CommandEntry("operate", "replace PgBouncer's server connections"),
        "restart": CommandEntry("operate", "restart PostgreSQL, one node at a time"),
        "reboot": CommandEntry("reboot", "reboot the hosts one at a time, optionally upgrading packages"),
        "images": CommandEntry("images", "update and roll back the images; save and load them offline"),
        "upgrade": CommandEntry("upgrade", "move to a new major version of PostgreSQL"),
        "import": CommandEntry("importing", "move a database here from another server"),
        "slots": CommandEntry("slots", "list, reset and drop logical replication slots"),
        "pause": CommandEntry("operate", "disable automatic failover"),
        "resume": CommandEntry("operate", "enable automatic failover again"),
        "destroy": CommandEntry("destroy", "uninstall the cluster; the data is kept"),
    },
    "Recover": {
        "backup": CommandEntry("backup", "take, list, check and expire backups"),
        "restore": CommandEntry("restore", "point-in-time recovery, disaster recovery and clones"),
        "reinit": CommandEntry("operate", "reinitialize a replica from the primary"),
        "failover": CommandEntry("operate", "promote a node when there is no primary"),
        "consensus": CommandEntry("consensus", "inspect and repair the consensus store, Raft or etcd"),
        "raft": CommandEntry("consensus", "another name for consensus"),
    },
    "Try": {
        "drill": CommandEntry("drill", "inject faults and measure what clients see"),
        "lab": CommandEntry("lab", "five disposable hosts on this machine"),
    },
}
"""What `kbpg --help` shows, in its order."""


class _LazyCommands(Mapping[str, Any]):
    """The commands by name, each imported on first lookup."""

    def __init__(self) -> None:
        self._entries = {name: entry for section in HELP_SECTIONS.values() for name, entry in section.items()}
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            module = importlib.import_module(f"kbpg.cli.{self._entries[name].module}")
            group: Any = typer.main.get_group(module.app)
            command = group.commands.get(name, group)  # a group is a module's whole `app`
            command.name = name
            self._loaded[name] = add_global_options_recursively(command, name)
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class _RootGroup(typer.core.TyperGroup):
    """The top-level `kbpg` command."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**{**settings, "commands": _LazyCommands()})

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the help sections, with their columns aligned."""
        width = max(len(name) for section in HELP_SECTIONS.values() for name in section)
        for title, section in HELP_SECTIONS.items():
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


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"kbpg {__version__}")
        raise typer.Exit


@app.callback()
def _root_callback(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


def build_root_command() -> Any:
    """Return the root command. Every command below it accepts the global options."""
    root = typer.main.get_command(app)
    add_global_options(root)
    return root
