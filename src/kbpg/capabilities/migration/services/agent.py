"""Send the migration agent (`kbpg.on_host.migration`) to a db host, and run its commands."""

import functools
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from kbpg.common.secret import Secret
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer
from kbpg.on_host import migration as agent
from kbpg.on_host.migration.messages import AwaitComparison, ForgetComparison, MigrationRequest, Verified
from kbpg.on_host.protocol import Reply
from kbpg.services.agent_client import AgentClient
from kbpg.services.agent_zip import build_agent_zip
from kbpg.services.layout import OWNER, PATRONI, host_paths

PROGRAM = "/tmp/kbpg-migration.zip"  # noqa: S108 (private to the container)
CONTAINER_CONFIG_DIR = "/etc/patroni"
UPGRADE_PASSWORD_FILE = "upgrade.pgpass"  # noqa: S105 (a file name)


@functools.cache
def _program() -> bytes:
    main = f"from {agent.__name__}.commands import main\nraise SystemExit(main())\n"
    return build_agent_zip(agent, main=main, compression=zipfile.ZIP_DEFLATED)


def install_agent(host: Writer, container: str = PATRONI) -> AgentClient:
    inside = ["docker", "exec", "--interactive", container]
    host.run([*inside, "sh", "-c", 'cat > "$0.$$" && mv "$0.$$" "$0"', PROGRAM], stdin=_program())
    return AgentClient("migration agent", host, [*inside, "python3", PROGRAM])


def call_agent(host: Writer, request: MigrationRequest[Reply], container: str = PATRONI) -> Reply:
    """Raises `HostError`."""
    return install_agent(host, container).call(request)


def call_with_progress(
    host: Writer, request: MigrationRequest[Reply], report: Callable[[str], None]
) -> Reply:
    return install_agent(host).call_with_progress(request, report)


@contextmanager
def resumed_comparison(
    host: Writer, report: Callable[[str], None], *, skip_checksums: bool
) -> Iterator[None]:
    """Let the verification in this block continue an interrupted one."""
    if not skip_checksums:
        call_with_progress(host, AwaitComparison(), report)
    yield
    call_agent(host, ForgetComparison())


def report_verification(found: Verified, report: Callable[[str], None]) -> None:
    for warning in found.warnings:
        report(f"warning: {warning}")
    rows = (
        "no rows were compared" if found.tables is None else f"all {found.tables} tables have the same rows"
    )
    report(f"the schema and privileges are verified, and {rows}")


def local_server(context: Context) -> dict[str, str]:
    port = context.inventory.ports.postgresql
    user = context.credentials.superuser
    return {"host": "/var/run/postgresql", "port": str(port), "user": user, "dbname": "postgres"}


def remote_primary(context: Context, hosts: Sequence[str]) -> dict[str, str]:
    verified = {"sslmode": "verify-full", "sslrootcert": f"{CONTAINER_CONFIG_DIR}/tls/ca.crt"}
    return {
        **local_server(context),
        "host": ",".join(str(context.inventory.host(name).address) for name in hosts),
        "target_session_attrs": "primary",
        "connect_timeout": "3",
        "passfile": f"{CONTAINER_CONFIG_DIR}/{UPGRADE_PASSWORD_FILE}",
        **(verified if context.tls.mode == "require" else {}),
    }


def password_file(password: Secret) -> str:
    """Return the content of a libpq password file. With one, pg_subscription and backups hold no password."""
    return "*:*:*:*:" + password.reveal().replace("\\", "\\\\").replace(":", "\\:") + "\n"


def write_private_file(context: Context, hosts: Iterable[Writer], name: str, content: str) -> None:
    """Write a file that PostgreSQL and the agent find in `CONTAINER_CONFIG_DIR`."""
    for host in hosts:
        host.write(f"{host_paths(context).patroni_dir}/{name}", content.encode(), owner=OWNER, mode=0o600)


def remove_private_files(context: Context, hosts: Iterable[Writer], *names: str) -> None:
    for host in hosts:
        host.run(["rm", "-f", *(f"{host_paths(context).patroni_dir}/{name}" for name in names)])
