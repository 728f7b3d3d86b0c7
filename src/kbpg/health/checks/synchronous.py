"""No replica confirms commits, so they wait, or exist on one host."""

from collections.abc import Iterable

from kbpg.cluster.assessment import rules
from kbpg.cluster.single_copy import describe_continuing_alone
from kbpg.common.local import format_kbpg_command
from kbpg.engine.model import CLUSTER
from kbpg.health.check import Check, Observation
from kbpg.health.finding import Severity
from kbpg.health.snapshot import Snapshot
from kbpg.steps.resources.patroni import DynamicConfig


def check_synchronous_standby(snapshot: Snapshot) -> Iterable[Observation]:
    primary = snapshot.primary
    node = snapshot.patroni_status(primary) if primary else None
    problems = snapshot.health.of_kind(rules.NO_SYNCHRONOUS_STANDBY, rules.COMMITS_DO_NOT_WAIT)
    if primary is None or node is None or not problems:
        return
    names, _, _ = snapshot.postgres_settings(primary).get("synchronous_standby_names", ("unknown", "", False))
    evidence = [
        f"synchronous_standby_names on {primary}: {names or 'empty'}",
        *(f"{each.name}: {each.state}, {each.sync_state}" for each in node.replicas),
        problems[0].detail,
    ]
    replicas = tuple(name for name in snapshot.context.topology.promotable if name != primary)
    if snapshot.health.state.commits_blocked:
        evidence.append(describe_continuing_alone(format_kbpg_command(snapshot.inventory.path), primary))
        seen = f"commits on {primary} wait for a replica, so applications cannot write"
        remedy = _describe_return_of_replicas(snapshot, replicas)
    else:
        seen = f"no replica confirms the commits of {primary}: RPO is not 0"
        has_drifted = any(True for _ in snapshot.drifted_resources(DynamicConfig))
        remedy = "{kbpg} step 02" if has_drifted else ""
    yield Observation(CLUSTER, seen, tuple(evidence), remedy, about=replicas)


def _describe_return_of_replicas(snapshot: Snapshot, replicas: tuple[str, ...]) -> str:
    if stopped := [name for name in replicas if snapshot.outage.node(name).can_be_started]:
        return f"{{kbpg}} apply-all --host {','.join(stopped)}"
    return f"bring back {' or '.join(replicas)}, as the findings below describe"


CHECK = Check(
    "synchronous-missing",
    "no synchronous standby",
    Severity.CRITICAL,
    "in strict mode, commits wait until a replica has them; otherwise they may be lost with the primary",
    "{kbpg} status",
    check_synchronous_standby,
    explained_by=("raft-rebuild-unfinished",),
)
