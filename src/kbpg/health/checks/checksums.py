"""Health checks for damaged data pages. They have no automatic repair: the operator decides which copy to discard."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from kbpg.cluster.assessment import rules
from kbpg.cluster.assessment.queries import CHECKSUM_FAILURE_DAYS
from kbpg.health.check import Check, Observation
from kbpg.health.checks.remedies import index_build_command
from kbpg.health.checks.replacement import confirm_damage
from kbpg.health.finding import Severity
from kbpg.health.follow_up import relation_query
from kbpg.health.snapshot import Snapshot
from kbpg.services.damaged_pages import LoggedPagesFact, Page, Relation, damaged_pages, page_validity
from kbpg.services.layout import OWNER, PATRONI

MANUAL = "docs/emergencies.md#checksum-failure"


@dataclass(frozen=True)
class Remedy:
    command: str
    explanation: str


NO_INTACT_NODE = Remedy(
    f"copy the data directory of every node, then follow {MANUAL}",
    "do not reinitialize this node: no node that could replace it is known to be intact",
)


def check_damaged_pages(snapshot: Snapshot) -> Iterable[Observation]:
    for problem in snapshot.health.of_kind(rules.PAGES_DAMAGED):
        host = problem.host
        relations = {page: _relation_of(snapshot, page) for page in damaged_pages(snapshot.facts, host)}
        names = dict.fromkeys(str(relation or page.path) for page, relation in relations.items())
        indexes = [relation for relation in relations.values() if relation and relation.is_index]
        if len(indexes) == len(relations) and _gets_new_indexes(snapshot, host):
            remedy = _rebuild(indexes)
        else:
            remedy = _replace_node(snapshot, host)
        blocks = ", ".join(f"block {page.block} of {page.path}" for page in relations)
        yield Observation(host, f"damaged: {', '.join(names)}", (blocks, remedy.explanation), remedy.command)


def _relation_of(snapshot: Snapshot, page: Page) -> Relation | None:
    if snapshot.primary is None:
        return None
    fact = relation_query(snapshot.context, snapshot.facts, snapshot.primary, page)
    return snapshot.on_primary(fact) if fact else None


def _gets_new_indexes(snapshot: Snapshot, host: str) -> bool:
    """A replica's replay may have stopped at the damaged page, and a standby site cannot run REINDEX."""
    is_current = host == snapshot.primary or host in snapshot.streaming_replicas
    return is_current and not snapshot.health.state.source_nodes


def _rebuild(indexes: Sequence[Relation]) -> Remedy:
    commands = []
    for index in dict.fromkeys(indexes):
        reindex = "reindex index concurrently" if index.rebuilds_concurrently else "reindex index"
        commands.append(index_build_command([f"{reindex} {index.name}"], index.database))
    explanation = "rebuilding an index on the primary replaces it on every node"
    if not all(index.rebuilds_concurrently for index in indexes):
        explanation += "; without CONCURRENTLY, its table is blocked meanwhile"
    return Remedy(" && ".join(commands), explanation)


def _replace_node(snapshot: Snapshot, host: str) -> Remedy:
    source = _intact_source(snapshot, host)
    if source is None:
        return NO_INTACT_NODE
    logged = snapshot.facts.get_or_none(LoggedPagesFact.for_cluster(snapshot.context), host) or ()
    damage = confirm_damage(
        host,
        has_failed_itself=any(page in logged for page in damaged_pages(snapshot.facts, host)),
        second_check="the pages on its disk are invalid",
    )
    if damage is None:
        return Remedy(
            _read_all_tables_command(snapshot, host),
            f"PostgreSQL on {host} has not rejected these pages; if it does now, diagnose prints the next step",
        )
    commands = [_read_all_tables_command(snapshot, source), damage.command]
    if host == snapshot.primary:
        commands.insert(0, f"{{kbpg}} switchover --to {source}")
    return Remedy(
        " && ".join(commands),
        f"these pages are intact on {source}; {host} is replaced only if every table can be read there",
    )


def _intact_source(snapshot: Snapshot, host: str) -> str | None:
    """Return a node that is or can become the primary, has the host's damaged pages, and has no known damage."""
    if snapshot.primary is None:
        return None
    candidates = [snapshot.primary]
    if host == snapshot.primary:
        candidates = [
            name for name in snapshot.context.topology.promotable if name in snapshot.streaming_replicas
        ]
    needed = set(damaged_pages(snapshot.facts, host))
    for name in candidates:
        validity = page_validity(snapshot.facts, name)
        if needed <= validity.keys() and all(validity.values()):
            return name
    return None


def _read_all_tables_command(snapshot: Snapshot, host: str) -> str:
    """Unlike pg_amcheck, this needs no extension in the databases."""
    command = snapshot.format_ssh_command(
        host,
        f"docker exec --user {OWNER} {PATRONI} pg_dumpall --host=/var/run/postgresql --no-sync --file=/dev/null",
        f"--port={snapshot.inventory.ports.postgresql}",
        f"--username={snapshot.inventory.cluster.superuser}",
    )
    return command.replace(
        "ssh", "ssh -n", 1
    )  # leave the input to the next command, which asks for confirmation


def check_past_failures(snapshot: Snapshot) -> Iterable[Observation]:
    for host, status in snapshot.on_nodes(snapshot.ask.postgres).items():
        if status.last_checksum_failure and not damaged_pages(snapshot.facts, host):
            seen = (
                f"the last was at {status.last_checksum_failure}; its log names no page that is still damaged"
            )
            yield Observation(host, seen)


CHECKS = (
    Check(
        "checksum-failure",
        "data pages are damaged",
        Severity.CRITICAL,
        "queries that read these pages fail, and the disk or memory that damaged them may damage more",
        f"rebuild an index, or replace the node from an intact one: {MANUAL}",
        check_damaged_pages,
    ),
    Check(
        "checksum-failure-past",
        f"a checksum has failed in the last {CHECKSUM_FAILURE_DAYS} days",
        Severity.NOTICE,
        "PostgreSQL verifies only the pages that it reads, so others may be damaged too",
        f"check the hardware and the data of {{host}}: {MANUAL}",
        check_past_failures,
    ),
)
