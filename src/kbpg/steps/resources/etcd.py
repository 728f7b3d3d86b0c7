"""The members of etcd, and its users. See docs/adr/0033-etcd.md."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from kbpg.cluster.node_progress import ContainerProgress
from kbpg.common.errors import NotConverged, Refused
from kbpg.credentials.model import generate_password
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, FactsByHost, NotKnown
from kbpg.engine.model import (
    ABSENT,
    Absent,
    Change,
    Impact,
    ParallelRollout,
    Requirement,
    Resource,
    Runtime,
    Want,
)
from kbpg.services import etcd
from kbpg.services.consensus import (
    NEW_CLUSTER_FLAG,
    Etcd,
    consensus_state,
    member_addresses,
    member_status_fact,
)
from kbpg.services.docker import ETCD_CONTAINER
from kbpg.services.files import FileFact
from kbpg.services.layout import ETCD, OWNER, host_paths
from kbpg.services.machine import DiskFact
from kbpg.services.quorum import ConsensusMember
from kbpg.steps.resources.container import BackgroundContainer, ContainerConfiguration, ContainerSpec

DEADLINE = 30.0
"""Seconds for a member to start, for an election, or for a learner to catch up."""
MAX_RESTARTS = 3
NO_QUORUM_HINT = "bring the other db hosts back or, if they are lost and powered off: kbpg consensus rebuild"
PEERS_FILE, JOIN_FLAG = "peers", "join-cluster"
"""Files in `Layout.etcd_data_dir`, which templates/etcd/start.sh reads."""


class EtcdMembership:
    """The queries that show which db hosts have etcd's data, and which of them the quorum counts."""

    def __init__(self, context: Context) -> None:
        self.addresses = member_addresses(context)
        self.status = member_status_fact(context)
        self._store = Etcd(context)
        self._files = self._store.data_fact()
        self._disk = DiskFact(self._store.data_directory)
        self.facts: tuple[Fact[object], ...] = (self.status, self._files)

    @property
    def everywhere(self) -> FactsByHost:
        return dict.fromkeys(self.addresses, self.facts)

    def has_data(self, facts: Facts, host: str) -> bool:
        """Raises `NotKnown`."""
        return facts.get(self._files, host)

    def with_quorum(self, facts: Facts) -> dict[str, ConsensusMember]:
        found = {name: facts.get_or_none(self.status, name) for name in self.addresses}
        return {name: status for name, status in found.items() if status and status.has_quorum}

    def must_join(self, facts: Facts, host: str) -> bool:
        """Return whether the host has no data, or the data of a member that was removed. Raises `NotKnown`."""
        views = self.with_quorum(facts).values()
        counted = any(self.addresses[host] in (each.address, *each.partners) for each in views)
        return not self.has_data(facts, host) or (bool(views) and not counted)

    def read_disk_fault(self, runtime: Runtime) -> str | None:
        return self._store.find_disk_fault(
            runtime.refresh_facts({runtime.place: (self._disk,)}), runtime.place
        )

    def keeps_quorum_without(self, runtime: Runtime, host: str) -> bool:
        """A member that waits for a snapshot after its start responds to its peers, and not to clients."""
        facts = runtime.refresh_facts(dict.fromkeys(self.addresses, (self.status, self._disk)))
        members = consensus_state(facts, self._store.context).responding_members
        own = members.get(host)
        if not (own and own.has_quorum):
            return False
        unresponsive = [self.addresses[n] for n in self.addresses if n in runtime.hosts and n not in members]
        own = replace(
            own, partners={each: up and each not in unresponsive for each, up in own.partners.items()}
        )
        return not own.partners or own.keeps_quorum_without(own.address, members.values())

    def await_quorum(self, runtime: Runtime, hosts: Sequence[str] = ()) -> str:
        """Return a host that has a quorum, one of `hosts` if given. Raises `NotConverged`.

        The leader is preferred, because a follower forwards the promotion of a learner without the login.
        """
        progress = ContainerProgress(runtime, hosts or self.addresses, ETCD, DEADLINE)
        for _ in runtime.poll(over=progress.has_stalled):
            found = self.with_quorum(runtime.refresh_facts(self.everywhere))
            if names := [name for name in found if not hosts or name in hosts]:
                return max(names, key=lambda name: found[name].state == "leader")
        where = f" on {', '.join(hosts)}" if hosts else ""
        raise NotConverged(f"etcd has no quorum{where} after {DEADLINE:g} s", hint=NO_QUORUM_HINT)


