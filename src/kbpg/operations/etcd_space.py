"""Clear etcd's alarm NOSPACE by discarding its history. No key is deleted."""

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial

from kbpg.cluster.consensus_members import read_consensus
from kbpg.common.errors import Refused
from kbpg.common.wait import Poll
from kbpg.engine.model import Runtime
from kbpg.services.etcd import NO_SPACE_ALARM, QUOTA, EtcdClient, EtcdError, connect_as_root
from kbpg.services.patroni import read_nodes

MAX_SIZE = QUOTA * 4 // 5
"""Bytes. Closer to the quota, the alarm would soon return."""
REQUEST_TIMEOUT = 60.0
COMPACTION_TIMEOUT = 10.0
"""Seconds for the other members to finish a compaction that the first one has confirmed."""
DEFRAGMENT_INTERVAL = 2.0


def reclaim_space(runtime: Runtime) -> str:
    """Return a description of what was done. Raises `Refused`, and `NotKnown` if a request fails."""
    context = runtime.context
    seen = read_consensus(runtime)
    available = seen.hosts_with_quorum
    missing = [name for name in context.topology.voters if name not in available]
    # Without a spare member, defragmenting one interrupts the quorum, on which a primary depends
    has_primary = any(node.is_primary for node in read_nodes(runtime, context.db_names).values())
    if missing and (has_primary or not available):
        raise Refused(
            f"cannot defragment etcd: its member on {', '.join(missing)} is down or has no quorum",
            hint="bring that member back, or remove its host from the inventory and run kbpg apply-all",
        )
    with ExitStack() as stack:
        members = {
            name: stack.enter_context(connect_as_root(context, runtime.hosts[name], REQUEST_TIMEOUT))
            for name in available
        }
        shrink_and_disarm(members)
    return f"compacted and defragmented etcd, and cleared the alarm {NO_SPACE_ALARM}"


def shrink_and_disarm(members: Mapping[str, EtcdClient]) -> None:
    first = next(iter(members.values()))
    _compact(first)
    for name, member in members.items():
        timeout = 0 if member is first else COMPACTION_TIMEOUT
        if not Poll(timeout, DEFRAGMENT_INTERVAL).until(partial(_fits_after_defragmentation, member)):
            raise Refused(
                f"cannot clear the alarm {NO_SPACE_ALARM}: without their history, etcd's keys still take "
                f"{_database_size(member) >> 20} MB on {name}, and its quota is {QUOTA >> 20} MB",
                hint="delete the keys that are not Patroni's, and run this command again. To list all keys, run on "
                "a db host: docker exec etcd etcdctl get '' --prefix --keys-only",
            )
    for alarm in first.query("maintenance/alarm", {"action": "GET"}).get("alarms", ()):
        if alarm.get("alarm") == NO_SPACE_ALARM:
            first.change("maintenance/alarm", {**alarm, "action": "DEACTIVATE"})


def _compact(member: EtcdClient) -> None:
    revision = member.query("maintenance/status")["header"]["revision"]
    try:
        member.change("kv/compaction", {"revision": revision, "physical": True})
    except EtcdError as error:
        if "has been compacted" not in error.reason:
            raise


def _fits_after_defragmentation(member: EtcdClient) -> bool:
    member.change("maintenance/defragment", {})
    return _database_size(member) <= MAX_SIZE


def _database_size(member: EtcdClient) -> int:
    return int(member.query("maintenance/status")["dbSize"])
