"""Let a primary that is left alone commit until a replica follows. on_host/node/single_copy.py ends that."""

from datetime import UTC, datetime

from kbpg.cluster.patroni_change import patch_dynamic_config
from kbpg.engine.model import Runtime
from kbpg.services.patroni import (
    STRICT_SUSPENDED,
    SUSPENDED_KEY,
    SYNCHRONOUS_STATES,
    NodeFact,
    StreamingReplica,
    streaming_replicas,
)


def read_streaming_replicas(runtime: Runtime, leader: str) -> dict[str, StreamingReplica]:
    """Return the replicas that `leader` reports, by host. The result is empty if it does not respond."""
    context = runtime.context
    node = NodeFact(context.inventory.ports.patroni)
    facts = runtime.refresh_facts(dict.fromkeys(context.db_names, (node,)))
    if facts.get_or_none(node, leader) is None:
        return {}
    return streaming_replicas(facts, node, leader, context.db_names)


def is_only_standby(runtime: Runtime, primary: str, replica: str) -> bool:
    replicas = read_streaming_replicas(runtime, primary)
    return [name for name, each in replicas.items() if each.sync_state in SYNCHRONOUS_STATES] == [replica]


def allow_single_copy(runtime: Runtime, host: str) -> None:
    """Call this at most a minute before the last replica goes. Raises as `patch_dynamic_config` does."""
    if runtime.context.inventory.cluster.synchronous == "strict":
        now = datetime.now(UTC).isoformat(timespec="seconds")
        patch_dynamic_config(runtime, host, STRICT_SUSPENDED | {SUSPENDED_KEY: now})


def describe_continuing_alone(kbpg: str, primary: str) -> str:
    """Return the last resort while commits wait for a replica. `kbpg` is the command with its inventory option."""
    return f"as a last resort, commit on one host: {kbpg} failover --to {primary} --accept-loss"