@contextmanager
def administer(runtime: Runtime, host: str) -> Iterator[etcd.EtcdClient]:
    """Connect as root. Raises `NotConverged` for an error within the block."""
    try:
        with etcd.connect_as_root(runtime.context, runtime.hosts[host]) as client:
            yield client
    except NotKnown as error:
        raise NotConverged(f"could not change etcd on {host}: {error.reason}", hint="kbpg diagnose") from None


def discard_member(runtime: Runtime) -> None:
    """Remove etcd's container and data from the host."""
    runtime.host.run(["docker", "rm", "--force", "--volumes", ETCD], check=False)
    directory = host_paths(runtime.context).etcd_data_dir
    runtime.host.run(
        ["rm", "-rf", *(f"{directory}/{name}" for name in ("data", NEW_CLUSTER_FLAG, JOIN_FLAG))]
    )


def write_data_file(runtime: Runtime, name: str, text: str = "") -> None:
    runtime.host.write(
        f"{host_paths(runtime.context).etcd_data_dir}/{name}", text.encode(), owner=OWNER, mode=0o600
    )


class UnchangedEtcdPorts(Requirement):
    """The members know each other by address and port, so a new port would make each join as another member."""

    id = "etcd:ports"
    facts = (ETCD_CONTAINER,)

    def __init__(self, context: Context) -> None:
        ports = context.inventory.ports
        self._options = {
            "--listen-client-urls": ("etcd", ports.etcd),
            "--listen-peer-urls": ("etcd_peer", ports.etcd_peer),
        }

    def problem(self, facts: Facts) -> list[str]:
        container = (facts.get_or_none(ETCD_CONTAINER) or {}).get(ETCD, {})
        problems = []
        for argument in container.get("Config", {}).get("Cmd") or ():
            option, _, url = argument.partition("=")
            if option in self._options:
                key, desired = self._options[option]
                in_use = url.rpartition(":")[2]
                if in_use != str(desired):
                    problems.append(
                        f"ports.{key} cannot be changed from {in_use} to {desired} while etcd uses it"
                    )
        return [*problems, "hint: restore the former value in the inventory"] if problems else []


