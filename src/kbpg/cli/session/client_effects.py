"""Announce changed defaults and locked out clients, before any command that configures the hosts."""

from kbpg.cluster.records.compat_defaults import SUPERUSER_ACCESS
from kbpg.cluster.records.keeper import Records
from kbpg.cluster.workflow import OpeningSession
from kbpg.common.errors import KbpgError, Refused
from kbpg.common.prompts import YesNoPrompt
from kbpg.engine.model import Runtime
from kbpg.operations.lockouts import Lockouts, find_lockouts


def read_lockouts(runtime: Runtime, records: Records) -> Lockouts:
    had_access = SUPERUSER_ACCESS.value_in_effect(records.record.revisions) != "false"
    return find_lockouts(runtime, records.former_hosts, had_superuser_access=had_access)


def confirm_effects_on_clients(opening: OpeningSession, records: Records, ask: YesNoPrompt | None) -> None:
    """Raises `Refused`. Without a terminal, only a client that is known to be locked out stops the command."""
    if lines := records.changed_defaults():
        records.warn(KbpgError("the inventory omits keys whose default has changed:", detail=lines))
    lockouts = read_lockouts(opening.make_runtime(), records)
    if not lockouts.lines():
        return
    records.warn(KbpgError("this inventory restricts who may connect:", detail=lockouts.lines()))
    is_confirmed = opening.options.yes or (ask("continue?") if ask else not lockouts.clients)
    if not is_confirmed:
        raise Refused(
            "nothing was changed: this inventory may lock out clients",
            hint="admit them as shown above, or use --yes to proceed",
        )
