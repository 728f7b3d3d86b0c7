"""Which consensus store the installed cluster uses. It differs from the inventory's until `apply-all` migrates it."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from typing import cast

from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, Facts
from kbpg.inventory.model import ConsensusName
from kbpg.services.data_directory import ownership_record_path, parse_json_object
from kbpg.services.files import FileFact
from kbpg.services.state_file import CONSENSUS_STATE

_NAMES = ("raft", "etcd")


@dataclass(frozen=True)
class ConsensusRecord:
    """With `leaving`, a migration away from `store` has begun. The record with the highest `serial` counts."""

    store: ConsensusName
    leaving: bool = False
    serial: int = 0

    def to_text(self) -> str:
        return json.dumps(asdict(self)) + "\n"


def other_store(store: ConsensusName) -> ConsensusName:
    return "etcd" if store == "raft" else "raft"


def record_facts(context: Context) -> tuple[Fact[object], ...]:
    """Return what `find_record` needs from each db host."""
    return CONSENSUS_STATE.fact(context), _ownership_fact(context)


def _ownership_fact(context: Context) -> FileFact:
    return FileFact(ownership_record_path(context.inventory.cluster.base_dir))


def find_record(context: Context, facts: Facts) -> ConsensusRecord:
    """A cluster that has only ever used Raft has no record. Empty hosts get the inventory's store."""
    names, found = [host.name for host in context.inventory.db], []
    for file in (facts.get_or_none(CONSENSUS_STATE.fact(context), name) for name in names):
        fields = parse_json_object(file.text if file else None)
        if fields.get("store") in _NAMES and isinstance(fields.get("serial"), int):
            store = cast("ConsensusName", fields["store"])
            found.append(ConsensusRecord(store, bool(fields.get("leaving")), fields["serial"]))
    installed = any(facts.get_or_none(_ownership_fact(context), name) for name in names)
    default = ConsensusRecord("raft" if installed else context.inventory.consensus)
    return max(found, key=lambda each: each.serial, default=default)


def with_store(context: Context, store: ConsensusName) -> Context:
    return replace(context, inventory=context.inventory.model_copy(update={"consensus": store}))


def with_installed_store(context: Context, facts: Facts) -> Context:
    """Return the context itself, or, if a migration is due or unfinished, one with the store in use."""
    record = find_record(context, facts)
    if context.next_consensus or (record.store == context.inventory.consensus and not record.leaving):
        return context
    return replace(with_store(context, record.store), next_consensus=context.inventory.consensus)


def describe_migration(record: ConsensusRecord) -> str:
    """Describe the migration of a context that has `next_consensus`."""
    other = other_store(record.store)
    if record.leaving:
        return f"the migration from {record.store} to {other} has not finished"
    return f"the inventory has consensus: {other}, but the cluster uses {record.store}"
