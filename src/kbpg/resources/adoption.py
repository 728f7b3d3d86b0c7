"""A cluster that kbpg did not start: what it runs with, whether it is provably this one, and taking it over."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from kbpg.cluster.patroni_change import configure
from kbpg.credentials import scram
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Impact, Resource, Site, Want
from kbpg.errors import NotConverged, Refused
from kbpg.inventory.document import is_patroni_4
from kbpg.inventory.services import SMALLEST_TTL
from kbpg.resources.files import DataDirectoryFact, ListingFact
from kbpg.resources.identity import NOT_RECORDED, Claimed, adopting
from kbpg.resources.rolling import OneNodeAtATime
from kbpg.services.data_directory import DataFact
from kbpg.services.docker import LABEL_SPEC, ContainersFact
from kbpg.services.layout import OWNER, PATRONI, REPLICATION_USER, USER, layout
from kbpg.services.patroni import (
    ConfigFact,
    NodeFact,
    StreamingReplica,
    leader_of,
    streaming_of,
    synchronous_mode,
)
from kbpg.services.raft import RaftFact
from kbpg.services.sql_facts import RolesFact, RowsFact

# --- Whether a cluster that kbpg did not start is provably the one of the inventory and the credentials: pure ---
# Nothing is taken on trust from one side: the running leader names the system, every data directory must hold that
# system, every member must have the inventory's name and address, and the passwords must be those in use.


PASSWORD_METHODS = frozenset({"scram-sha-256", "md5", "password", "trust"})
"""What pg_hba.conf may say for a SCRAM verifier to be accepted (PostgreSQL's documentation, auth-password)."""
_HBA = (
    "select type, database, user_name, address, netmask, auth_method from pg_catalog.pg_hba_file_rules"
    " where error is null order by line_number"
)

T = TypeVar("T")


@dataclass(frozen=True)
class Proof:
    """What is known of a cluster, read for one purpose: is it ours to take over? Nothing is asked here."""

    context: Context
    facts: Facts

    # --- the questions -------------------------------------------------------------------------------

    @property
    def _node(self) -> NodeFact:
        return NodeFact(self.context.inventory.ports.patroni)

    @property
    def _raft(self) -> RaftFact:
        return RaftFact(self.context.inventory.ports.raft, self.context.credentials.raft_password)

    @property
    def _roles(self) -> RolesFact:
        return RolesFact(self.context.superuser())

    @property
    def _hba(self) -> RowsFact:
        return RowsFact(self.context.superuser(), "who may connect", _HBA)

    @property
    def _where(self) -> RowsFact:
        query = "select setting from pg_catalog.pg_settings where name = 'data_directory'"
        return RowsFact(self.context.superuser(), "data directory", query)

    @property
    def _raft_files(self) -> ListingFact:
        return ListingFact(layout(self.context).raft)

    @property
    def _owner(self) -> DataDirectoryFact:
        return DataDirectoryFact(self._pgdata, USER)

    @property
    def _mount(self) -> str:
        return layout(self.context).data

    @property
    def _pgdata(self) -> str:
        return layout(self.context).pgdata

    def questions(self) -> Sequence[Fact[object]]:
        """Return what every db host has to be asked."""
        return (
            self._node,
            self._raft,
            self._roles,
            self._hba,
            self._where,
            self._raft_files,
            self._owner,
            DataFact(self._mount),
            ContainersFact((PATRONI,)),
        )

    # --- the doubts ----------------------------------------------------------------------------------

    @property
    def led(self) -> bool:
        """Return whether some node leads."""
        return any(
            (node := self.facts.known(self._node, name)) and node.leads for name in self.context.db_names
        )

    def doubts(self, host: str) -> list[str]:
        """Return why this db host and its cluster are not taken over; nothing where all is proven.

        What was not asked is no doubt: only a run that adopts asks for everything.
        """
        try:
            leader = leader_of(self.facts, self._node, self.context.db_names)
        except NotKnown as reason:
            return [f"no node that can be asked leads it: {reason.reason}"]
        return [*self._of_host(host, leader), *self._of_cluster(leader)]

    def _known(self, fact: Fact[T], host: str) -> tuple[T | None, str]:
        """Return the answer, or why there is none; neither where nobody asked."""
        try:
            return self.facts.get(fact, host), ""
        except NotKnown as reason:
            return None, "" if reason.reason == "was not asked" else reason.reason

    def _of_host(self, host: str, leader: str) -> Iterator[str]:
        yield from self._of_data(host, leader)
        yield from self._of_container(host)
        node = self.facts.known(self._node, host)
        cluster = self.context.inventory.cluster.name
        if node is None:
            yield "Patroni does not answer here"
        elif node.scope != cluster:
            yield f"Patroni's scope is {node.scope or 'not told'}, and cluster.name is {cluster}"
        elif node.name != host:
            yield f"Patroni calls this node {node.name or 'nothing'}, and the inventory {host}"

    def _of_data(self, host: str, leader: str) -> Iterator[str]:
        data, why = self._known(DataFact(self._mount), host)
        mine = data.system_identifier if data else ""
        lead = self.facts.get(self._node, leader).system_identifier
        if why or (data and mine != lead):
            yield f"{leader} leads the system {lead}, and the data here is of {why or mine or 'no known one'}"
        owner, _ = self._known(self._owner, host)
        if owner and (owner.owner != OWNER or owner.stranger):
            yield (
                f"the data belongs to {owner.owner}: wanted {OWNER}, as in kbpg's image; "
                "change it with that node stopped"
            )

    def _of_container(self, host: str) -> Iterator[str]:
        found = (self.facts.known(ContainersFact((PATRONI,)), host) or {}).get(PATRONI)
        if found is None:
            yield f"no container is called {PATRONI}; `docker rename NAME {PATRONI}` restarts nothing"
            return
        if (status := found.get("State", {}).get("Status")) != "running":
            yield f"its container {PATRONI} is {status}"
        if (network := found.get("HostConfig", {}).get("NetworkMode")) != "host":
            yield f"its container {PATRONI} has the network `{network}`: wanted the host's"
        yield from self._of_mounts(host, found)

    def _of_mounts(self, host: str, container: Mapping[str, Any]) -> Iterator[str]:
        """Tell whether what runs is what lies here: an old copy has the same identifier."""
        if not any(covers(source, self._mount) for source in sources(container)):
            yield f"its container {PATRONI} does not mount {self._mount}"
            return
        rows, why = self._known(self._where, host)
        inside = str(rows[0][0]) if rows else ""
        if why or (rows and on_host(container, inside) != self._pgdata):
            yield f"its PostgreSQL runs on {why or on_host(container, inside) or inside}: wanted {self._pgdata}"
        files, raft = self.facts.known(self._raft_files, host), self._raft_files.path
        if files and not any(covers(source, raft) for source in sources(container)):
            yield f"there are files in {raft}, and its container does not use them: move them away"

    def _of_cluster(self, leader: str) -> Iterator[str]:
        streaming = streaming_of(self.facts, self._node, leader, self.context.db_names)
        for name in self.context.db_names:
            if name != leader and name not in streaming:
                yield f"{name} does not stream from {leader}, which leads"
        yield from self._of_roles(leader, streaming)
        for name in self.context.db_names:
            yield from self._of_raft(name)

    def _of_roles(self, leader: str, streaming: Mapping[str, StreamingReplica]) -> Iterator[str]:
        credentials = self.context.credentials
        roles, why = self._known(self._roles, leader)
        if roles is None:
            if why:
                yield f"{leader} does not let {credentials.superuser} in with the credentials file's password: {why}"
            return
        if not roles.get(credentials.superuser, {}).get("superuser"):
            yield f"{credentials.superuser} is no superuser"
        app = roles.get(credentials.app_user)
        if app and app["verifier"] and not scram.matches(app["verifier"], credentials.app_password):
            yield f"POSTGRES_APP_PASS of the credentials file is not {credentials.app_user}'s password"
        old = [n for n, r in roles.items() if r["login"] and str(r["verifier"] or "").startswith("md5")]
        if old:
            yield f"{', '.join(old)}: their passwords are stored as MD5, and kbpg's nodes take SCRAM-SHA-256 alone"
        yield from self._of_replication(leader, streaming)

    def _of_replication(self, leader: str, streaming: Mapping[str, StreamingReplica]) -> Iterator[str]:
        """Tell whether kbpg's own replication user, which the first new replica is, would be let in by the leader."""
        rules, _ = self._known(self._hba, leader)
        if rules is None or {each.user for each in streaming.values()} == {REPLICATION_USER}:
            return
        for host in self.context.inventory.db:
            if host.name != leader and not lets_in(rules, "replication", REPLICATION_USER, str(host.address)):
                line = f"host replication {REPLICATION_USER} {host.address}/32 scram-sha-256"
                yield f"pg_hba.conf of {leader} has no line such as `{line}`"

    def _of_raft(self, name: str) -> Iterator[str]:
        inventory = self.context.inventory
        status, why = self._known(self._raft, name)
        if status is None:
            if why:
                yield f"{name}: {why} (the credentials file's RAFT_PASS has to be the one in use)"
            return
        members = {f"{host.address}:{inventory.ports.raft}" for host in inventory.db}
        found = {status.address, *status.partners}
        if found != members:
            listed = " ".join(sorted(found))
            yield f"{name}: the members of Raft are {listed}: wanted {' '.join(sorted(members))}"
        elif not status.has_quorum or status.away:
            yield f"{name}: Raft is not whole: kbpg raft status"


def sources(container: Mapping[str, Any]) -> list[str]:
    """Return the host's directories that a container has, however they were mounted."""
    mounts = [str(mount.get("Source") or "") for mount in container.get("Mounts") or ()]
    binds = [str(bind).split(":")[0] for bind in (container.get("HostConfig") or {}).get("Binds") or ()]
    return [source for source in dict.fromkeys([*mounts, *binds]) if source]


def on_host(container: Mapping[str, Any], path: str) -> str:
    """Return where a path of the container is on the host, "" where it is in no mount."""
    pairs = [
        (str(each.get("Destination") or ""), str(each.get("Source") or ""))
        for each in container.get("Mounts") or ()
    ]
    binds = (container.get("HostConfig") or {}).get("Binds") or ()
    pairs += [(parts[1], parts[0]) for bind in binds if len(parts := str(bind).split(":")) > 1]
    inside = [(target, source) for target, source in pairs if target and covers(target, path)]
    if not inside:
        return ""
    target, source = max(inside, key=lambda pair: len(pair[0]))
    return source.rstrip("/") + path[len(target.rstrip("/")) :]


def covers(source: str, path: str) -> bool:
    """Return whether `path` is in the directory `source`."""
    return path == source or path.startswith(f"{source.rstrip('/')}/")


def lets_in(rules: Sequence[Sequence[Any]], database: str, user: str, address: str) -> bool:
    """Return whether the first rule of pg_hba.conf that fits takes a password; names of groups never fit.

    `rules` are rows of pg_hba_file_rules: type, databases, users, address, netmask, method.
    """
    for kind, databases, users, net, mask, method in rules:
        named = database in databases or (database != "replication" and "all" in databases)
        if (
            kind in ("host", "hostnossl")
            and named
            and ("all" in users or user in users)
            and _in(address, net, mask)
        ):
            return method in PASSWORD_METHODS
    return False


def _in(address: str, net: str | None, mask: str | None) -> bool:
    if net == "all":
        return True
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(f"{net}/{mask}", strict=False)
    except ValueError:
        return False  # a host's name, `samenet`: not followed


# --- Taking a proven cluster over: what is so before its containers are replaced, and how that is done ---


OWN = frozenset({"patroni.yml", "secrets.yml", "bootstrap.yml"})
"""What kbpg writes for Patroni; it reads every *.yml of its directory."""
SYNCHRONOUS_DEADLINE = 60.0
"""Seconds until a replica is synchronous: one of Patroni's loops, 10 s by default, and its reload."""
_COLLATIONS = (
    "select coalesce(string_agg(datname, ', ' order by datname), '') from pg_catalog.pg_database where datallowconn"
    " and datcollversion is distinct from pg_catalog.pg_database_collation_actual_version(oid)"
)


class Adopted(Claimed):
    """The host's record names the cluster and the system that the leader leads, and the data here is of it."""

    id = "identity:adopted"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._node, self._hosts = NodeFact(context.inventory.ports.patroni), context.db_names
        self._data = DataFact(layout(context).data)

    def asks(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        """Ask for the record and the data here, and every node for itself."""
        yield place, self._fact
        yield place, self._data
        yield from ((host, self._node) for host in self._hosts)

    def want(self, facts: Facts) -> Want:
        """Return the cluster's name and the leader's system identifier. Raises `NotKnown` without a leader."""
        leader = leader_of(facts, self._node, self._hosts)
        identifier = facts.get(self._node, leader).system_identifier
        if not identifier:
            raise NotKnown(f"{leader} does not tell its system identifier")
        return {"cluster": self._name, "system_identifier": identifier}

    def have(self, facts: Facts) -> Want:
        """Return what is recorded."""
        record = self._read(facts)
        if "cluster" not in record:
            return ABSENT
        identifier = str(record.get("system_identifier") or NOT_RECORDED)
        return {"cluster": str(record["cluster"]), "system_identifier": identifier}

    def fix(self, site: Site, change: Change) -> None:
        """Write the record. Raises `Refused` where another one stands, or the data here is of another system."""
        if change.have is not ABSENT and set(change.names()) != {"system_identifier"}:
            raise Refused(f"this host belongs to another cluster: {'; '.join(change.lines())}")
        if isinstance(change.have, Mapping) and change.have["system_identifier"] != NOT_RECORDED:
            raise Refused(f"this host belongs to another system: {'; '.join(change.lines())}")
        asked: dict[str, tuple[Fact[object], ...]] = dict.fromkeys(self._hosts, (self._node,))
        facts = site.look(asked | {site.place: (self._data, self._node)})
        wanted = self.want(facts)
        assert isinstance(wanted, Mapping)  # noqa: S101 (`want` above)
        here, identifier = facts.get(self._data), str(wanted["system_identifier"])
        if here.present and here.system_identifier != identifier:
            raise Refused(f"the data here is of the system {here.system_identifier}, and not of {identifier}")
        self._write(site, identifier, adopting=True)


class AdoptionDone(Claimed):
    """The record no longer says that this cluster is being taken over: all of its nodes are."""

    id = "identity:adoption done"

    def want(self, facts: Facts) -> Want:
        """Return that it is over."""
        return {"being adopted": False}

    def have(self, facts: Facts) -> Want:
        """Return what the record says."""
        return {"being adopted": adopting(self._read(facts))}

    def fix(self, site: Site, change: Change) -> None:
        """Write the record without it."""
        self._write(site, str(self._read(site.facts)["system_identifier"]))


class KeptAside(Resource):
    """What a container was started with is kept, and Patroni's directory holds no file but kbpg's.

    Kept are `docker inspect` of the container and a copy of the directory, in `kbpg/before-adoption`: with them the
    old container can be started again.
    """

    id = "adoption:kept aside"

    def __init__(self, context: Context, container: str, directory: str) -> None:
        self._kept = f"{layout(context).own}/before-adoption"
        self._container, self._directory = container, directory
        self._last = f"{container}.json"  # written last: without it a copy may have been cut off
        self._containers, self._there, self._files = (
            ContainersFact((container,)),
            ListingFact(self._kept),
            ListingFact(directory),
        )
        self.facts = (self._containers, self._there, self._files)

    def _own(self, facts: Facts) -> bool:
        found = facts.get(self._containers).get(self._container)
        return found is None or LABEL_SPEC in (found["Config"].get("Labels") or {})

    def want(self, facts: Facts) -> Want:
        """Return that there is nothing to keep, or that it is kept."""
        return {"kept": True, "files of others": "none"}

    def have(self, facts: Facts) -> Want:
        """Return what is left to be done."""
        if self._own(facts):
            return self.want(facts)
        others = {name for name in facts.get(self._files) if name.endswith((".yml", ".yaml"))} - OWN
        return {
            "kept": self._last in facts.get(self._there),
            "files of others": ", ".join(sorted(others)) or "none",
        }

    def fix(self, site: Site, change: Change) -> None:
        """Copy, then take the files of others away. Raises `HostError`, and then nothing was taken away."""
        host = site.host
        if "kept" in change.names():
            host.run(["install", "-d", "-m", "0700", self._kept])
            shown = host.run(["docker", "inspect", self._container]).stdout
            if site.facts.get(self._files):
                host.run(["cp", "-a", self._directory, f"{self._kept}/"])
            host.write(f"{self._kept}/{self._last}", shown.encode(), owner="0:0", mode=0o600)
            site.say(f"{site.place}: what {self._container} was started with is kept in {self._kept}")
        others = {n for n in site.facts.get(self._files) if n.endswith((".yml", ".yaml"))} - OWN
        if others:
            host.run(["rm", "-f", *(f"{self._directory}/{name}" for name in sorted(others))])


class HandoverFirst(Resource):
    """What a handover needs is so before any node is replaced: a synchronous standby, and Patroni's timers.

    Patroni acts in its loop, by default every 10 s; with a loop of 2 s writes through HAProxy stopped for 4.3 s
    (measured, on a cluster made by hand). Nothing else of the old dynamic configuration is changed yet.
    """

    id = "adoption:handover"

    def __init__(self, context: Context) -> None:
        ports, timers = context.inventory.ports, context.inventory.timers
        self._context = context
        self._node, self._config = NodeFact(ports.patroni), ConfigFact(ports.patroni)
        self._timers = {
            "loop_wait": timers.loop_wait,
            "retry_timeout": timers.retry_timeout,
            # These nodes do not have kbpg's image yet
            "ttl": max(timers.ttl, SMALLEST_TTL),
        }
        self._synchronous = context.inventory.cluster.synchronous != "off"
        self.facts = (self._node, self._config)

    def want(self, facts: Facts) -> Want:
        """Return the timers, and that some mode is on where the inventory wants one."""
        return {**self._timers, **({"synchronous": True} if self._synchronous else {})}

    def have(self, facts: Facts) -> Want:
        """Return what the leader says."""
        config = facts.get(self._config, leader_of(facts, self._node, self._context.db_names))
        found: dict[str, int | bool] = {key: int(config.get(key, 0)) for key in self._timers}
        mode = str(config.get("synchronous_mode", False)).lower()
        return {**found, **({"synchronous": mode in ("true", "on", "quorum")} if self._synchronous else {})}

    def fix(self, site: Site, change: Change) -> None:
        """Change it, as the version of the leader that runs knows it, and wait for a replica to be synchronous."""
        leader = leader_of(site.facts, self._node, self._context.db_names)
        body: dict[str, object] = dict(self._timers)
        if "synchronous" in change.names():
            new = is_patroni_4(site.facts.get(self._node, leader).version)
            body["synchronous_mode"] = synchronous_mode(self._context.inventory) if new else True
        configure(site, leader, body)
        if not self._synchronous:
            return
        for _ in site.poll(SYNCHRONOUS_DEADLINE, each=[leader]):
            if self._acknowledged(site, leader):
                return
        raise NotConverged(f"no replica of {leader} is synchronous after {SYNCHRONOUS_DEADLINE:g} s")

    def _acknowledged(self, site: Site, leader: str) -> bool:
        """Return whether commits wait for a replica."""
        found = streaming_of(site.look({leader: (self._node,)}), self._node, leader, self._context.db_names)
        return any(each.sync_state in ("sync", "quorum") for each in found.values())


class AdoptionOrder(OneNodeAtATime):
    """One node at a time, the leader last; after each, kbpg's image must read the data as the old one did."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._collations = RowsFact(context.superuser(), "collations", _COLLATIONS)
        self._known = context.inventory.versions.postgresql >= 15  # datcollversion is new in 15

    def after(self, site: Site, impact: Impact) -> None:
        """After the cluster is whole again: its text indexes are sorted as the C library of the image sorts.

        Raises `NotConverged` where they are not: the leader, which would write to them, is not replaced then.
        """
        super().after(site, impact)
        if impact < Impact.RESTART or not self._known:
            return
        ((databases,),) = site.look({site.place: (self._collations,)}).get(self._collations, site.place)
        if databases:
            raise NotConverged(
                f"text of {databases} was sorted by another version of the C library than {site.place} has now: "
                "its indexes may miss rows",
                detail=("no other node is replaced; this replica streams, and serves no writes",),
                hint="docs/adopting.md, section `Collations`",
            )
