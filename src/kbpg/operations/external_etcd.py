"""What `kbpg upgrade` and `kbpg destroy` do in an external etcd."""

from collections.abc import Collection
from dataclasses import replace

from kbpg.common.errors import Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Runtime
from kbpg.services.external_etcd import ExternalEtcdFact, ExternalEtcdView, key_prefix


def _read_views(runtime: Runtime, fact: ExternalEtcdFact) -> dict[str, ExternalEtcdView]:
    facts = runtime.refresh_facts(dict.fromkeys(runtime.context.db_names, (fact,)))
    return fact.views(facts, runtime.context.db_names)


def require_namespace_access(runtime: Runtime, namespace: str) -> None:
    """Raise `Refused` unless the db hosts can write the cluster's keys in this namespace."""
    prefix = key_prefix(runtime.context.inventory, namespace)
    fact = replace(ExternalEtcdFact.from_context(runtime.context), prefix=prefix)
    for view in _read_views(runtime, fact).values():
        if not view.has_quorum:
            raise Refused(
                f"cannot write {prefix} in etcd, where the new version's cluster would keep its keys",
                detail=view.endpoint_errors,
                hint="etcdctl role grant-permission ROLE --prefix readwrite /pg",
            )


def delete_cluster_keys(runtime: Runtime, system_identifiers: Collection[str]) -> bool:
    """Delete the keys of the stopped cluster, unless they are another one's. Return whether any were deleted.

    A failure is only reported: it must not prevent the removal of a cluster whose etcd is gone.
    """
    fact = ExternalEtcdFact.from_context(runtime.context)
    why = "no db host can use it"
    for name, view in _read_views(runtime, fact).items():
        if not view.has_quorum:
            continue
        if not view.system_identifier or view.system_identifier not in system_identifiers:
            return False
        try:
            fact.delete_keys(
                runtime.hosts[name], next(each for each, error in view.endpoints.items() if not error)
            )
        except NotKnown as error:
            why = error.reason
        else:
            return True
    runtime.report(f"could not delete the keys in etcd ({why}); run: etcdctl del --prefix {fact.prefix}")
    return False
