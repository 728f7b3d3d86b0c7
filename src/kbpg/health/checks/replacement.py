"""The only source of remedies that replace a node's data. See docs/health.md#remedies-that-delete-data."""

from dataclasses import dataclass

from kbpg.health.finding import Action, Repair


@dataclass(frozen=True)
class ConfirmedDamage:
    """Get one from `confirm_damage`."""

    host: str
    second_check: str

    @property
    def evidence(self) -> str:
        return f"second check: {self.second_check}"

    @property
    def command(self) -> str:
        return f"{{kbpg}} reinit --host {self.host}"

    def repair(self, primary: str) -> Repair:
        return Repair(
            Action.REINITIALIZE,
            self.host,
            f"reinitialize {self.host} from the primary {primary}, which has the same system identifier",
            f"the data on {self.host} is deleted first; commits that exist only on {self.host} are lost",
            {"leader": primary},
        )


def confirm_damage(host: str, *, has_failed_itself: bool, second_check: str | None) -> ConfirmedDamage | None:
    """Return None unless the node has failed on its data, and another method agrees.

    `has_failed_itself` must come from the node's own log: no probe or tool is enough, however often it is repeated.
    `second_check` describes what a method that does not read that log has found.
    """
    return ConfirmedDamage(host, second_check) if has_failed_itself and second_check else None
