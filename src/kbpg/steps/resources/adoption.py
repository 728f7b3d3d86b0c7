"""Adopt a running cluster that kbpg did not create: verify that it matches the inventory, then take it over."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from kbpg.cluster.patroni_change import await_config_refresh, patch_dynamic_config
from kbpg.common.errors import NotConverged, Refused
from kbpg.credentials import scram
from kbpg.engine.canary import ADOPTION_DOWNTIME
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts, NotKnown
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, Want
from kbpg.inventory.document import is_patroni_4_or_newer
from kbpg.inventory.services import UNPATCHED_MIN_TTL
from kbpg.services.data_directory import DataFact
from kbpg.services.docker import DB_CONTAINERS, LABEL_SPEC, main_containers
from kbpg.services.layout import (
    CONTAINER_UID,
    HAPROXY,
    OWNER,
    PATRONI,
    PGBOUNCER,
    REPLICATION_USER,
    host_paths,
)
from kbpg.services.patroni import (
    SYNCHRONOUS_STATES,
    ConfigFact,
    NodeFact,
    StreamingReplica,
    primary_from_facts,
    streaming_replicas,
    synchronous_mode,
)
from kbpg.services.raft import RaftFact
from kbpg.services.sql_facts import RolesFact, RowsFact
from kbpg.steps.resources.databases import databases_fact
from kbpg.steps.resources.files import DataDirectoryFact, ListingFact
from kbpg.steps.resources.identity import NOT_RECORDED, HostClaim, is_adoption_in_progress
from kbpg.steps.resources.patroni import is_primary

# --- Checks before adoption ---
# No single source is trusted: the running primary reports the system identifier, every data directory must have that
# identifier, every member must have the inventory's name and address, and the passwords must be those in use.


PREPARATION_GUIDE = "docs/adopting.md#prepare-the-cluster"
"""How to move the data into `pgdata`, and how to give Raft a password."""
PASSWORD_METHODS = frozenset({"scram-sha-256", "md5", "password", "trust"})
"""pg_hba.conf methods that work for a role with a SCRAM verifier (PostgreSQL manual, auth-password)."""
_HBA_RULES_QUERY = (
    "select type, database, user_name, address, netmask, auth_method from pg_catalog.pg_hba_file_rules"
    " where error is null order by line_number"
)


class AdoptionCheck:
    """Decides from facts that were already gathered whether a cluster can be adopted. Does no I/O."""

    def __init__(self, context: Context, facts: Facts) -> None:
        self.context = context
        self.facts = facts
        paths = host_paths(context)
        ports = context.inventory.ports
        login = context.superuser_login()
        self._data_mount_path, self._pgdata = paths.data_mount, paths.pgdata
        self._node_fact = NodeFact(ports.patroni)
        self._raft_fact = RaftFact(ports.raft, context.credentials.raft_password)
        self._roles_fact = RolesFact(login)
        self._databases_fact = databases_fact(context)
        self._hba_rules_fact = RowsFact(login, "pg_hba.conf rules", _HBA_RULES_QUERY)
        query = "select setting from pg_catalog.pg_settings where name = 'data_directory'"
        self._data_directory_setting_fact = RowsFact(login, "data directory", query)
        self._raft_files_fact = ListingFact(paths.raft_dir)
        self._data_owner_fact = DataDirectoryFact(paths.pgdata, CONTAINER_UID)

    def required_facts(self) -> Sequence[Fact[object]]:
        """Return the facts to gather from every db host."""
        return (
            self._node_fact,
            self._raft_fact,
            self._roles_fact,
            self._databases_fact,
            self._hba_rules_fact,
            self._data_directory_setting_fact,
            self._raft_files_fact,
            self._data_owner_fact,
            DataFact(self._data_mount_path),
            DB_CONTAINERS,
        )

    @property
    def has_primary(self) -> bool:
        return any(is_primary(self.facts, self._node_fact, name) for name in self.context.db_names)

    def find_obstacles(self, host: str) -> list[str]:
        """Return the reasons why this db host and its cluster cannot be adopted; empty if all checks pass.

        A fact that was not gathered is no obstacle: only a run with `--adopt` gathers them all.
        """
        try:
            leader = primary_from_facts(self.facts, self._node_fact, self.context.db_names)
        except NotKnown as reason:
            return [f"could not find its primary: {reason.reason}"]
        return [*self._check_host(host, leader), *self._check_cluster(leader)]

    def _get_fact_or_reason[T](self, fact: Fact[T], host: str) -> tuple[T | None, str]:
        """Return the fact's value, or the reason why it is unknown; neither if it was not gathered."""
        try:
            return self.facts.get(fact, host), ""
        except NotKnown as reason:
            return None, reason.reason if self.facts.was_queried(fact, host) else ""

    def _check_host(self, host: str, leader: str) -> Iterator[str]:
        yield from self._check_data_directory(host, leader)
        yield from self._check_container(host)
        node = self.facts.get_or_none(self._node_fact, host)
        cluster = self.context.inventory.cluster.name
        if node is None:
            yield "Patroni is not responding on this host"
        elif node.scope != cluster:
            yield f"Patroni's scope is {node.scope or 'unknown'}, but cluster.name is {cluster}"
        elif node.name != host:
            yield f"Patroni's node name is {node.name or 'not set'}, but the inventory has {host}"

    def _check_data_directory(self, host: str, leader: str) -> Iterator[str]:
        data, why = self._get_fact_or_reason(DataFact(self._data_mount_path), host)
        mine = data.system_identifier if data else ""
        lead = self.facts.get(self._node_fact, leader).system_identifier
        if why or (data and mine != lead):
            yield (
                f"the primary {leader} has system identifier {lead}, but the data directory here does not match: "
                f"{why or mine or 'no identifier found'}"
            )
        owner = self.facts.get_or_none(self._data_owner_fact, host)
        if owner and (owner.owner != OWNER or owner.stranger):
            yield (
                f"the data directory is owned by {owner.owner}; kbpg's image needs all its files owned by {OWNER}: "
                "stop the node and change the owner"
            )

    def _check_container(self, host: str) -> Iterator[str]:
        found = (self.facts.get_or_none(DB_CONTAINERS, host) or {}).get(PATRONI)
        if found is None:
            yield f"no container is named {PATRONI}; `docker rename NAME {PATRONI}` needs no restart"
            return
        if (status := found.get("State", {}).get("Status")) != "running":
            yield f"container {PATRONI} is {status}"
        if (network := found.get("HostConfig", {}).get("NetworkMode")) != "host":
            yield f"container {PATRONI} uses network mode `{network}`, expected `host`"
        yield from self._check_mounts(host, found)

    def _check_mounts(self, host: str, container: Mapping[str, Any]) -> Iterator[str]:
        """Check that PostgreSQL runs on the expected directory: a stale copy has the same system identifier."""
        if not is_mounted(container, self._data_mount_path):
            yield f"container {PATRONI} does not mount {self._data_mount_path}"
            return
        rows, why = self._get_fact_or_reason(self._data_directory_setting_fact, host)
        inside = str(rows[0][0]) if rows else ""
        if why or (rows and to_host_path(container, inside) != self._pgdata):
            actual = why or to_host_path(container, inside) or inside
            yield f"PostgreSQL must use the data directory {self._pgdata}; found: {actual}"
        files = self.facts.get_or_none(self._raft_files_fact, host)
        raft = self._raft_files_fact.path
        if files and not is_mounted(container, raft):
            yield f"{raft} contains files that the container does not use: move them elsewhere"

    def _check_cluster(self, leader: str) -> Iterator[str]:
        streaming = streaming_replicas(self.facts, self._node_fact, leader, self.context.db_names)
        for name in self.context.db_names:
            if name != leader and name not in streaming:
                yield f"{name} is not streaming from the primary {leader}"
        yield from self._check_roles(leader, streaming)
        yield from self._check_encodings(leader)
        for name in self.context.db_names:
            yield from self._check_raft(name)

    def _check_roles(self, leader: str, streaming: Mapping[str, StreamingReplica]) -> Iterator[str]:
        credentials = self.context.credentials
        roles, why = self._get_fact_or_reason(self._roles_fact, leader)
        if roles is None:
            if why:
                yield f"could not log in to {leader} as {credentials.superuser} with the credentials file: {why}"
            return
        if not roles.get(credentials.superuser, {}).get("superuser"):
            yield f"role {credentials.superuser} is not a superuser"
        app = roles.get(credentials.app_user)
        if app and app["verifier"] and not scram.verifier_matches(app["verifier"], credentials.app_password):
            yield f"POSTGRES_APP_PASS in the credentials file is not {credentials.app_user}'s password"
        old = [n for n, r in roles.items() if r["login"] and str(r["verifier"] or "").startswith("md5")]
        if old:
            yield f"{', '.join(old)}: passwords are stored as MD5, but kbpg's nodes accept only SCRAM-SHA-256"
        yield from self._check_replication_access(leader, streaming)

    def _check_encodings(self, leader: str) -> Iterator[str]:
        """Step 05 would reject such a database only after the nodes have been replaced."""
        for name, encoding, *_ in self.facts.get_or_none(self._databases_fact, leader) or ():
            if name in self.context.inventory.database_names and encoding != "UTF8":
                yield f"database {name} has the encoding {encoding}; dump it, and restore it into a UTF8 database"

    def _check_replication_access(
        self, leader: str, streaming: Mapping[str, StreamingReplica]
    ) -> Iterator[str]:
        """Check that the primary accepts kbpg's replication user, which the first replaced replica connects as."""
        rules = self.facts.get_or_none(self._hba_rules_fact, leader)
        if rules is None or {each.user for each in streaming.values()} == {REPLICATION_USER}:
            return
        for host in self.context.inventory.db:
            if host.name != leader and not hba_allows_replication(rules, str(host.address)):
                line = f"host replication {REPLICATION_USER} {host.address}/32 scram-sha-256"
                yield f"pg_hba.conf on {leader} needs a line such as `{line}`"

    def _check_raft(self, name: str) -> Iterator[str]:
        inventory = self.context.inventory
        status, why = self._get_fact_or_reason(self._raft_fact, name)
        if status is None:
            if why:
                yield (
                    f"{name}: {why} (RAFT_PASS in the credentials file must be the password in use; "
                    f"if Raft has none, set one: {PREPARATION_GUIDE})"
                )
            return
        members = {f"{host.address}:{inventory.ports.raft}" for host in inventory.db}
        found = {status.address, *status.partners}
        if found != members:
            listed = " ".join(sorted(found))
            yield f"{name}: the Raft members are {listed}, expected {' '.join(sorted(members))}"
        elif not status.has_quorum or status.disconnected_partners:
            yield f"{name}: Raft has no quorum or a member is unreachable; see kbpg consensus status"


