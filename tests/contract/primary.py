"""Step 05's resources, run by the engine against a local server that stands for the primary."""

import dataclasses
import socket
import subprocess
import tempfile
from contextlib import contextmanager, nullcontext
from pathlib import Path

from tests.fakes.certificates import placeholders
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import step
from tests.migration.servers import Node, give_to_server, programs

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.credentials.model import ExtraSecrets, generate
from kbpg.engine import gather
from kbpg.engine.context import Context
from kbpg.engine.model import Status
from kbpg.engine.run import Run
from kbpg.inventory.load import parse
from kbpg.steps import s05_pgvector
from kbpg.steps.resources.databases import Extension, PrimaryResource

HOSTS = "db: [{name: db-1, address: 192.0.2.1}]\nproxies: [{name: px-1, address: 192.0.2.11}]\n"


class Primary(Node):
    def __init__(self, directory, major):
        super().__init__(directory, major)
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port = unused.getsockname()[1]

    def start(self, options=""):
        super().start(f"-p {self.port} -c listen_addresses=127.0.0.1 -c max_prepared_transactions=2")

    def connect(self, user="owner", database="app", **more):
        return super().connect(user, database, **{"port": self.port, **more})

    def context(self, text, app_user="kb_app"):
        inventory = parse(
            f"cluster: {{name: kb, superuser: admin, app_user: {app_user}}}\n{HOSTS}{text}", "i.yaml"
        )
        credentials = generate("admin", app_user, ExtraSecrets.from_inventory(inventory))
        credentials = dataclasses.replace(credentials, generated=frozenset())
        return Context(inventory, credentials, pki=placeholders(inventory), capabilities=CAPABILITIES)

    def engine(self, context):
        host = FakeHost("db-1")
        host.forward_port = lambda port, address=None: nullcontext(self.port)
        return Run(context, {"db-1": host}, FakeHost("controller"), watched=False)

    def plan(self, text, **more):
        """Return the lines of the plan."""
        context = self.context(text, **more)
        report = self.engine(context).plan([sql_step(context)])
        return [line for each in report.outcomes for line in each.lines]

    def failure(self, text, **more):
        """Apply the inventory, and return what is printed about its failure; "" if it succeeds."""
        context = self.context(text, **more)
        failed = self.engine(context).apply([sql_step(context)]).outcomes_with_status(Status.FAILED)
        return "\n".join(
            line for each in failed for line in (each.error.lines() if each.error else each.lines)
        )

    def apply(self, text, **more):
        assert self.failure(text, **more) == ""

    def run_printed(self, command):
        """Run a `kbpg psql --host HOST -c STATEMENT -- …` in a shell."""
        psql = f"{programs(self.major)}/psql -X -h {self.directory} -p {self.port} -U admin"
        kbpg = f'kbpg() {{ while [ "$1" != -c ]; do shift; done; sql=$2; shift 3; {psql} -c "$sql" "$@"; }}'
        subprocess.run(["sh", "-c", f"{kbpg}; {command}"], check=True, stdout=subprocess.DEVNULL)


def sql_step(context):
    """Extensions are left out, because these servers have no pgvector."""
    stages = []
    for stage in s05_pgvector.stages(context):
        items = [each for each in stage.items if isinstance(each.resource, PrimaryResource)]
        items = [each for each in items if not isinstance(each.resource, Extension)]
        stages.append(dataclasses.replace(stage, items=tuple(items)))
    return step(*stages)


@contextmanager
def running_primary(monkeypatch, major):
    status = {"state": "running", "role": "primary"}
    monkeypatch.setattr(gather, "_query_rest_fact", lambda reader, fact: fact.parse(200, status))
    with tempfile.TemporaryDirectory(prefix="kbpg-") as name:
        give_to_server(name)
        server = Primary(Path(name, "server"), major)
        try:
            server.initialize()
            server.start()
            yield server
        finally:
            server.stop()
