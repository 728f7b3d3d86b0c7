"""A new cluster whose first data is a backup: disaster recovery, or a clone of another cluster.

The backup is recovered and verified on the first db host before Patroni starts. Patroni's bootstrap only renames it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from kbpg.capabilities.backup.services import agent
from kbpg.capabilities.backup.services.job_progress import JobProgress
from kbpg.common.errors import Refused
from kbpg.common.local import format_kbpg_command
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Requirement, Runtime, Want
from kbpg.inventory.model import Inventory
from kbpg.on_host.backup.catalog import format_time
from kbpg.on_host.backup.messages import (
    ExistingCopy,
    FindCopy,
    IsArchiving,
    ListClusters,
    PlanRestore,
    PrepareBootstrap,
    RestoreCopy,
    RestoreGoal,
)
from kbpg.on_host.backup.planner import Target
from kbpg.services.agent_client import AgentFailed
from kbpg.services.connectivity import is_listening
from kbpg.services.data_directory import DataFact
from kbpg.services.docker import BACKUP_CONTAINER
from kbpg.services.layout import OWNER, PGBACKREST, host_paths
from kbpg.services.machine import read_system_info
from kbpg.steps.resources.container import ContainerSpec
from kbpg.steps.resources.identity import ClusterRecord


def source_config_directory(context: Context) -> str:
    """Return the directory on the first db host with the source's repository settings and keys during a restore."""
    return f"{host_paths(context).backup_config_dir}/source"


@dataclass(frozen=True)
class InitialData:
    """The backup that a new cluster starts from: its own, or with `source` another cluster's.

    `text` is `target` as the user entered it. `identifier` selects one of several clusters with the same name.
    """

    text: str
    target: Target
    identifier: str = ""
    source: Context | None = None