class EtcdContainer(BackgroundContainer):
    """A voting member runs on this host. The first one creates the cluster; the others join it as learners."""

    def __init__(self, context: Context, spec: ContainerSpec, config: ContainerConfiguration) -> None:
        super().__init__(spec, ETCD_CONTAINER, config)
        self._members = EtcdMembership(context)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield from super().required_facts(place, context)
        yield from ((name, fact) for name, facts in self._members.everywhere.items() for fact in facts)

    def want(self, facts: Facts) -> Want:
        return {**self.spec.expected_state(), "member": True}

    def have(self, facts: Facts) -> Want:
        found = super().have(facts)
        if isinstance(found, Absent):
            return found
        return {**found, "member": not self._members.must_join(facts, facts.here)}

    def fix(self, runtime: Runtime, change: Change) -> None:
        facts = runtime.refresh_facts(self._members.everywhere)
        if self._members.must_join(facts, runtime.place):
            if self._cluster_exists(facts):
                self._join(runtime)
            else:
                self._create_cluster(runtime)
        elif runtime.place in self._members.with_quorum(facts):
            if runtime.context.has_lost_spare_voters:
                runtime.expect_downtime(DEADLINE)
            else:
                self._require_quorum_without_this_member(runtime)
            super().fix(runtime, change)
            self._members.await_quorum(runtime, [runtime.place])
        else:
            others_have_quorum = bool(self._members.with_quorum(facts))
            super().fix(runtime, change)
            if others_have_quorum:
                self._replace_if_it_keeps_exiting(runtime)

    def _replace_if_it_keeps_exiting(self, runtime: Runtime) -> None:
        """etcd exits at every start if its data is corrupt, or lacks entries that it has acknowledged."""
        for _ in runtime.poll(DEADLINE):
            facts = runtime.refresh_facts({runtime.place: (self._members.status, ETCD_CONTAINER)})
            if runtime.place in self._members.with_quorum(facts):
                return
            if (facts.get_or_none(ETCD_CONTAINER) or {}).get(ETCD, {}).get("RestartCount", 0) >= MAX_RESTARTS:
                if fault := self._members.read_disk_fault(runtime):
                    raise NotConverged(
                        f"etcd does not start: {fault}", hint="repair that, and etcd starts by itself"
                    )
                runtime.report(f"{runtime.place}: etcd does not start with its data; replacing the member")
                self._join(runtime)
                return

    def prepare_undo(self, runtime: Runtime, change: Change) -> None:
        """Do not roll back: the quorum may need this member."""

    def _cluster_exists(self, facts: Facts) -> bool:
        try:
            return any(self._members.has_data(facts, name) for name in self._members.addresses)
        except NotKnown as reason:
            raise Refused(f"cannot create etcd, because another host may have its data: {reason}") from None

    def _require_quorum_without_this_member(self, runtime: Runtime) -> None:
        for _ in runtime.poll(DEADLINE):
            if self._members.keeps_quorum_without(runtime, runtime.place):
                return
        raise NotConverged("cannot restart etcd: it would lose its quorum", hint="kbpg consensus status")

    def _start(self, runtime: Runtime, peers: Iterable[str]) -> None:
        write_data_file(runtime, PEERS_FILE, ",".join(f"{each}=https://{each}" for each in peers))
        super().fix(runtime, Change(ABSENT, {}))

    def _create_cluster(self, runtime: Runtime) -> None:
        discard_member(runtime)
        write_data_file(runtime, etcd.ROOT_PASSWORD_FILE, generate_password().reveal())
        write_data_file(runtime, NEW_CLUSTER_FLAG)
        self._start(runtime, [self._members.addresses[runtime.place]])
        self._members.await_quorum(runtime, [runtime.place])

    def _join(self, runtime: Runtime) -> None:
        """Replace whatever member this host had. etcd allows only one learner, so any other is removed too."""
        address = self._members.addresses[runtime.place]
        through = self._members.await_quorum(
            runtime, [n for n in self._members.addresses if n != runtime.place]
        )
        discard_member(runtime)
        password = etcd.read_root_password(runtime.context, runtime.hosts[through])
        write_data_file(runtime, etcd.ROOT_PASSWORD_FILE, password.reveal())
        with administer(runtime, through) as client:
            for old in (each for each in client.members() if each.learner or each.address == address):
                client.change("cluster/member/remove", {"ID": old.id})
            added = client.change(
                "cluster/member/add", {"peerURLs": [f"https://{address}"], "isLearner": True}
            )
            write_data_file(runtime, JOIN_FLAG)
            self._start(runtime, (each.address for each in etcd.parse_members(added)))
            promote = partial(client.change, "cluster/member/promote", {"ID": added["member"]["ID"]})
            try:
                runtime.poll(DEADLINE).retry(promote, etcd.EtcdError)
            except etcd.EtcdError:
                raise NotConverged(f"etcd has not caught up with {through} after {DEADLINE:g} s") from None
        self._members.await_quorum(runtime, [runtime.place])


class MissingMember(EtcdContainer):
    """Has no difference while the member is part of a quorum. A later stage restarts such a one."""

    def __init__(self, context: Context, spec: ContainerSpec, config: ContainerConfiguration) -> None:
        super().__init__(context, spec, config)
        self.id = "etcd:member"

    def have(self, facts: Facts) -> Want:
        has_quorum = facts.here in self._members.with_quorum(facts)
        if has_quorum and not self._members.must_join(facts, facts.here):
            return self.want(facts)
        return super().have(facts)