def _mounts(container: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each mount's directory on the host and in the container, from both `Mounts` and `Binds`."""
    for mount in container.get("Mounts") or ():
        yield str(mount.get("Source") or ""), str(mount.get("Destination") or "")
    for bind in (container.get("HostConfig") or {}).get("Binds") or ():
        source, _, rest = str(bind).partition(":")
        yield source, rest.partition(":")[0]


def is_mounted(container: Mapping[str, Any], host_path: str) -> bool:
    return any(source and directory_contains(source, host_path) for source, _ in _mounts(container))


def to_host_path(container: Mapping[str, Any], path: str) -> str:
    """Translate a path inside the container to the host's path; "" if it is not in a mount."""
    inside = [
        (source, target)
        for source, target in _mounts(container)
        if target and directory_contains(target, path)
    ]
    if not inside:
        return ""
    source, target = max(inside, key=lambda pair: len(pair[1]))
    return source.rstrip("/") + path[len(target.rstrip("/")) :]


def directory_contains(source: str, path: str) -> bool:
    """Return whether `path` is the directory `source` or lies below it."""
    return path == source or path.startswith(f"{source.rstrip('/')}/")


def hba_allows_replication(rules: Sequence[Sequence[Any]], address: str) -> bool:
    """Return whether the first matching pg_hba.conf rule accepts a password. Group names never match.

    `rules` are rows of pg_hba_file_rules: type, databases, users, address, netmask, method.
    """
    for kind, databases, users, net, mask, method in rules:
        if (
            kind in ("host", "hostnossl")
            and "replication" in databases
            and ("all" in users or REPLICATION_USER in users)
            and _is_in_network(address, net, mask)
        ):
            return method in PASSWORD_METHODS
    return False


def _is_in_network(address: str, net: str | None, mask: str | None) -> bool:
    if net == "all":
        return True
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(f"{net}/{mask}", strict=False)
    except ValueError:
        return False  # host names and `samenet` are not resolved


# --- Adoption ---


KBPG_CONFIG_FILES = frozenset({"patroni.yml", "secrets.yml", "bootstrap.yml"})
"""The files that kbpg writes for Patroni, which reads every *.yml in its directory."""
SYNCHRONOUS_DEADLINE = 60.0
"""Seconds to wait for a synchronous standby: one Patroni loop (10 s by default) plus its reload."""


class AdoptedClusterRecord(HostClaim):
    """The host's cluster record has the cluster name and the primary's system identifier, which its data matches."""

    id = "identity:adopted"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._node = NodeFact(context.inventory.ports.patroni)
        self._hosts = context.db_names
        self._data = DataFact(host_paths(context).data_mount)

    def required_facts(self, place: str, context: Context) -> Iterable[tuple[str, Fact[object]]]:
        yield place, self._fact
        yield place, self._data
        yield from ((host, self._node) for host in self._hosts)

    def want(self, facts: Facts) -> Want:
        leader = primary_from_facts(facts, self._node, self._hosts)
        identifier = facts.get(self._node, leader).system_identifier
        if not identifier:
            raise NotKnown(f"{leader} does not report its system identifier")
        return {"cluster": self._name, "system_identifier": identifier}

    def have(self, facts: Facts) -> Want:
        record = self._read_record(facts)
        if "cluster" not in record:
            return ABSENT
        identifier = str(record.get("system_identifier") or NOT_RECORDED)
        return {"cluster": str(record["cluster"]), "system_identifier": identifier}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Write the record. Raises `Refused` if the existing record or the data belongs to another cluster."""
        if change.have is not ABSENT and set(change.changed_keys()) != {"system_identifier"}:
            raise Refused(f"this host belongs to another cluster: {'; '.join(change.diff_lines())}")
        if isinstance(change.have, Mapping) and change.have["system_identifier"] != NOT_RECORDED:
            raise Refused(
                f"this host is recorded with another system identifier: {'; '.join(change.diff_lines())}"
            )
        queries: dict[str, tuple[Fact[object], ...]] = dict.fromkeys(self._hosts, (self._node,))
        facts = runtime.refresh_facts(queries | {runtime.place: (self._data, self._node)})
        desired = self.want(facts)
        assert isinstance(desired, Mapping)  # noqa: S101 (`want` above)
        here = facts.get(self._data)
        identifier = str(desired["system_identifier"])
        if here.present and here.system_identifier != identifier:
            raise Refused(
                f"the data directory has system identifier {here.system_identifier}, expected {identifier}"
            )
        self._write_record(runtime, identifier, adopting=True)


class AdoptionDone(HostClaim):
    """Clears the cluster record's `adopting` flag once every node has been adopted."""

    id = "identity:adoption done"

    def want(self, facts: Facts) -> Want:
        return {"being adopted": False}

    def have(self, facts: Facts) -> Want:
        return {"being adopted": is_adoption_in_progress(self._read_record(facts))}

    def fix(self, runtime: Runtime, change: Change) -> None:
        self._write_record(runtime, str(self._read_record(runtime.facts)["system_identifier"]))


def _has_original_container(containers: Mapping[str, Any], name: str) -> bool:
    found = containers.get(name)
    return found is not None and LABEL_SPEC not in (found["Config"].get("Labels") or {})


class SavedOriginalConfiguration(Resource):
    """Saves the output of `docker inspect` and the service's directory, so that its container can be recreated.

    Both may contain passwords, so only root can enter `kbpg/before-adoption`.
    """

    def __init__(self, context: Context, host: str, container: str) -> None:
        paths = host_paths(context)
        directories = {PATRONI: paths.patroni_dir, HAPROXY: paths.haproxy_dir, PGBOUNCER: paths.pgbouncer_dir}
        self.id = f"adoption:saved {container}"
        self._container = container
        self._last = f"{container}.json"  # written last: if it is missing, the copy may be incomplete
        self._containers = main_containers(context.inventory, host)
        self._saved = ListingFact(f"{paths.state_dir}/before-adoption")
        self._files = ListingFact(directories[container])
        self.facts = (self._containers, self._saved, self._files)

    def want(self, facts: Facts) -> Want:
        return {"saved": True}

    def have(self, facts: Facts) -> Want:
        if not _has_original_container(facts.get(self._containers), self._container):
            return self.want(facts)
        return {"saved": self._last in facts.get(self._saved)}

    def plan_warnings(self, runtime: Runtime) -> list[str]:
        if self._container != PGBOUNCER:
            return []
        return [
            "warning: an existing PgBouncer cannot be paused; its clients may wait or get errors "
            f"for up to {ADOPTION_DOWNTIME:g} s after each switchover"
        ]

    def fix(self, runtime: Runtime, change: Change) -> None:
        host = runtime.host
        target = self._saved.path
        host.run(["install", "-d", "-m", "0700", target])
        definition = host.run(["docker", "inspect", self._container]).stdout
        if runtime.facts.get(self._files):
            host.run(["cp", "-a", "-H", self._files.path, f"{target}/"])
        host.write(f"{target}/{self._last}", definition.encode(), owner="0:0", mode=0o600)
        runtime.report(f"saved the original configuration of {self._container} in {target}")


class NoOtherPatroniFiles(Resource):
    """Leaves only kbpg's YAML files in Patroni's directory. It must follow `SavedOriginalConfiguration`."""

    id = "adoption:other files"

    def __init__(self, context: Context) -> None:
        self._files = ListingFact(host_paths(context).patroni_dir)
        self.facts = (DB_CONTAINERS, self._files)

    def want(self, facts: Facts) -> Want:
        return {"other files": "none"}

    def have(self, facts: Facts) -> Want:
        if not _has_original_container(facts.get(DB_CONTAINERS), PATRONI):
            return self.want(facts)
        return {"other files": ", ".join(self._other_files(facts)) or "none"}

    def _other_files(self, facts: Facts) -> list[str]:
        return sorted(n for n in facts.get(self._files) - KBPG_CONFIG_FILES if n.endswith((".yml", ".yaml")))

    def fix(self, runtime: Runtime, change: Change) -> None:
        paths = [f"{self._files.path}/{name}" for name in self._other_files(runtime.facts)]
        runtime.host.run(["rm", "-f", *paths])


class SwitchoverPrerequisites(Resource):
    """Sets up what a switchover needs before any node is replaced: a synchronous standby and Patroni's timers.

    Patroni acts once per loop, every 10 s by default; with a 2 s loop, writes through HAProxy stopped for 4.3 s
    (measured on a hand-built cluster). The rest of the old dynamic configuration is not changed yet.
    """

    id = "adoption:handover"

    def __init__(self, context: Context) -> None:
        ports, timers = context.inventory.ports, context.inventory.timers
        self._context = context
        self._node = NodeFact(ports.patroni)
        self._config = ConfigFact(ports.patroni)
        self._timers = {
            "loop_wait": timers.loop_wait,
            "retry_timeout": timers.retry_timeout,
            # These nodes do not have kbpg's image yet
            "ttl": max(timers.ttl, UNPATCHED_MIN_TTL),
        }
        self._synchronous = context.inventory.cluster.synchronous != "off"
        self.facts = (self._node, self._config)

    def want(self, facts: Facts) -> Want:
        return {**self._timers, **({"synchronous": True} if self._synchronous else {})}

    def have(self, facts: Facts) -> Want:
        config = facts.get(self._config, primary_from_facts(facts, self._node, self._context.db_names))
        found: dict[str, int | bool] = {key: int(config.get(key, 0)) for key in self._timers}
        if found["ttl"] == self._context.inventory.timers.ttl:  # already set, after the nodes were replaced
            found["ttl"] = self._timers["ttl"]
        mode = str(config.get("synchronous_mode", False)).lower()
        return {**found, **({"synchronous": mode in ("true", "on", "quorum")} if self._synchronous else {})}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Apply the settings in the form that the primary's Patroni knows, and wait for a synchronous standby."""
        leader = primary_from_facts(runtime.facts, self._node, self._context.db_names)
        body: dict[str, object] = dict(self._timers)
        if "synchronous" in change.changed_keys():
            new = is_patroni_4_or_newer(runtime.facts.get(self._node, leader).version)
            body["synchronous_mode"] = synchronous_mode(self._context.inventory) if new else True
        previous = runtime.facts.get_or_none(self._config, leader)
        patch_dynamic_config(runtime, leader, body)
        await_config_refresh(runtime, leader, previous)
        has_standby = partial(self._has_synchronous_standby, runtime, leader)
        if self._synchronous and not runtime.poll(SYNCHRONOUS_DEADLINE, each=[leader]).until(has_standby):
            raise NotConverged(
                f"timed out after {SYNCHRONOUS_DEADLINE:g} s waiting for a synchronous standby of {leader}"
            )

    def _has_synchronous_standby(self, runtime: Runtime, leader: str) -> bool:
        found = streaming_replicas(
            runtime.refresh_facts({leader: (self._node,)}), self._node, leader, self._context.db_names
        )
        return any(each.sync_state in SYNCHRONOUS_STATES for each in found.values())
