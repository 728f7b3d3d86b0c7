"""Permanently remove a stale member of the consensus store, or an unlisted one."""

from kbpg.common.errors import NotConverged, Refused
from kbpg.common.local import load_host_script
from kbpg.common.wait import Poll
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.consensus import consensus_state, consensus_store, member_status_fact
from kbpg.services.layout import PATRONI
from kbpg.services.quorum import Consensus

REMOVAL_TIMEOUT = 20.0
"""Seconds for all members to drop the removed one; measured: under 1 s."""
LEADERSHIP_TIMEOUT = 30.0
ELECTION_SECONDS = "1.6"
"""Longer than pysyncobj's raftMaxTimeout, and shorter than any `retry_timeout`."""
_FREEZE = load_host_script("freeze-patroni.sh")
POLL_INTERVAL = 0.5
"""Seconds between polls. The removal is requested again each time, because a member rejects it while another
membership change, or the first entry of a new leader, is uncommitted (`__changeCluster`)."""


def read_consensus(runtime: Runtime) -> Consensus:
    context = runtime.context
    return consensus_state(
        runtime.refresh_facts(dict.fromkeys(context.topology.voters, (member_status_fact(context),))), context
    )


def read_consensus_and_disks(runtime: Runtime) -> Consensus:
    """Like `read_consensus`, but a member's full disk counts as its `log_failure`."""
    context = runtime.context
    queries = consensus_store(context).status_and_disk_facts()
    return consensus_state(runtime.refresh_facts(dict.fromkeys(context.topology.voters, queries)), context)


def remove_member(runtime: Runtime, address: str) -> Consensus:
    """Remove `address` ("address:port") and return the members' status afterwards.

    Raises `Refused` if it must not be removed, and `NotConverged` if a member still lists it at the timeout.
    """
    seen = read_consensus(runtime)
    if why := seen.why_not_remove(address):
        raise Refused(
            f"cannot remove {address}: {why}", hint="kbpg consensus status shows all members side by side"
        )
    return request_member_removal(runtime, address)


def request_member_removal(runtime: Runtime, address: str) -> Consensus:
    """Like `remove_member`, without its checks. It succeeds at once if `address` is not a member."""
    for _ in Poll(REMOVAL_TIMEOUT, POLL_INTERVAL):
        seen = read_consensus(runtime)
        if not (listing := seen.hosts_listing(address)):
            return seen
        response = _request_removal(runtime, seen, address)
    seen = read_consensus(runtime)  # the last request may have succeeded
    if not (listing := seen.hosts_listing(address)):
        return seen
    raise NotConverged(
        f"{address} is still listed as a member of {seen.title} by {', '.join(listing)}",
        detail=[f"last response to the removal request: {response}"],
    )


def take_leadership_from(runtime: Runtime, replica: str) -> None:
    """Make another member the Raft leader, since a leader cannot remove itself. Raises `NotConverged`.

    pysyncobj cannot transfer the leadership, so the replica's Patroni is frozen until another member stands for
    election.
    """
    for _ in runtime.poll(LEADERSHIP_TIMEOUT, each=[replica]):
        states = {name: status.state for name, status in read_consensus(runtime).responding_members.items()}
        if states.get(replica) == "leader":
            runtime.hosts[replica].run(
                ["docker", "exec", PATRONI, "sh", "-c", _FREEZE, "freeze", ELECTION_SECONDS]
            )
        elif "leader" in states.values():
            return
    raise NotConverged(f"{replica} is still the Raft leader", hint="run the same command again")


def _request_removal(runtime: Runtime, seen: Consensus, address: str) -> str:
    """Send the removal to a member with a quorum, preferably the leader, and return its response."""
    leaders = [
        name for name in seen.hosts_with_quorum_and_leader if seen.responding_members[name].state == "leader"
    ]
    names = leaders or seen.hosts_with_quorum_and_leader
    if not names:
        return "no member has a quorum"
    try:
        return consensus_store(runtime.context).request_removal(runtime.hosts[names[0]], address)
    except NotKnown as silence:
        return silence.reason
