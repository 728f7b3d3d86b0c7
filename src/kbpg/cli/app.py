"""`kbpg`: all commands in one tree. The module of a command is imported when that command is asked for.

So a module of commands may import what it needs at its top, and `kbpg --help` is still quick: it is made of the table
below alone.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from kbpg import __version__
from kbpg.cli.options import add_global_options, share


@dataclass(frozen=True)
class CommandEntry:
    """A command, or a group of commands: the module of `kbpg.cli` that defines it, and its line in `kbpg --help`."""

    module: str
    summary: str


SECTIONS: Mapping[str, Mapping[str, CommandEntry]] = {
    "Build the cluster": {
        "init": CommandEntry("init", "write an inventory with your hosts"),
        "plan": CommandEntry("install", "say what apply-all would change; change nothing"),
        "apply-all": CommandEntry("install", "make everything as the inventory says"),
        "step": CommandEntry("install", "do one step of apply-all"),
        "inventory": CommandEntry("inventory", "check the inventory, print its schema"),
        "credentials": CommandEntry("credentials", "show, rotate and recover passwords, renew certificates"),
        "config": CommandEntry("config", "show and change settings of PostgreSQL and Patroni"),
    },
    "Connect and look": {
        "status": CommandEntry("status", "the cluster on one screen"),
        "diagnose": CommandEntry("diagnose", "what is wrong, why, and the command that mends it"),
        "monitoring": CommandEntry("monitoring", "look again and again, for alarms; files for Prometheus"),
        "validate": CommandEntry("validate", "try everything that the cluster has to do, write a report"),
        "uri": CommandEntry("uri", "print a connection string, for any driver"),
        "app": CommandEntry("application", "add a database and its role for one more application"),
        "psql": CommandEntry("attach", "open psql on the leader"),
        "top": CommandEntry("activity", "who works on the leader now, and who waits for whom"),
        "queries": CommandEntry("activity", "the statements that have cost most"),
        "logs": CommandEntry("attach", "show the log of a program on a host"),
        "journal": CommandEntry("journal", "who ran what on which hosts, and how it ended"),
    },
    "Operate": {
        "switchover": CommandEntry("operate", "let another node lead; clients wait and see no error"),
        "reconnect": CommandEntry("operate", "new server connections for PgBouncer, as after a migration"),
        "restart": CommandEntry("operate", "restart PostgreSQL, one node at a time"),
        "reboot": CommandEntry("reboot", "reboot the hosts one at a time, optionally upgrading packages"),
        "images": CommandEntry("images", "update and roll back the images; save and load them offline"),
        "pause": CommandEntry("operate", "switch automatic failover off, to work by hand"),
        "resume": CommandEntry("operate", "switch automatic failover on again"),
        "destroy": CommandEntry("destroy", "remove the cluster from its hosts; the data stays"),
    },
    "Recover": {
        "backup": CommandEntry("backup", "back up now, list the backups, check them"),
        "restore": CommandEntry("restore", "the cluster as it was at a moment, and the way back"),
        "reinit": CommandEntry("operate", "give a replica a new copy of the leader's data"),
        "failover": CommandEntry("operate", "make a node the leader where there is none"),
        "raft": CommandEntry("raft", "look at the consensus, remove members, rebuild it"),
    },
    "Try": {
        "drill": CommandEntry("drill", "break the cluster on purpose, and measure what clients see"),
        "lab": CommandEntry("lab", "five throw-away hosts on this machine"),
    },
}
"""What `kbpg --help` shows, in its order."""


class _Commands(Mapping[str, Any]):
    """The commands by name, each imported once it is looked up."""

    def __init__(self) -> None:
        self._entries = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            module = importlib.import_module(f"kbpg.cli.{self._entries[name].module}")
            group: Any = typer.main.get_group(module.app)
            command = group.commands.get(name, group)  # a group is a module's whole `app`
            command.name = name
            self._loaded[name] = share(command, name)
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class _Root(typer.core.TyperGroup):
    """`kbpg` itself."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**{**settings, "commands": _Commands()})

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the sections of the table, their columns in line."""
        width = max(len(name) for section in SECTIONS.values() for name in section)
        for title, section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), entry.summary) for name, entry in section.items()])


app = typer.Typer(
    name="kbpg",
    cls=_Root,
    help="Highly available PostgreSQL on plain hosts: Patroni, HAProxy, PgBouncer, pgvector.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"kbpg {__version__}")
        raise typer.Exit


@app.callback()
def _kbpg(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


def command() -> Any:
    """Return the whole tree as one command, the global options everywhere in it."""
    root = typer.main.get_command(app)
    add_global_options(root)
    return root
