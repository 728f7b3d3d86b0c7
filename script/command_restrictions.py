"""Print docs/command-restrictions.md, from the commands' declarations."""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import build_root_command
from kbpg.cli.declarations import Declaration, declarations_of, runnable_commands
from kbpg.engine.capability import Capabilities
from kbpg.engine.needs import NO_SESSION, Effect, Situation

_INTRODUCTION = """\
# Which commands work when

Before a command changes anything, kbpg compares what the command needs with the state of the cluster and of your
files. The tables on this page show the result. They are generated from the declarations that kbpg enforces
(`python script/command_restrictions.py`).

"Yes" means that the situation does not keep the command from starting. The operation then makes its own checks. For
example, `upgrade` and a restore of the whole cluster need every host, `switchover` needs `--without` for an
unreachable proxy, and `site switchover` needs both inventories. Neither `upgrade` nor `site switchover` begins during
an [import](import.md). A command that [changes both sites](sites.md) is checked at each of them.

`credentials replace-ca`, `credentials resume-rotation` and `site rejoin` leave out an empty host, and continue
`--without` a lost one. At a fenced site, and during a rotation or a consensus migration, `diagnose repair` makes only
the repairs that write no configuration.

A command that takes the lock first finishes an interrupted restore or cutover. If that fails, `failover` and its
subcommands, `consensus rebuild` and `site promote` print what could be lost, and continue with
`--ignore-unfinished`."""

TABLES: Mapping[str, Mapping[str, Situation]] = {
    "Hosts and sites": {
        "unreachable host": Situation.UNREACHABLE_HOST,
        "standby site": Situation.STANDBY_SITE,
        "fenced site": Situation.FENCED_SITE,
        "empty site": Situation.EMPTY_SITE,
    },
    "Operations in progress": {
        "upgrade": Situation.UPGRADE,
        "interrupted upgrade": Situation.INTERRUPTED_UPGRADE,
        "password rotation": Situation.PASSWORD_ROTATION,
        "consensus migration": Situation.CONSENSUS_MIGRATION,
        "missed CA replacement": Situation.MISSED_CA_REPLACEMENT,
    },
    "Missing and outdated files": {
        "missing credentials": Situation.MISSING_CREDENTIALS,
        "superseded secrets": Situation.SUPERSEDED_SECRETS,
        "outdated inventory": Situation.OUTDATED_INVENTORY,
        "unconfirmed change": Situation.UNCONFIRMED_CHANGE,
        "unapplied consensus": Situation.UNAPPLIED_CONSENSUS,
        "unusable peer file": Situation.UNUSABLE_PEER_FILE,
    },
}
"""The columns by heading, for each table."""

Commands = Mapping[str, Sequence[Declaration]]


def render_markdown(capabilities: Capabilities) -> str:
    commands = {
        path: declarations_of(command)
        for name, top_level in build_root_command(capabilities).commands.items()
        for path, command in runnable_commands(top_level, name)
    }
    unchecked = [path for path, declarations in commands.items() if NO_SESSION in declarations[0].sessions]
    checked = {path: commands[path] for path in sorted(commands) if path not in unchecked}
    role_changes = [
        path
        for path, declarations in checked.items()
        if any(Effect.CHANGES_SITE_ROLE in needs.effects for needs in declarations[0].sessions)
    ]
    paragraphs = [_INTRODUCTION]
    for title, columns in TABLES.items():
        legend = (f"- **{heading}**: {situation.value}" for heading, situation in columns.items())
        paragraphs += [f"## {title}", "\n".join(legend), "\n".join(_render_table(columns, checked))]
    paragraphs += [
        "## After the cutover of an upgrade",
        f"Until the upgrade is finished or undone, the standby site refuses {_format_names(role_changes)}.",
        "If the source is lost, `site promote` [continues](major-upgrade.md#if-a-site-is-lost) with "
        "`--ignore-unfinished`.",
        "## Other commands",
        f"These checks do not apply to {_format_names(unchecked)}.",
    ]
    return "\n\n".join(paragraphs) + "\n"


def _render_table(columns: Mapping[str, Situation], commands: Commands) -> Iterator[str]:
    """Commands with the same cells share a row. Arguments are shown only if they change a cell."""
    rows: dict[tuple[str, ...], list[str]] = {}
    for path, (usual, *variants) in commands.items():
        usual_cells = _cells(usual, columns.values())
        rows.setdefault(usual_cells, []).append(path)
        for variant in variants:
            cells = _cells(variant, columns.values())
            if cells != usual_cells:
                rows.setdefault(cells, []).append(f"{path} {variant.when}")
    yield f"| commands | {' | '.join(columns)} |"
    yield "|---" * (len(columns) + 1) + "|"
    for cells, names in sorted(rows.items(), reverse=True):
        yield f"| {_format_names(names)} | {' | '.join(cells)} |"


def _cells(declaration: Declaration, situations: Iterable[Situation]) -> tuple[str, ...]:
    return tuple("refused" if declaration.is_refused_by(each) else "yes" for each in situations)


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in sorted(names))


if __name__ == "__main__":
    sys.stdout.write(render_markdown(CAPABILITIES))
