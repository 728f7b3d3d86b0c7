"""The soak event that runs each workload of `kbpg drill workloads` once."""

from random import Random

from kbpg.common.errors import KbpgError
from kbpg.drills.soak.state import Soak
from kbpg.drills.workloads import cluster
from kbpg.drills.workloads.catalogue import select_jobs
from kbpg.drills.workloads.routes import proxy_routes
from kbpg.drills.workloads.runner import run_jobs
from kbpg.inventory.model import Inventory


def run_one_round(soak: Soak, random: Random) -> str:
    """The soak test's own clients take the place of the drill's writers."""
    drill_cluster = soak.drill_cluster
    selection = select_jobs(drill_cluster.context, drill_cluster.controller)
    cluster.require_disk_space(drill_cluster, minutes=2)
    cluster.create_objects(drill_cluster)
    result = run_jobs(drill_cluster, selection.jobs, proxy_routes(drill_cluster.context), seconds=0)
    if result.problems:
        raise KbpgError("ordinary work failed on a healthy cluster", detail=result.problems)
    cluster.drop_objects(drill_cluster)
    skipped = [f"skipped {name}: {reason}" for name, reason in selection.skipped.items()]
    return "; ".join([f"{len(result.tallies)} runs", *skipped])


def skip_reason(inventory: Inventory, lab: bool) -> str:
    return cluster.connection_limit_problem(inventory)
