"""Which consensus store the installed cluster uses. It differs from the inventory's until `apply-all` migrates it."""

import json
import shlex
from dataclasses import asdict, dataclass
from typing import cast, get_args

from kbpg.common.errors import Refused, UsageError
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.inventory.model import ConsensusName
from kbpg.inventory.rules.external_services import lacks_external_etcd
from kbpg.services.data_directory import cluster_record_fact
from kbpg.services.state_file import CONSENSUS_STATE, DamagedState, newest_of

_NAMES = get_args(ConsensusName)
RESERVED_LEADER = "kbpg-former-primary"
"""During a migration, the primary's name in the new store (templates/consensus/bridge.py)."""


@dataclass(frozen=True)
class ConsensusRecord:
    """`leaving` is the target of a migration that has begun. The record with the highest `serial` counts."""

    store: ConsensusName
    leaving: ConsensusName | None = None
    serial: int = 0

    def to_text(self) -> str:
        return json.dumps(asdict(self) | {"leaving": self.leaving or False}) + "\n"


IMPLIED_RECORD = ConsensusRecord("raft")
"""That of an installed cluster without the file."""


def other_store(store: ConsensusName) -> ConsensusName:
    """Return another store that kbpg manages."""
    return cast("ConsensusName", next(name for name in _NAMES if name != store))


def record_facts(context: Context) -> tuple[Fact[object], ...]:
    return CONSENSUS_STATE.fact(context), cluster_record_fact(context.inventory)


def find_record(context: Context, facts: Facts) -> ConsensusRecord:
    """A cluster that has only ever used Raft has no record. Empty hosts get the inventory's store."""
    names = [host.name for host in context.inventory.db]
    try:
        copies = CONSENSUS_STATE.copies(context, facts, names, _parse_record)
    except DamagedState as damaged:
        # Every command reads this file, also in an emergency, so one intact copy is enough
        copies = damaged.intact
        if not any(copies.values()):
            raise _unknown_store_error(context, damaged) from None
    installed = any(facts.get_or_none(cluster_record_fact(context.inventory), name) for name in names)
    default = IMPLIED_RECORD if installed else ConsensusRecord(context.inventory.consensus)
    return newest_of(copies.values()) or default


def _unknown_store_error(context: Context, damaged: DamagedState) -> Refused:
    record = ConsensusRecord(context.declared.consensus)
    write = context.ssh_command(damaged.hosts[0], shlex.join(["tee", CONSENSUS_STATE.path(context)]))
    return Refused(
        damaged.message,
        detail=[f"if the cluster uses {record.store} and no migration has begun, write the file again"],
        hint=f"echo {shlex.quote(record.to_text().strip())} | {write}",
    )


def _parse_record(text: str) -> ConsensusRecord:
    fields = json.loads(text)
    if fields["store"] not in _NAMES or not isinstance(fields["serial"], int):
        raise ValueError("invalid store or serial")
    leaving = other_store(fields["store"]) if fields.get("leaving") is True else fields.get("leaving")
    return ConsensusRecord(fields["store"], leaving if leaving in _NAMES else None, fields["serial"])


def with_store(context: Context, store: ConsensusName) -> Context:
    """Raises `UsageError` if the inventory does not describe that store."""
    inventory = context.inventory.model_copy(update={"consensus": store})
    if lacks_external_etcd(inventory):
        raise UsageError(
            "the cluster uses an external etcd, but the inventory has no section external_etcd",
            hint="keep that section until kbpg apply-all has migrated the cluster",
        )
    return context.with_effective_inventory(inventory)


def with_installed_store(context: Context, facts: Facts) -> Context:
    """Return the context with the store in use; the same object if that is already in effect."""
    store = find_record(context, facts).store
    is_resolved = context.inventory.consensus != context.declared.consensus
    return context if is_resolved or store == context.inventory.consensus else with_store(context, store)


def is_migration_due(context: Context, facts: Facts) -> bool:
    """Return whether the store in effect is not the declared one, or a migration is unfinished."""
    return context.inventory.consensus != context.declared.consensus or bool(
        find_record(context, facts).leaving
    )


def describe_migration(context: Context, record: ConsensusRecord) -> str:
    if record.leaving:
        return f"the migration from {record.store} to {record.leaving} has not finished"
    return f"the inventory has consensus: {context.declared.consensus}, but the cluster uses {record.store}"
