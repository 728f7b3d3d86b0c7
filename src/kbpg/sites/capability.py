"""What this package adds to the core."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kbpg.capability import Capability, CommandEntry

if TYPE_CHECKING:
    from kbpg.drills.hooks import DrillHooks
    from kbpg.engine.model import Site
    from kbpg.health.diagnosis_hooks import DiagnosisHooks
    from kbpg.health.status_hooks import StatusHooks
    from kbpg.inventory.topology import SiteRole
    from kbpg.operations.hooks import OperationHooks
    from kbpg.steps.hooks import InstallHooks
    from kbpg.workflow import OpeningSession


class Sites(Capability):
    """A standby cluster at a second site."""

    commands = (
        CommandEntry(
            "site", "kbpg.sites.cli.site", "switch to the standby site, or promote it", before="pause"
        ),
    )

    def install(self) -> InstallHooks:
        from kbpg.sites.steps.hooks import INSTALL

        return INSTALL

    def operations(self) -> OperationHooks:
        from kbpg.sites.operations.hooks import HOOKS

        return HOOKS

    def status(self) -> StatusHooks:
        from kbpg.sites.health.status import STATUS

        return STATUS

    def diagnosis(self) -> DiagnosisHooks:
        from kbpg.sites.health.diagnosis import DIAGNOSIS

        return DIAGNOSIS

    def drills(self) -> DrillHooks:
        from kbpg.sites.drills.hooks import HOOKS

        return HOOKS

    def site_role(self, site: Site) -> SiteRole | None:
        from kbpg.sites.health.status import read_role

        return read_role(site)

    def before_command(self, opening: OpeningSession, doing: str) -> None:
        if opening.context.inventory.site:
            from kbpg.sites.cli.restrictions import check_command

            check_command(opening, doing)
