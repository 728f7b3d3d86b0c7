"""What access rules need from the hosts, and the check that the nodes have them."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import Change, Impact, Requirement, Resource, Runtime, Want
from kbpg.engine.transport.host import Output
from kbpg.inventory import access_rules
from kbpg.inventory.hba import CERT, EVERYWHERE, LDAP, REJECT
from kbpg.inventory.model import Inventory
from kbpg.services.docker import ImagesFact, signal_container_command
from kbpg.services.files import FileFact, FileState
from kbpg.services.layout import PATRONI, host_paths
from kbpg.steps.resources.container import ONE_OFF_OPTIONS
from kbpg.steps.resources.patroni import RELOAD_MARGIN


def describe_limits(inventory: Inventory) -> Iterator[str]:
    """Yield the ports that reject a role because they cannot enforce its rule, and what else may surprise."""
    ports = inventory.ports
    for role in access_rules.restricted_roles(inventory):
        if not role.access.allows_unpooled:
            what = "certificate" if role.access.method == CERT else "address"
            yield f"ports {ports.primary} and {ports.replicas} reject {role.name}: they cannot check its {what}"
        if role.access.method == LDAP:
            yield f"port {ports.pgbouncer} rejects {role.name}: PgBouncer cannot use LDAP"
    if inventory.cluster.load_balancer and any(role.access.networks for role in inventory.roles):
        yield f"access.networks works only if {inventory.cluster.load_balancer} preserves the clients' addresses"
    for record in access_rules.custom_records(inventory):
        covered = [host.name for host in inventory.proxies if record.covers(host.address)]
        if covered and record.network != EVERYWHERE:
            yield f"{record.origin} applies to every client of {', '.join(covered)}, whatever its address"
        elif not covered:
            yield f"{record.origin} applies only to connections to the db hosts, not to clients of the proxies"
        if covered and record.method != REJECT and (record.options or record.method == CERT):
            yield f"port {ports.pgbouncer} rejects the logins that {record.origin} matches"


class PoolerCanPresentCertificate(Requirement):
    """A PgBouncer that already serves clients must be able to present its certificate before the nodes ask for it."""

    id = "access rules:pgbouncer"

    def __init__(self, context: Context, *, adopting: bool) -> None:
        self._ini = FileFact(f"{host_paths(context).pgbouncer_dir}/pgbouncer.ini")
        self._adopting = adopting
        self._roles = ", ".join(role.name for role in access_rules.pooler_only_roles(context.inventory))
        self.facts = (self._ini,)

    def problem(self, facts: Facts) -> list[str]:
        found = facts.get(self._ini)
        if not self._adopting and not (found and "\nserver_tls_sslmode = disable\n" in (found.text or "")):
            return []
        first = "adopt the cluster" if self._adopting else "apply tls: require"
        return [
            f"{self._roles} could not connect until PgBouncer presents its certificate",
            f"hint: first {first} without access.networks and method cert, then add them",
        ]


@dataclass(frozen=True)
class LdapSupportFact(ShellFact[bool]):
    image: str
    major: int
    asks_docker = True
    live = True

    @property
    def script(self) -> str:
        run = ["docker", "run", "--pull", "never", *ONE_OFF_OPTIONS, "--entrypoint", "grep", self.image]
        return shlex.join(
            ["timeout", "20", *run, "-c", "ldap_unbind", f"/usr/lib/postgresql/{self.major}/bin/postgres"]
        )

    def parse(self, output: Output) -> bool:
        if not output.stdout.strip().isdecimal():
            raise NotKnown(f"could not examine image {self.image}: {output.stderr.strip()}")
        return int(output.stdout) > 0


class ImageSupportsLdap(Requirement):
    """Without LDAP support, PostgreSQL would ignore the new pg_hba.conf, and then fail to start."""

    id = "ldap support"

    def __init__(self, image: str, inputs: str, major: int) -> None:
        self._inputs = inputs
        self._built = ImagesFact((image,))
        self._fact = LdapSupportFact(image, major)
        self.facts = (self._built, self._fact)

    def problem(self, facts: Facts) -> list[str]:
        built = facts.get(self._built).get(self._fact.image)
        if built is None or built.inputs != self._inputs:
            raise NotKnown(f"waiting for image {self._fact.image}")
        if facts.get(self._fact):
            return []
        return [
            f"PostgreSQL in {self._fact.image} was built without LDAP",
            "hint: remove access.ldap, or set build.images.pgvector to an image that supports it",
        ]


@dataclass(frozen=True)
class PgHbaFact(FileFact):
    """Patroni writes the file, in the cycle after a reload."""

    live = True

    @property
    def key(self) -> str:
        return f"pg_hba:{self.path}:{self.secret}"


class PgHbaWritten(Resource):
    """The node's pg_hba.conf has the inventory's records for TCP, and no others."""

    id = "pg_hba.conf"

    def __init__(self, context: Context) -> None:
        self._lines = list(
            map(str, access_rules.pg_hba_records(context.inventory, context.tls.hba_record_type))
        )
        self._fact = PgHbaFact(f"{host_paths(context).pgdata}/pg_hba.conf")
        self.facts = (self._fact,)

    def _matches(self, file: FileState | None) -> bool:
        lines = ((file and file.text) or "").splitlines()
        return [line for line in lines if line and not line.startswith(("#", "local "))] == self._lines

    def want(self, facts: Facts) -> Want:
        return {"records": "match"}

    def have(self, facts: Facts) -> Want:
        return {"records": "match" if self._matches(facts.get(self._fact)) else "differ"}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD if facts.get(self._fact) else Impact.NONE

    def fix(self, runtime: Runtime, change: Change) -> None:
        runtime.host.run(signal_container_command(PATRONI, "HUP"))
        seconds = 2 * runtime.context.inventory.timers.loop_wait + RELOAD_MARGIN
        runtime.wait_for(self._fact, runtime.place, seconds, self._matches)

    def failure_hint(self, facts: Facts) -> str:
        return "Patroni 3 replaces a pg_hba.conf that was edited by hand only at a restart: kbpg restart"
