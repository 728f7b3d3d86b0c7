"""The owner of the files that services write: the WAL spool, copies, consensus data, backups and metrics."""

import shlex
from contextlib import suppress
from dataclasses import dataclass

from kbpg.common.errors import HostError
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, ShellFact
from kbpg.engine.model import Change, Resource, Runtime, Want
from kbpg.engine.transport.host import Output
from kbpg.services.layout import (
    ALERTMANAGER,
    CONTAINER_UID,
    OWNER,
    PATRONI,
    PROMETHEUS,
    host_paths,
    repository_path,
)
from kbpg.steps.resources.files import CHOWN_TIMEOUT, other_owner_test


@dataclass(frozen=True)
class ForeignFileFact(ShellFact[str]):
    """The first file with another owner in `patterns`, which are shell words, or up to two levels below; or ""."""

    patterns: str

    @property
    def script(self) -> str:
        other_owner = other_owner_test(CONTAINER_UID)
        return f"find {self.patterns} -maxdepth 2 ! -type l {other_owner} -print -quit 2>/dev/null; true"

    def parse(self, output: Output) -> str:
        return output.stdout.strip()


class ServiceFilesOwner(Resource):
    """The containers' user owns what the services on a host have written. For pgdata, see `DataDirectoryOwner`.

    Entries are listed by name, because these directories may be volumes with lost+found or an administrator's files.
    """

    id = "owner:service files"

    def __init__(self, context: Context, host: str) -> None:
        paths = host_paths(context)
        entries = {
            paths.data_mount: [".archive", ".archive/*/spool", "pgdata.*", "copy-*"],
            paths.raft_dir: ["*.journal*", "*.dump*"],
            paths.etcd_data_dir: ["data", "data/member", "peers"],
            paths.backup_config_dir: ["state"],
            paths.history_dir: ["data"],
            paths.monitoring_service_dir(PROMETHEUS): ["data"],
            paths.monitoring_service_dir(ALERTMANAGER): ["data"],
        }
        if context.inventory.is_repository_host(host):
            entries.setdefault(repository_path(context), []).extend(["archive", "backup", "stream"])
        self._fact = ForeignFileFact(
            " ".join(f"{shlex.quote(path)}/{name}" for path, names in entries.items() for name in names)
        )
        self.facts = (self._fact,)

    def want(self, facts: Facts) -> Want:
        return {"file with wrong owner": "none"}

    def have(self, facts: Facts) -> Want:
        return {"file with wrong owner": facts.get(self._fact) or "none"}

    def fix(self, runtime: Runtime, change: Change) -> None:
        self.reset_owner(runtime)

    def reset_owner(self, runtime: Runtime) -> None:
        """Missing entries are no error; the engine verifies the result. A reload makes the archiver retry now."""
        script = f"chown -R -h {OWNER} {self._fact.patterns}; docker exec {PATRONI} pg_ctl reload"
        runtime.host.run(["sh", "-c", script], timeout=CHOWN_TIMEOUT, check=False)


def repair_service_file_owners(runtime: Runtime) -> None:
    """Apply `ServiceFilesOwner` on the db hosts that respond, for an operation that cannot wait for step 01."""
    resources = {
        name: ServiceFilesOwner(runtime.context, name)
        for name in runtime.context.db_names
        if name in runtime.hosts
    }
    facts = runtime.refresh_facts({name: each.facts for name, each in resources.items()})
    for name, resource in resources.items():
        if path := facts.get_or_none(resource.facts[0], name):
            runtime.report(f"{name}: restoring the owner of {path}")
            with suppress(HostError):
                resource.reset_owner(runtime.for_place(name))
