"""Session isolation and authentication with a real PgBouncer and PostgreSQL."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from tests.fakes.small_cluster import context
from tests.golden.containers import PATRONI_IMAGE, container, docker, log

from kbpg.common.wait import Poll
from kbpg.engine.transport.trust import TlsState
from kbpg.services.templates import render
from kbpg.steps.images import PGBOUNCER_IMAGE
from kbpg.steps.resources.userlist import UNMATCHABLE_VERIFIER

pytestmark = pytest.mark.docker

INSIDE = Path(__file__).parent / "inside"
LEADER, REPLICA = 5432, 5434
"""As in inside/pooled.py."""
POOLER = """socat TCP-LISTEN:5433,bind=127.0.0.1,reuseaddr,fork TCP:127.0.0.1:{reads} &
exec pgbouncer /etc/pgbouncer/pgbouncer.ini"""
"""PgBouncer, and a forwarder in place of HAProxy's read port."""


OWN = '"pgbouncer_auth" "lookup"'
RELOADED = "got SIGHUP"


@dataclass(frozen=True)
class Cluster:
    """A primary and a replica in one container, whose network the PgBouncers share. `joined` is one of them."""

    name: str
    joined: str = ""

    def ask(self, what: str) -> Any:
        """Return what a function of inside/pooled.py returns."""
        done = docker("exec", self.name, "python", "/tmp/pooled.py", what, deadline=120)
        assert done.returncode == 0, done.stderr.decode()
        return json.loads(done.stdout)

    def errors(self) -> list[str]:
        """Return what PgBouncer has logged as an error."""
        return [line for line in log(self.joined).splitlines() if " ERROR " in line]

    def know(self, verifiers: dict[str, str]) -> dict[str, str | int]:
        """Put these verifiers into PgBouncer's userlist, reload it, and return the login results of two roles."""
        lines = [f'"{name}" "{verifier}"' for name, verifier in verifiers.items()]
        script = "cd /etc/pgbouncer && cat >next && mv next userlist.txt && kill -HUP 1"
        before = log(self.joined).count(RELOADED)
        docker("exec", "-i", self.joined, "sh", "-c", script, stdin="\n".join([OWN, *lines, ""]).encode())
        for _ in Poll(10, 0.05):
            if log(self.joined).count(RELOADED) > before:
                break
        return self.ask("let_in")

    @contextmanager
    def pooler(self, isolation: str, reads: int = LEADER) -> Iterator[Cluster]:
        """Yield the cluster once a PgBouncer with this isolation serves it. Reads go to the server on that port."""
        settings = f"tls: off\npgbouncer: {{isolation: {isolation}}}\n"
        inventory = context(settings).inventory
        host = inventory.proxies[0]
        ini = render("pgbouncer/pgbouncer.ini.j2", inventory=inventory, host=host, tls=TlsState("off"))
        files = {
            "/etc/pgbouncer/pgbouncer.ini": ini,
            "/etc/pgbouncer/userlist.txt": f"{OWN}\n",
        }
        command = ("sh", "-c", POOLER.format(reads=reads))
        with container(PGBOUNCER_IMAGE, command, files, network=f"container:{self.name}") as pooler:
            docker("start", pooler)
            assert self.ask("answers") == 1, log(pooler)
            yield replace(self, joined=pooler)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    inventory = context("tls: off\n").inventory
    files = {
        "/tmp/pooled.py": (INSIDE / "pooled.py").read_text(),
        "/tmp/pgbouncer_auth.sql": render("sql/pgbouncer_auth.sql.j2", inventory=inventory),
    }
    # PgBouncer also listens on its host's address, which does not exist here
    options = ("--sysctl", "net.ipv4.ip_nonlocal_bind=1", "--init")
    with container(PATRONI_IMAGE, ("sleep", "infinity"), files, *options) as name:
        docker("start", name)
        found = Cluster(name)
        found.ask("start")
        yield found


@pytest.mark.parametrize("isolation", ["idle", "strict"])
def test_session_state_is_reset_for_the_next_client(cluster: Cluster, isolation: str) -> None:
    with cluster.pooler(isolation) as pooled:
        seen = pooled.ask("left")
        assert {what: in_the_end for what, (_, in_the_end) in seen.items()} == dict.fromkeys(seen, True)
        if isolation == "strict":
            assert {what: at_once for what, (at_once, _) in seen.items()} == dict.fromkeys(seen, True)
        assert pooled.ask("prepared") is True
        assert pooled.errors() == []


