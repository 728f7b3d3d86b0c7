"""Let a primary that is left alone commit until a replica follows. on_host/node/single_copy.py ends that."""

from kbpg.cluster.patroni_change import patch_dynamic_config
from kbpg.engine.model import Runtime
from kbpg.services.patroni import STRICT_SUSPENDED, SYNCHRONOUS_STATES, read_node


def is_only_standby(runtime: Runtime, primary: str, replica: str) -> bool:
    status = read_node(runtime, primary)
    replicas = status.replicas if status else ()
    return [each.name for each in replicas if each.sync_state in SYNCHRONOUS_STATES] == [replica]


def allow_single_copy(runtime: Runtime, host: str) -> None:
    """Call this at most a minute before the last replica goes. Raises as `patch_dynamic_config` does."""
    if runtime.context.inventory.cluster.synchronous == "strict":
        patch_dynamic_config(runtime, host, STRICT_SUSPENDED)


def describe_continuing_alone(kbpg: str, primary: str) -> str:
    """Return the last resort while commits wait for a replica. `kbpg` is the command with its inventory option."""
    return f"as a last resort, commit on one host: {kbpg} failover --to {primary} --accept-loss"
