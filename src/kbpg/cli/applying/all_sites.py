"""Make one change at both sites. If one misses it, the other's hosts record that for `kbpg diagnose`.

Without a second site, nothing here connects to a host or prints anything.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from kbpg.cli.console import Console, Line, Style
from kbpg.cli.session import UserInteraction, open_session
from kbpg.cli.session_setup import peer_options, runtime_for_session
from kbpg.cluster.combined_sites import await_source_position
from kbpg.common.errors import HostError, KbpgError, NotConverged, Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import Runtime
from kbpg.engine.needs import READ_FOR_DIAGNOSIS
from kbpg.engine.options import Options
from kbpg.health.slowness import DIAGNOSIS_DEADLINE
from kbpg.health.status_hooks import StatusHooks
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.inventory.topology import SiteRole
from kbpg.services.site_changes import SharedChange, clear_pending, record_pending


@dataclass(frozen=True)
class Target:
    """One site, with the `options` for a session there. `role` is None if no node reports it.

    `obstacle` says why a change that needs all its hosts is impossible. `connection` has the reachable hosts, without
    the lock.
    """

    inventory: Inventory
    options: Options
    role: SiteRole | None = None
    obstacle: str | None = None
    connection: Runtime | None = None

    @property
    def name(self) -> str:
        return self.inventory.site.name if self.inventory.site else self.inventory.cluster.name

    def command(self, *words: str) -> str:
        return format_kbpg_command(self.inventory.path, *words)


@dataclass
class AllSites:
    """`targets` has the source first. `missed` says why a site lacks the change, by name."""

    targets: Sequence[Target]
    own: Target
    console: Console
    missed: dict[str, str] = field(default_factory=dict)

    @property
    def is_pair(self) -> bool:
        return len(self.targets) > 1

    @property
    def source(self) -> Target:
        return self.targets[0]

    @property
    def standby(self) -> Target | None:
        """Return the other site, whatever its state."""
        return self.targets[1] if self.is_pair else None

    def announce(self, target: Target, doing: str | None = None) -> None:
        if self.is_pair:
            self.console.stop_spinner()
            title = f"site {target.name}" + (f" ({target.role})" if target.role else "")
            self.console.log([Line(f"{title}: {doing}" if doing else title, Style.TITLE)])

    def require(self, target: Target, hint: str | None = None) -> None:
        """Raise `Refused` if this site cannot be changed."""
        if target.obstacle:
            raise Refused(
                f"nothing was changed: site {target.name} is not available",
                detail=target.obstacle.splitlines(),
                hint=hint or target.command("diagnose"),
            )

    def require_source(self) -> None:
        self.require(self.source)
        hint = self.own.command("diagnose")
        if self.source.role is SiteRole.STANDBY:
            raise Refused("nothing was changed: neither site is the source", hint=hint)
        if self.standby and self.standby.role is SiteRole.SOURCE:
            raise Refused("nothing was changed: both sites report that they are the source", hint=hint)

    def require_standby_for(self, limits: Collection[str]) -> None:
        """Refuse to raise these limits at the source if a standby that may be replaying cannot have them first."""
        standby = self.standby
        if limits and standby and standby.name in self.missed and standby.role is not SiteRole.FENCED:
            raise Refused(
                f"nothing was changed: site {standby.name} must get the higher {', '.join(limits)} first",
                detail=self._reasons(),
                hint=f"to continue without that site, edit the inventory and run {self.source.command('apply-all')}",
            )

    def require_any(self) -> None:
        """Call this before the first change."""
        if len(self.missed) == len(self.targets):
            raise Refused("nothing was changed: neither site is available", detail=self._reasons())

    def _reasons(self) -> list[str]:
        return [line for reason in self.missed.values() for line in reason.splitlines()]

    def available(self) -> list[Target]:
        """Return the sites that can be changed, and note that the others miss the change."""
        self.missed |= {each.name: each.obstacle for each in self.targets if each.obstacle}
        self.require_any()
        return [each for each in self.targets if not each.obstacle]

    def apply(self, change: SharedChange, work: Callable[[Target], bool]) -> bool:
        """Call `work`, which returns whether it succeeded, for the source and then for the standby.

        Return False if it failed at the source, whose errors are raised. Otherwise, call `conclude` afterwards.
        """
        self.require_source()
        source, *others = self.available()
        self.announce(source)
        if not work(source):
            return False
        self.record(change)
        for target in others:
            self.announce(target)
            with self.attempt(target):
                self._await_replay(target)
                if not work(target):
                    self.missed[target.name] = "it failed there, as shown above"
        return True

    def _await_replay(self, standby: Target) -> None:
        """`work` may be what repairs the standby, so it gets its turn in any case."""
        if standby.role is SiteRole.STANDBY and standby.connection and self.source.connection:
            self.console.show_spinner(f"waiting for site {standby.name} to replay the change")
            with suppress(NotConverged):
                await_source_position(self.source.connection, [standby.connection])

    @contextmanager
    def attempt(self, target: Target) -> Iterator[None]:
        """An error in the block means that this site misses the change. It is raised only without a second site."""
        try:
            yield
        except KbpgError as error:
            if not self.is_pair:
                raise
            self.missed[target.name] = "\n".join(error.lines())

    def record(self, change: SharedChange) -> None:
        """Record the change as pending until `conclude`, in case kbpg is killed."""
        self._update_hosts(record_pending, change)

    def conclude(self, change: SharedChange) -> None:
        """Update the hosts' record. Raises `NotConverged` if a site has missed the change."""
        self._update_hosts(record_pending if self.missed else clear_pending, change)
        if self.missed:
            raise NotConverged(
                f"pending at site {' and '.join(self.missed)}: {change.description}",
                detail=self._reasons(),
                hint=f"once that is fixed, run {self.own.command(*change.command)}",
            )

    def to_json(self, change: SharedChange, documents: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
        """Return the result at the inventory's own site, or else at the other; for a pair also those of both."""
        document = documents.get(self.own.name) or next(iter(documents.values()))
        if not self.is_pair:
            return document
        failed = bool(self.missed) or any(each.get("failed") for each in documents.values())
        return {**document, "failed": failed, "sites": dict(documents), **self.pending_to_json(change)}

    def pending_to_json(self, change: SharedChange) -> dict[str, Any]:
        command = self.own.command(*change.command)
        pending = [{"site": name, "reason": why, "command": command} for name, why in self.missed.items()]
        return {"pending": pending} if self.is_pair else {}

    def _update_hosts(
        self, update: Callable[[Runtime, SharedChange], list[HostError]], change: SharedChange
    ) -> None:
        installed = (each for each in self.targets if each.role or each is self.source)
        for connection in filter(None, (each.connection for each in installed)):
            for error in update(connection, change):
                self.console.log_line(f"warning: could not record what is pending: {error}", Style.WARNING)


@contextmanager
def open_all_sites(options: Options, *, alone: bool = False) -> Iterator[AllSites]:
    """Find out which site is the source, and which can be changed. `alone` leaves out the other site."""
    own = Target(load(options.inventory_path), options)
    with Console.from_options(options) as console, ExitStack() as stack:
        if alone or own.inventory.peer is None:
            yield AllSites([own], own, console)
            return
        other = Target(own.inventory.peer, peer_options(options, own.inventory.peer))
        console.show_spinner("connecting to both sites")
        own = connect_site(own, console, stack)
        try:
            other = connect_site(other, console, stack)
        except KbpgError as error:
            other = replace(other, obstacle="\n".join(error.lines()))
        yield AllSites(sorted((own, other), key=_source_first), own, console)


def connect_site(target: Target, console: Console, stack: ExitStack) -> Target:
    """Return the target with its role, obstacle and connection. Raises `KbpgError` for unusable files."""
    options = target.options
    needs = READ_FOR_DIAGNOSIS.with_deadline(DIAGNOSIS_DEADLINE)
    talk = UserInteraction(console.prompter)
    session = stack.enter_context(open_session(options, "site roles", needs, talk))
    runtime = runtime_for_session(session, console)
    role = read_site_role(runtime)
    obstacles = [error.message for name, error in session.unreachable.items() if name not in options.without]
    if role is SiteRole.FENCED:
        obstacles.append(f"site {target.name} is fenced: run {target.command('site', 'rejoin')}")
    return replace(target, role=role, obstacle="\n".join(obstacles) or None, connection=runtime)


def read_site_role(runtime: Runtime) -> SiteRole | None:
    roles = (hooks.site_role(runtime) for hooks in runtime.context.capabilities.hooks(StatusHooks))
    return next(filter(None, roles), None)


def whole_system_command(inventory: Inventory, command: str) -> str:
    """Return `plan` or `apply-all`, for both sites if there are two."""
    return format_kbpg_command(inventory.path, command, *(["--all-sites"] if inventory.site else []))


def _source_first(target: Target) -> int:
    return (SiteRole.SOURCE, None, SiteRole.STANDBY, SiteRole.FENCED).index(target.role)
