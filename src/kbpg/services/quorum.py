"""The members of a consensus store, and whether they have a quorum. This is the same for Raft and for etcd."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from kbpg.engine.facts import CallFact
from kbpg.inventory.external_etcd import EXTERNAL_ETCD


@dataclass(frozen=True)
class ConsensusMember:
    """One member's view of the consensus store.

    `address`, `leader` and the keys of `partners` are "address:port" as the member reports them; `partners` maps
    each to whether it is connected. `state` is follower, candidate or leader. `alarms` are etcd's.

    With an external etcd, a db host is only a client and has no partners. `endpoints` then maps each "address:port"
    to why this host cannot use it, or to "".
    """

    leader: str | None
    has_quorum: bool
    term: int
    commit_index: int
    log_length: int
    partners: dict[str, bool]
    address: str = ""
    state: str = ""
    alarms: tuple[str, ...] = ()
    endpoints: Mapping[str, str] = field(default_factory=dict)
    has_keys: bool | None = None
    """Whether a primary has written Patroni's configuration to the store; None if the member does not report it."""

    @property
    def endpoint_errors(self) -> list[str]:
        return [f"{address}: {error}" for address, error in self.endpoints.items() if error]

    @property
    def has_leader(self) -> bool:
        """An external etcd's leader is not known, but a write proves that there is one."""
        return self.has_quorum if self.endpoints else self.leader is not None

    @property
    def member_count(self) -> int:
        """Return the number of members, according to this one."""
        return len(self.partners) + 1

    @property
    def disconnected_partners(self) -> tuple[str, ...]:
        return tuple(partner for partner, connected in self.partners.items() if not connected)


@dataclass(frozen=True)
class MemberFact(CallFact[ConsensusMember]):
    """The status of the host's own member.

    `settling` overrides the seconds for which a disconnected partner may reconnect, for callers that only display
    the status and do not act on it.
    """

    settling: float | None = field(default=None, kw_only=True)
    live = True


@dataclass(frozen=True)
class Consensus:
    """The views of all members.

    `members` has the inventory's addresses ("address:port") by host name. `seen` has the status of each host's
    member, or the reason why it is unknown. `title` names the store in messages. If it is `external`, the db hosts
    are only its clients.
    """

    members: Mapping[str, str]
    seen: Mapping[str, ConsensusMember | str]
    title: str = "Raft"
    external: bool = False

    @property
    def responding_members(self) -> dict[str, ConsensusMember]:
        """Return the statuses of the members that responded, by host name."""
        return {name: status for name, status in self.seen.items() if isinstance(status, ConsensusMember)}

    @property
    def hosts_with_quorum(self) -> list[str]:
        """Return the hosts whose member reports a quorum, unless its leader reports none.

        A member that lost its log counts only its configured partners until a leader tells it about the others. With
        ghost members, it may therefore report a quorum for a few seconds while the leader knows that there is none.
        """
        answering = self.responding_members
        without = {self.members[name] for name, status in answering.items() if not status.has_quorum}
        return [n for n, status in answering.items() if status.has_quorum and status.leader not in without]

    @property
    def hosts_with_quorum_and_leader(self) -> list[str]:
        """Return the `hosts_with_quorum` whose member knows a leader."""
        return [name for name in self.hosts_with_quorum if self.responding_members[name].has_leader]

    @property
    def members_not_in_inventory(self) -> dict[str, list[str]]:
        """Return the members that are not in the inventory, each with the hosts that still count it."""
        known, found = set(self.members.values()), dict[str, list[str]]()
        for name, status in self.responding_members.items():
            for partner in status.partners:
                if partner not in known:
                    found.setdefault(partner, []).append(name)
        return found

    @property
    def connectivity_problems(self) -> list[str]:
        """Return one line for each unresponsive member, and for each partner that a member cannot reach."""
        silent = [f"{name}: {why}" for name, why in self.seen.items() if isinstance(why, str)]
        found = self.responding_members.items()
        silent += [
            f"{name} cannot use etcd at {error}"
            for name, status in found
            if not status.has_quorum
            for error in status.endpoint_errors
        ]
        return silent + [
            f"{name} cannot reach {partner}"
            for name, status in found
            for partner in status.disconnected_partners
        ]

    @property
    def is_healthy(self) -> bool:
        """Return whether all members respond, reach each other, agree on the leader, and count no ghost member."""
        statuses = list(self.responding_members.values())
        whole = len(statuses) == len(self.members) and not any(s.disconnected_partners for s in statuses)
        if self.external:
            return whole and not any(s.endpoint_errors for s in statuses)
        sizes = {s.member_count for s in statuses} == {len(self.members)}
        return (
            whole
            and sizes
            and len({s.leader for s in statuses}) == 1
            and len(self.hosts_with_quorum_and_leader) == len(statuses)
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "store": EXTERNAL_ETCD if self.external else self.title.lower(),
            "healthy": self.is_healthy,
            "quorum": bool(self.hosts_with_quorum_and_leader),
            "ghosts": self.members_not_in_inventory,
            "members": [self._member_json(name, address) for name, address in self.members.items()],
        }

    def _member_json(self, name: str, address: str) -> dict[str, Any]:
        status = self.seen.get(name, "was not asked")
        if isinstance(status, str):
            return {"host": name, "address": address, "error": status}
        if self.external:
            errors = {endpoint: error or None for endpoint, error in status.endpoints.items()}
            return {"host": name, "quorum": status.has_quorum, "endpoint_errors": errors}
        return {
            "host": name,
            "address": address,
            "state": status.state,
            "leader": status.leader,
            "quorum": status.has_quorum,
            "term": status.term,
            "commit_index": status.commit_index,
            "log_length": status.log_length,
            "partners": status.partners,
        }


def keeps_quorum_without(status: ConsensusMember, address: str) -> bool:
    """Return whether, in this member's view, the store keeps its quorum while `address` is down.

    A quorum is more than half of all members that it counts, including ghosts.
    """
    if status.endpoints:
        return status.has_quorum
    connected = [partner for partner, up in status.partners.items() if up and partner != address]
    present = len(connected) + (status.address != address)
    return present > status.member_count / 2


def removal_refusal_reason(seen: Consensus, address: str) -> str | None:
    """Return why `address` must not be removed, or None.

    A responding member that is in the inventory would add itself again at once. An unresponsive one that is in the
    inventory counts towards the quorum on purpose.
    """
    if seen.external:
        return "kbpg does not manage the members of an external etcd"
    if not seen.hosts_with_quorum_and_leader:
        return f"{seen.title} has no quorum, which is required to change its members"
    host = next((name for name, wanted in seen.members.items() if wanted == address), None)
    if host and host in seen.responding_members:
        return f"{address} is {host}, which is in the inventory and is responding"
    counted = [name for name, status in seen.responding_members.items() if address in status.partners]
    if not counted:
        return f"{address} is not a member of {seen.title}"
    return None
