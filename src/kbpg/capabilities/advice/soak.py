"""The soak test's check that `kbpg advise` can examine the cluster after its events."""

from kbpg.drills.hooks import DrillHooks
from kbpg.drills.soak.state import Soak


def check_databases_can_be_examined(soak: Soak) -> None:
    soak.kbpg("advise")


HOOKS = DrillHooks(after_soak=check_databases_can_be_examined)