@pytest.mark.parametrize("isolation", ["idle", "strict"])
@pytest.mark.parametrize("reads", [LEADER, REPLICA], ids=["leader", "replica"])
def test_read_only_client_cannot_enable_writes_for_other_clients(
    cluster: Cluster, isolation: str, reads: int
) -> None:
    """PgBouncer tracks the setting per client: only the client that turned it off can write."""
    with cluster.pooler(isolation, reads) as pooled:
        seen = pooled.ask("guarded")
        refused, written = "ReadOnlySqlTransaction", "INSERT 0 1"
        own = written if reads == LEADER else refused
        assert seen.pop("before") == refused
        assert seen == {statement: [refused, own] for statement in seen}
        assert pooled.ask("names") == ["shop", "bill", ""]
        assert pooled.errors() == []


@pytest.mark.parametrize("isolation", ["idle", "strict"])
def test_read_only_session_does_not_make_other_clients_read_only(cluster: Cluster, isolation: str) -> None:
    with cluster.pooler(isolation) as pooled:
        assert pooled.ask("reads_alone") == ["INSERT 0 1", "ReadOnlySqlTransaction"]


def test_role_settings_apply_to_the_next_client_of_that_role(cluster: Cluster) -> None:
    with cluster.pooler("idle") as pooled:
        assert pooled.ask("own_settings") == ["on", "INSERT 0 1"]


def test_an_unlisted_database_can_be_dropped_right_after_its_last_use(cluster: Cluster) -> None:
    """PostgreSQL waits 5 s for its connections to end."""
    with cluster.pooler("idle") as pooled:
        assert pooled.ask("dropped") == "DROP DATABASE"


def test_harmless_startup_parameters_are_ignored_and_others_refused(cluster: Cluster) -> None:
    with cluster.pooler("idle") as pooled:
        refused = "unsupported startup parameter in options: "
        assert pooled.ask("startup") == {
            **dict.fromkeys(("jit=off", "extra_float_digits=2", "geqo=off", "DateStyle=ISO"), 1),
            "work_mem=1MB": f"{refused}work_mem",
        }


def test_idle_isolation_ignores_an_unreported_search_path(cluster: Cluster) -> None:
    with cluster.pooler("idle") as pooled:
        assert pooled.ask("startup_search_path") == ['"$user", public'] * 2


def test_a_startup_search_path_holds_whatever_an_earlier_transaction_did(cluster: Cluster) -> None:
    with cluster.pooler("strict") as pooled:
        seen = pooled.ask("search_paths")
        assert seen == {statement: ["x", "x", '"$user", public'] for statement in seen}
        assert len(seen) == 5


def test_a_client_that_leaves_search_path_alone_keeps_its_server_connection(cluster: Cluster) -> None:
    with cluster.pooler("strict") as pooled:
        assert pooled.ask("backends_used") <= 3


def test_a_failed_reset_closes_the_server_connection(cluster: Cluster) -> None:
    with cluster.pooler("strict", REPLICA) as pooled:
        assert pooled.ask("after_failed_reset") == [""] * 10


def test_a_failed_copy_releases_its_server_connection(cluster: Cluster) -> None:
    """PgBouncer 1.24.1 keeps it for as long as the client stays connected."""
    with cluster.pooler("idle") as pooled:
        assert pooled.ask("failed_copies") == 1


def test_role_in_the_userlist_needs_no_auth_query(cluster: Cluster) -> None:
    with cluster.pooler("idle") as pooled:
        verifiers = pooled.ask("verifiers")
        assert pooled.know({"kb_app": verifiers["kb_app"]}) == {"kb_app": 1, "kb_reader": 1}
        assert pooled.ask("without_lookup") == {"kb_app": 1, "kb_reader": "bouncer config error"}


def test_an_unmatchable_verifier_locks_a_role_out(cluster: Cluster) -> None:
    """`steps/resources/userlist.py` writes it instead of removing a role."""
    with cluster.pooler("idle") as pooled:
        verifiers = pooled.ask("verifiers")
        assert pooled.know(verifiers) == {"kb_app": 1, "kb_reader": 1}
        refused = "SASL authentication failed"
        assert pooled.know({**verifiers, "kb_reader": UNMATCHABLE_VERIFIER}) == {
            "kb_app": 1,
            "kb_reader": refused,
        }
        assert pooled.know(verifiers) == {"kb_app": 1, "kb_reader": 1}