class OneMemberAtATime(ParallelRollout):
    """Starts the members that are down, then adds new ones, and only then restarts those that are running."""

    def __init__(self, context: Context) -> None:
        self._members = EtcdMembership(context)
        self.facts = self._members.facts

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        def order(host: str) -> int:
            return 1 if self._members.must_join(facts, host) else 2 if host in running else 0

        running = self._members.with_quorum(facts)
        return [[host] for host in sorted(impacts, key=order)]


class EtcdUser(Resource):
    """etcd requires a login. Patroni's user may read and write keys, but not change members or users."""

    id = "etcd:user"
    waits = True

    def __init__(self, context: Context) -> None:
        self._password = context.credentials.raft_password
        self._names = context.topology.voters
        self._login = etcd.PatroniLoginFact(context.inventory.ports.etcd, self._password)
        self.facts = (self._login,)

    def want(self, facts: Facts) -> Want:
        return {"Patroni can log in": True}

    def have(self, facts: Facts) -> Want:
        known = [found for name in self._names if (found := facts.get_or_none(self._login, name)) is not None]
        if not known:
            raise NotKnown("etcd is not responding, or has no quorum")
        return {"Patroni can log in": any(known)}

    def fix(self, runtime: Runtime, change: Change) -> None:
        host = EtcdMembership(runtime.context).await_quorum(runtime)
        root = etcd.read_root_password(runtime.context, runtime.hosts[host])
        logins = {
            etcd.ROOT: (etcd.ROOT, root),
            etcd.PATRONI_ROLE: (etcd.patroni_user(self._password), self._password),
        }
        keys = {"permType": "READWRITE", "key": etcd.ROOT_KEY, "range_end": etcd.ROOT_KEY_END}
        with administer(runtime, host) as client:
            roles, users = (
                client.query(f"auth/{kind}/list").get(f"{kind}s", ()) for kind in ("role", "user")
            )
            for role, (user, password) in logins.items():
                if role not in roles:
                    client.change("auth/role/add", {"name": role})
                if user not in users:
                    client.change("auth/user/add", {"name": user, "password": password.reveal()})
                client.change("auth/user/grant", {"user": user, "role": role})
            client.change("auth/role/grant", {"name": etcd.PATRONI_ROLE, "perm": keys})
            client.change("auth/enable", {})


class NoFormerEtcdUsers(Resource):
    """The users for earlier passwords are removed. Listing them takes root, so a file records that this was done."""

    id = "etcd:former users"

    def __init__(self, context: Context) -> None:
        self._context = context
        self._user = etcd.patroni_user(context.credentials.raft_password)
        self._file = FileFact(f"{host_paths(context).etcd_data_dir}/only-user")
        self._data = Etcd(context).data_fact()
        self.facts = (self._file, self._data)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        """With `--host` they stay, because the other hosts may still log in as one."""
        if self._context.scope.is_limited:
            return ABSENT
        members = [name for name in self._context.topology.voters if facts.get_or_none(self._data, name)]
        if not members:
            raise NotKnown("etcd's data was not found on any db host")
        files = (facts.get_or_none(self._file, name) for name in members)
        done = any(file and file.text == self._user for file in files)
        return ABSENT if done else {"users": "not checked"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        host = EtcdMembership(runtime.context).await_quorum(runtime)
        with administer(runtime, host) as client:
            for user in client.query("auth/user/list")["users"]:
                if user.startswith(f"{etcd.PATRONI_ROLE}-") and user != self._user:
                    client.change("auth/user/delete", {"name": user})
        for name in (each for each in self._context.topology.voters if each in runtime.hosts):
            runtime.hosts[name].write(self._file.path, self._user.encode(), owner=OWNER, mode=0o600)
