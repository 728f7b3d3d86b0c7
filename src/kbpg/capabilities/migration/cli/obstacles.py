"""Print the obstacles to an upgrade or an import."""

from collections.abc import Sequence
from dataclasses import asdict

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.output import format_count
from kbpg.common.errors import Exit, Refused
from kbpg.on_host.migration.messages import Obstacle

MAX_LISTED = 12


def format_obstacles(obstacles: Sequence[Obstacle]) -> list[Line]:
    lines = []
    for each in obstacles:
        kind, style = ("obstacle", Style.BAD) if each.blocking else ("note", Style.WARNING)
        lines.append(
            Line(f"{kind}: {f'database {each.database}: ' if each.database else ''}{each.problem}", style)
        )
        lines += [Line(f"  {name}") for name in each.objects[:MAX_LISTED]]
        if len(each.objects) > MAX_LISTED:
            lines.append(Line(f"  … and {len(each.objects) - MAX_LISTED} more, which check --json lists"))
        lines.append(Line(f"  fix: {each.fix}", Style.HINT))
    if snippet := "".join(each.inventory for each in obstacles):
        lines.append(Line("all needed settings, to add to the inventory for one kbpg apply-all:"))
        lines += [Line(each) for each in snippet.splitlines()]
    return lines


def _count_blocking(obstacles: Sequence[Obstacle]) -> int:
    return sum(each.blocking for each in obstacles)


def report_check(console: Console, obstacles: Sequence[Obstacle], what: str) -> int:
    """Print the result of `upgrade check` or `import check`, and return its exit code."""
    blocking = _count_blocking(obstacles)
    summary = (
        f"{what} is not possible yet: {format_count(blocking, 'obstacle')}"
        if blocking
        else f"{what} is possible"
    )
    document = {"possible": not blocking, "obstacles": [asdict(each) for each in obstacles]}
    lines = [*format_obstacles(obstacles), Line(summary, Style.BAD if blocking else Style.GOOD)]
    console.report(document, lines)
    return int(Exit.FAILED if blocking else Exit.OK)


def require_no_obstacles(console: Console, obstacles: Sequence[Obstacle]) -> None:
    """Print the obstacles and notes. Raises `Refused` if there is an obstacle."""
    console.log(format_obstacles(obstacles))
    if blocking := _count_blocking(obstacles):
        raise Refused(f"nothing was changed: {format_count(blocking, 'obstacle')}")
