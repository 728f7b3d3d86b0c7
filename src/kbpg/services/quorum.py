"""The members of a consensus store, and their quorum. `external_etcd.py` overrides what differs there."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from kbpg.engine.facts import CallFact
from kbpg.inventory.consensus import STORE_PROFILES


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
    log_failure: str = ""
    """Why it does not store the log, or does not keep up with it, although it may be connected."""

    @property
    def endpoint_errors(self) -> list[str]:
        return [f"{address}: {error}" for address, error in self.endpoints.items() if error]

    @property
    def has_leader(self) -> bool:
        return self.leader is not None

    @property
    def member_count(self) -> int:
        return len(self.partners) + 1

    @property
    def disconnected_partners(self) -> tuple[str, ...]:
        return tuple(partner for partner, connected in self.partners.items() if not connected)

    def keeps_quorum_without(self, address: str, others: Iterable[ConsensusMember] = ()) -> bool:
        """Return whether, in this member's view, the store keeps its quorum while `address` is down.

        A quorum is more than half of all members that it counts, including ghosts. Those of `others` that have a
        `log_failure` do not contribute to it.
        """
        connected = {self.address, *(partner for partner, up in self.partners.items() if up)}
        failing = {each.address for each in others if each.log_failure}
        return len(connected - failing - {address}) > self.member_count / 2

    def describe(self, peers: int) -> str:
        """`peers` is the number of partners that it should have."""
        return (
            f"quorum {'yes' if self.has_quorum else 'no'}, {sum(self.partners.values())} of {peers} peers, "
            f"leader {self.leader}, term {self.term}, commit index {self.commit_index}"
        )


@dataclass(frozen=True)
class MemberFact(CallFact[ConsensusMember]):
    """The status of the host's own member.

    `settling` overrides the seconds for which a disconnected partner may reconnect, for callers that only display
    the status and do not act on it.
    """

    settling: float | None = field(default=None, kw_only=True)
    live = True


@dataclass(frozen=True)
class ConsensusSummary:
    """The consensus `store` as seen by its leader, or else by the member with the highest term.

    `members` counts all members, `connected` that member and those it is connected to. `missing` names the rest, by
    host name, or by "address:port" if not in the inventory. `isolated` are the hosts that report having no quorum.
    """

    leader: str | None
    quorum: bool
    term: int
    members: int
    connected: int
    missing: tuple[str, ...] = ()
    isolated: tuple[str, ...] = ()
    store: str = "raft"

    failover_needs: ClassVar[str] = "a majority of the db hosts. Start those that are down."

    @property
    def title(self) -> str:
        return STORE_PROFILES[self.store].title

    def describe(self) -> str:
        leader = f"leader {self.leader}" if self.leader else "no leader"
        quorum = "quorum" if self.quorum else "no quorum"
        return f"{leader}, {quorum}, {self.connected} of {self.members} members connected, term {self.term}"


@dataclass(frozen=True)
class Consensus:
    """The views of all members.

    `members` has the inventory's addresses ("address:port") by host name. `seen` has the status of each host's
    member, or the reason why it is unknown.
    """

    members: Mapping[str, str]
    seen: Mapping[str, ConsensusMember | str]
    store: str = "raft"

    @property
    def title(self) -> str:
        return STORE_PROFILES[self.store].title

    @property
    def responding_members(self) -> dict[str, ConsensusMember]:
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
        return [name for name in self.hosts_with_quorum if self.responding_members[name].has_leader]

    @property
    def members_not_in_inventory(self) -> dict[str, list[str]]:
        """Return the members that are not in the inventory, each with the hosts that still count it."""
        known = set(self.members.values())
        found = dict[str, list[str]]()
        for name, status in self.responding_members.items():
            for partner in status.partners:
                if partner not in known:
                    found.setdefault(partner, []).append(name)
        return found

    @property
    def connectivity_problems(self) -> list[str]:
        """Return one line for each unresponsive member, and for each partner that a member cannot reach."""
        unresponsive = [f"{name}: {why}" for name, why in self.seen.items() if isinstance(why, str)]
        found = self.responding_members.items()
        unresponsive += [
            f"{name} cannot use etcd at {error}"
            for name, status in found
            if not status.has_quorum
            for error in status.endpoint_errors
        ]
        return unresponsive + [
            f"{name} cannot reach {partner}"
            for name, status in found
            for partner in status.disconnected_partners
        ]

    @property
    def log_failures(self) -> dict[str, str]:
        members = self.responding_members.items()
        return {name: status.log_failure for name, status in members if status.log_failure}

    @property
    def alarms(self) -> list[str]:
        return sorted({alarm for status in self.responding_members.values() for alarm in status.alarms})

    @property
    def is_healthy(self) -> bool:
        return self._is_connected and not self.log_failures and not self.alarms

    @property
    def _is_connected(self) -> bool:
        """Return whether all members respond, reach each other, agree on the leader, and count no ghost member."""
        statuses = list(self.responding_members.values())
        whole = len(statuses) == len(self.members) and not any(s.disconnected_partners for s in statuses)
        sizes = {s.member_count for s in statuses} == {len(self.members)}
        return (
            whole
            and sizes
            and len({s.leader for s in statuses}) == 1
            and len(self.hosts_with_quorum_and_leader) == len(statuses)
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "store": self.store,
            "healthy": self.is_healthy,
            "quorum": bool(self.hosts_with_quorum_and_leader),
            "ghosts": self.members_not_in_inventory,
            "members": [self._member_json(name, address) for name, address in self.members.items()],
        }

    def _member_json(self, name: str, address: str) -> dict[str, Any]:
        status = self.seen.get(name, "was not queried")
        if isinstance(status, str):
            return {"host": name, "address": address, "error": status}
        return {
            "host": name,
            "address": address,
            "state": status.state,
            "leader": status.leader,
            "quorum": status.has_quorum,
            "term": status.term,
            "commit_index": status.commit_index,
            "log_length": status.log_length,
            "log_failure": status.log_failure or None,
            "partners": status.partners,
        }

    def summarize(self) -> ConsensusSummary:
        """At least one member must have responded."""
        statuses, quorate = self.responding_members, self.hosts_with_quorum
        hosts = {address: name for name, address in self.members.items()}
        newest = max(statuses.items(), key=lambda each: (each[0] in quorate, each[1].term))[1]
        leader = hosts.get(newest.leader or "", newest.leader)
        view = statuses.get(leader or "", newest)
        return ConsensusSummary(
            leader,
            bool(quorate),
            newest.term,
            view.member_count,
            1 + sum(view.partners.values()),
            tuple(hosts.get(each, each) for each in view.disconnected_partners),
            tuple(name for name in statuses if name not in quorate),
            self.store,
        )

    def table(self) -> Iterator[tuple[str, ...]]:
        """Yield the headings and the rows of `kbpg consensus status`."""
        yield "member", "address", "state", "leader", "quorum", "term", "commit", "log", "partners"
        for name, address in self.members.items():
            status = self.seen.get(name, "not queried")
            if isinstance(status, str):
                yield name, address, "no response", *["-"] * 5, status
                continue
            partners = " ".join(
                f"{partner}{'' if up else ' (disconnected)'}"
                for partner, up in sorted(status.partners.items())
            )
            quorum = "yes" if status.has_quorum else "no"
            numbers = (str(status.term), str(status.commit_index), str(status.log_length or "-"))
            yield name, address, status.state, status.leader or "none", quorum, *numbers, partners or "none"

    @property
    def verdict(self) -> str:
        found = self.responding_members
        if not self.hosts_with_quorum_and_leader:
            mistaken = [name for name, status in found.items() if status.has_quorum and status.leader]
            why = f" (the leader reported by {', '.join(mistaken)} has no quorum)" if mistaken else ""
            return f"no quorum: writes are not possible{why}"
        if self.is_healthy:
            return "all members agree"
        down = [name for name in self.members if name not in found]
        cut_off = {partner for status in found.values() for partner in status.disconnected_partners}
        parts = [f"no response from {', '.join(down)}"] if down else []
        parts += [f"some members are not connected to {', '.join(sorted(cut_off))}"] if cut_off else []
        parts += [f"{name} does not store the log: {why}" for name, why in self.log_failures.items()]
        parts += [f"{self.title} has raised the alarm {', '.join(self.alarms)}"] if self.alarms else []
        return f"degraded: {'; '.join(parts) or 'the members disagree about the member list'}"

    def why_not_remove(self, address: str) -> str | None:
        """Return why `address` must not be removed, or None.

        A responding member that is in the inventory would add itself again at once. An unresponsive one that is in
        the inventory counts towards the quorum on purpose.
        """
        if not self.hosts_with_quorum_and_leader:
            return f"{self.title} has no quorum, which is required to change its members"
        host = next(
            (name for name, member_address in self.members.items() if member_address == address), None
        )
        if host and host in self.responding_members:
            return f"{address} is {host}, which is in the inventory and is responding"
        if not self.hosts_listing(address):
            return f"{address} is not a member of {self.title}"
        return None

    def hosts_listing(self, address: str) -> list[str]:
        """Return the hosts whose member has `address` as a partner."""
        return [name for name, status in self.responding_members.items() if address in status.partners]
