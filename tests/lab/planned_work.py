"""Every kind of planned work that stops the primary or a proxy, for the shards that run it under traffic."""

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
from tests.lab.faults import psql
from tests.lab.harness import DB, PROXIES
from tests.lab.package_repository import package_repository
from tests.lab.windows import open_window

from kbpg.drills.lab.images import ensure_base_images

SPARE_VOLUME = "/var/lib/docker"
CUT_COMMAND = r"kbpg [^\n;]*--cut-transactions"


@dataclass(frozen=True)
class Work:
    """`prepare(lab, stack)` returns the command's arguments. Pooled clients of `reconnecting` may be disconnected."""

    name: str
    command: str
    prepare: Callable = lambda lab, stack: ""
    layout: str = "default"
    reconnecting: tuple[str, ...] = ()
    keeps_cluster: bool = False
    refusal_code: int = 1

    def command_line(self, lab, stack):
        return f"kbpg --yes {self.command} {self.prepare(lab, stack) or ''}"

    @property
    def param(self):
        marks = [pytest.mark.layout(self.layout), *[pytest.mark.keeps_cluster] * self.keeps_cluster]
        if self.command.startswith("upgrade"):
            marks.append(pytest.mark.postgresql_16)
        return pytest.param(self, id=self.name, marks=marks)


def change_option_by_hand(lab, host, container):
    """The container is then replaced, as it is for a new image."""
    lab.sh(host, f"docker update --restart always {container}")


def change_pgbouncer(lab, stack):
    change_option_by_hand(lab, PROXIES[0], "pgbouncer")
    return "04"


def change_primary_container(lab, stack):
    change_option_by_hand(lab, lab.leader(), "patroni")


def new_haproxy_image(lab, stack):
    lab.set("build", revision="planned-work")
    return "03"


def publish_package(lab, stack):
    stack.enter_context(package_repository(lab)).publish_update()


def update_without_pull(lab, stack):
    publish_package(lab, stack)
    return "--no-pull"


def update_first(lab, stack):
    publish_package(lab, stack)
    lab.json("images", "update", "--no-pull")


def open_image_window(lab, stack):
    open_window(lab, ["images"])
    lab.json("step", "11")
    publish_package(lab, stack)
    return "--now"


def raise_limit_first(lab, stack):
    """Lowering it restarts the primary in place."""
    lab.json("config", "set", "max_locks_per_transaction=200")
    return "max_locks_per_transaction"


def list_spare_volume(lab, stack):
    lab.everywhere(f"echo '{SPARE_VOLUME} {SPARE_VOLUME} none bind,nofail' > /etc/fstab", DB)
    stack.callback(lab.everywhere, ": > /etc/fstab", DB)
    return f"--to {SPARE_VOLUME}"


def unlist_primary(lab, stack):
    lab.list_hosts([next(name for name in DB if name != lab.leader())], PROXIES)


def unlist_proxy(lab, stack):
    lab.list_hosts(DB, PROXIES[1:])


def other_store(lab, stack):
    lab.edit(consensus="raft" if lab.settings.get("consensus") == "etcd" else "etcd")


def new_version(lab, stack):
    ensure_base_images(print, 18, lab.pgvector)
    return "--to 18"


def upgrade_first(lab, stack):
    lab.json("upgrade", *new_version(lab, stack).split())


RESTARTS = (
    Work("switchover", "switchover", keeps_cluster=True),
    Work("restart", "restart", keeps_cluster=True),
    Work("config-set", "config set", lambda lab, stack: "max_files_per_process=1100", keeps_cluster=True),
    Work("config-unset", "config unset", raise_limit_first, keeps_cluster=True),
    Work("apply-all", "apply-all", change_primary_container, keeps_cluster=True),
    Work("pgbouncer", "step", change_pgbouncer, reconnecting=PROXIES[:1]),
    Work("haproxy", "step", new_haproxy_image),
    Work(
        "reboot", "reboot", lambda lab, stack: f"--host {lab.leader()},{PROXIES[0]}", reconnecting=PROXIES[:1]
    ),
    Work("images-update", "images update", update_without_pull),
    Work("images-rollback", "images rollback", update_first),
    Work("maintenance", "maintenance run", open_image_window, refusal_code=3),
)
MOVES = (
    Work("move-data", "move-data", list_spare_volume),
    Work("remove-primary", "apply-all", unlist_primary),
    Work("remove-proxy", "apply-all", unlist_proxy, reconnecting=PROXIES[:1]),
    Work("store-migration", "apply-all", other_store),
    Work("rotate-raft", "credentials rotate", lambda lab, stack: "raft", layout="raft"),
    Work("upgrade", "upgrade", new_version, layout="backup"),
    Work("upgrade-undo", "upgrade undo", upgrade_first, layout="backup"),
)
"""Work that moves data, hosts, the consensus store or the version. It is slow, so it has its own shards."""
PLANNED_WORK = RESTARTS + MOVES
TESTED_ELSEWHERE = {
    "credentials resume-rotation": "a refusal halfway prints it: tests/lab/transactions/test_halfway.py",
    "diagnose repair": "it runs the steps, as apply-all does",
    "upgrade prepare": "it is the first part of upgrade",
    "site switchover": "it needs two sites: tests/lab/two_sites",
}


@contextmanager
def long_transaction(lab, port=6432):
    """A transaction through the first proxy that never ends by itself. Yields its backend's pid."""
    connection = lab.connect(PROXIES[0], port, application_name="nightly-job")
    try:
        connection.execute("begin")
        yield connection.execute("select pg_backend_pid(), pg_current_xact_id()").fetchone()[0]
    finally:
        connection.close()


def service_starts(lab):
    """Compare two results to detect the restart of a container or of PostgreSQL."""
    return lab.started(), [psql(lab, host, "select pg_postmaster_start_time()") for host in DB]
