"""The three inventories whose rendered files are kept, and how they are rendered."""

from dataclasses import dataclass
from pathlib import Path

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.secret import Secret
from kbpg.credentials.certificates.loading import pki_for_inventory
from kbpg.credentials.model import Credentials
from kbpg.engine.context import Context
from kbpg.engine.transport.trust import TLS_DIRECTORY, TlsState
from kbpg.inventory.hosts import Host
from kbpg.inventory.load import load
from kbpg.inventory.model import Inventory
from kbpg.services import patroni, postgres
from kbpg.services.templates import render
from kbpg.steps.node import tls_file_contents
from kbpg.steps.resources import firewall
from kbpg.steps.s03_haproxy import SCRIPTS

HERE = Path(__file__).parent
GB = 1024**3
PLAIN = "correct-horse-battery-staple"
ODD = "a'b\"c$d\\e%f@g:h/i ü€😀;#{{ x }}"


@dataclass(frozen=True)
class Case:
    """An inventory, the hardware of its db hosts, and a password for every role."""

    name: str
    inventory_path: Path
    memory: int
    cores: int
    password: str

    @property
    def inventory(self) -> Inventory:
        return load(self.inventory_path)

    def files(self) -> dict[str, str]:
        """Return every rendered file by its path below the case's directory."""
        inventory = self.inventory
        parameters = postgres.compute_parameters(self.memory, self.cores, inventory)
        keeper = inventory.repository_host
        common = {
            "inventory": inventory,
            "credentials": credentials(self.password),
            "rest_user": "kbpg",
            "tls": TlsState(inventory.tls.mode),
            "restores": "",
            "receiver": keeper.name if keeper and inventory.backup and inventory.backup.stream_wal else "",
        }
        found = {
            "patroni/Dockerfile": render("patroni/Dockerfile.j2", **common),
            "haproxy/Dockerfile": render("haproxy/Dockerfile.j2", **common),
            "pgbouncer/Dockerfile": render("pgbouncer/Dockerfile.j2", **common),
            "pgbouncer/userlist.txt": render("pgbouncer/userlist.txt.j2", **common),
            "patroni/bootstrap.yml": render(
                "patroni/bootstrap.yml.j2",
                dynamic=patroni.build_dynamic_config(inventory, parameters),
                **common,
            ),
            "sql/pgbouncer_auth.sql": render("sql/pgbouncer_auth.sql.j2", **common),
            "sql/pgbouncer_user_lookup.body.sql": render("sql/pgbouncer_user_lookup.body.sql.j2", **common),
        }
        for node in (inventory.db[0], inventory.db[-1]):
            for name in ("patroni.yml", "secrets.yml"):
                found[f"patroni/{node.name}/{name}"] = render(f"patroni/{name}.j2", host=node, **common)
        for host in inventory.proxies:
            for name in ("haproxy/haproxy.cfg", "pgbouncer/pgbouncer.ini", "pgbouncer/fallback.ini"):
                program, file = name.split("/")
                found[f"{program}/{host.name}/{file}"] = render(f"{name}.j2", host=host, **common)
        for each in (inventory.db[0], inventory.proxies[0]):
            found[f"firewall/{each.name}/firewall.nft"] = firewall.render_rules_file(inventory, each).decode()
        found[f"firewall/{firewall.FIREWALL_UNIT}"] = firewall.render_unit_file(inventory).decode()
        return found


def other_files(inventory: Inventory, host: Host, program: str) -> dict[str, str]:
    """Return the files that `program` reads besides its configuration, by container path. Certificates are
    generated.
    """
    context = Context(
        inventory, credentials(PLAIN), pki=pki_for_inventory(inventory), capabilities=CAPABILITIES
    )
    found = tls_file_contents(context, host, bundle=program == "haproxy")
    names = SCRIPTS if program == "haproxy" else ()
    scripts = {f"/etc/haproxy/{name}": render(f"haproxy/{name}") for name in names}
    return scripts | {f"/etc/{program}/{TLS_DIRECTORY}/{name}": text.decode() for name, text in found.items()}


def credentials(password: str) -> Credentials:
    """Return credentials with one password for every role. The REST API's is ASCII, as Patroni requires."""
    secret = Secret(password)
    return Credentials(
        superuser="kb_admin",
        app_user="kb_app",
        superuser_password=secret,
        app_password=secret,
        replication_password=secret,
        rewind_password=secret,
        pgbouncer_password=secret,
        raft_password=secret,
        rest_password=Secret(password.encode("ascii", "ignore").decode()),
    )


CASES = (
    Case("default", HERE.parents[1] / "inventory.yaml", 8 * GB, 4, PLAIN),
    Case("five", HERE / "five" / "inventory.yaml", 64 * GB + 5_000_000, 16, PLAIN),
    Case("old", HERE / "old" / "inventory.yaml", GB, 1, ODD),
)