class RestoredData(ClusterRecord):
    """The restored data is ready. `container` runs the backup agent meanwhile, configured by `files`."""

    id = "restored data"

    def __init__(
        self, context: Context, initial: InitialData, container: ContainerSpec, files: Mapping[str, bytes]
    ) -> None:
        super().__init__(context)
        self._initial = initial
        self._is_clone = initial.source is not None
        self._container = container
        self._files = files
        self._source = (initial.source or context).inventory.cluster.name
        words = ("clone of" if initial.source else "", self._source, initial.identifier, "to", initial.text)
        self._description = " ".join(filter(None, words))
        if initial.target.exclusive:
            self._description += ", exclusive"
        if initial.target.repository_time:
            self._description += f", from the repository as of {initial.target.repository_time}"

    def want(self, facts: Facts) -> Want:
        return {"cluster": self._name, "restored": self._description}

    def have(self, facts: Facts) -> Want:
        record = self._read_record(facts)
        if "cluster" not in record:
            return ABSENT
        return {"cluster": str(record["cluster"]), "restored": str(record.get("restored") or "nothing")}

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Restore it, or attach to the job of an interrupted run. Raises `Refused`, `HostError`."""
        self._require_same_cluster(change)
        if self._initial.source:
            require_admission_by_source(runtime, self._initial.source.inventory)
        self._start_container(runtime)
        try:
            identifier = self._restore(runtime)
        except Refused, AgentFailed:
            self._remove_container(runtime)
            raise
        self._remove_container(runtime)
        self._write_record(runtime, "", restores=identifier, restored=self._description, clone=self._is_clone)

    def _start_container(self, runtime: Runtime) -> None:
        directory = source_config_directory(runtime.context)
        directories = [
            directory,
            f"{directory}/tls",
            f"{host_paths(runtime.context).backup_config_dir}/state",
        ]
        runtime.host.run(["mkdir", "-p", "-m", "0700", *directories])
        runtime.host.run(["chown", OWNER, *directories])
        for name, content in self._files.items():
            runtime.host.write(f"{directory}/{name}", content, owner=OWNER, mode=0o600)
        found = (
            runtime.refresh_facts({runtime.place: (BACKUP_CONTAINER,)}).get(BACKUP_CONTAINER).get(PGBACKREST)
        )
        if not found or self._container.actual_state(found) != self._container.expected_state():
            runtime.host.run(["docker", "rm", "--force", PGBACKREST], check=False)
            runtime.host.run(self._container.docker_run_command(read_system_info(runtime)))

    def _remove_container(self, runtime: Runtime) -> None:
        runtime.host.run(["docker", "rm", "--force", PGBACKREST])
        runtime.host.run(["rm", "-rf", source_config_directory(runtime.context)])

    def _restore(self, runtime: Runtime) -> str:
        identifier = self._choose_cluster(runtime)
        stanza = f"{self._source}-{identifier}"
        target = self._initial.target
        if not self._is_clone:
            _require_source_not_archiving(runtime, stanza)
        goal = RestoreGoal(text=self._description, target=target, stanza=stanza)
        request = RestoreCopy.as_planned(goal, agent.call_agent(runtime.host, PlanRestore(goal)))
        for problem in request.skipped:
            runtime.report(f"skipping {problem}; it may hold newer WAL")
        reuse = self._can_resume_job(agent.call_agent(runtime.host, FindCopy()), request)
        runtime.report(
            "continuing the earlier restore" if reuse else f"restoring backup {request.plan.backup}"
        )
        self._write_record(runtime, "", restores=identifier)
        recovered = agent.run_job(runtime.host, request, JobProgress(runtime.report).update, attach=reuse)
        for line in agent.describe_recovery(recovered):
            runtime.report(line)
        if not self._is_clone:
            _require_source_not_archiving(runtime, stanza)
        roles = agent.login_roles(runtime.context.credentials, {})
        agent.call_agent(runtime.host, PrepareBootstrap(roles, self._is_clone))
        return identifier

    def _can_resume_job(self, copy: ExistingCopy | None, request: RestoreCopy) -> bool:
        if copy is None or copy.request.stanza != request.stanza:
            return False
        target = self._initial.target
        # If the lost cluster has archived more since, the copy may lack commits, or reuse its timeline ID
        if not self._is_clone and copy.request.timeline != request.timeline:
            return False
        if copy.request.plan == request.plan:
            return True
        return (self._is_clone or target.kind == "time") and agent.is_copy_reusable_for_target(
            copy, self._description, target
        )

    def _choose_cluster(self, runtime: Runtime) -> str:
        """Return the system identifier to restore: the one given now or in an earlier run, or else the only one."""
        found = agent.call_agent(runtime.host, ListClusters(self._initial.target.repository_time))
        earlier = self._read_record(runtime.facts).get("restores")
        chosen = self._initial.identifier or (earlier if earlier in found else "")
        matching = sorted((each for each in found if chosen in ("", each)), key=found.__getitem__)
        if len(matching) == 1:
            return matching[0]
        detail = [
            f"{each}: last backup {format_time(datetime.fromisoformat(at))}" for each, at in found.items()
        ]
        if not matching:
            which = f" with the system identifier {chosen}" if chosen else ""
            raise Refused(f"no repository has a backup of cluster {self._source}{which}", detail=detail)
        raise Refused(
            f"{len(matching)} clusters named {self._source} have backups",
            detail=detail,
            hint=f"choose one: --cluster {matching[-1]}",
        )


def require_admission_by_source(runtime: Runtime, source: Inventory) -> None:
    """Raise `Refused` if the source's only repository is behind its firewall, and this host cannot reach it."""
    server = source.repository_host
    if not (server and source.backup) or len(source.backup.repositories) > 1:
        return
    port = source.ports.backup
    if source.prepare.firewall != "managed" or is_listening(runtime.host, server.address, port):
        return
    rule = f"nft insert rule inet kbpg input ip saddr {runtime.host.address} tcp dport {port} accept"
    raise Refused(
        f"cannot connect to the source's repository at {server.address}:{port}",
        detail=[
            "the source's firewall (prepare.firewall) admits only its own db hosts",
            f"a rule that you add stays until you run {format_kbpg_command(source.path, 'step', '01')}",
        ],
        hint=f"on {server.name}: {rule}",
    )


def _require_source_not_archiving(runtime: Runtime, stanza: str) -> None:
    if agent.call_agent(runtime.host, IsArchiving(stanza)):
        raise Refused(
            f"the cluster {stanza} is still running and archives into this repository",
            hint="stop it first; or, to clone it from its backups: kbpg restore --from ITS_INVENTORY",
        )


class NoInterruptedRestore(Requirement, ClusterRecord):
    """No initial restore was interrupted on this host: `apply-all` would otherwise create an empty cluster."""

    id = "initial restore"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._data = DataFact(host_paths(context).data_mount)
        self.facts = (*self.facts, self._data)

    def problem(self, facts: Facts) -> list[str]:
        record = self._read_record(facts)
        pending = record.get("restores") and not record.get("restored")
        if not pending or facts.get(self._data).system_identifier:
            return []
        return [
            "a restore onto these hosts has not finished",
            "hint: repeat that kbpg restore command; kbpg destroy --with-data abandons it",
        ]
