"""Find the hosts that the installed cluster still has, but the inventory no longer lists.

Patroni's configuration on each host names all db hosts and proxies until step 02 rewrites it, so an interrupted
removal is found again. A db host that returns later is found as a member of the consensus store.
"""

import re
from dataclasses import dataclass, replace

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactsByHost, merge_facts
from kbpg.inventory.hosts import Role
from kbpg.services.consensus import consensus_store, member_status_fact
from kbpg.services.node_roles import is_configured_as_voter, patroni_config_fact
from kbpg.services.quorum import MemberFact
from kbpg.services.state_file import is_plain_name

# These match what templates/patroni/patroni.yml.j2 renders
_OWN_ADDRESS = re.compile(r"^  connect_address: \W?([0-9.]+):", re.MULTILINE)
_DB_ADDRESS = re.compile(r" replication replicator (?!127\.0\.0\.1/)([0-9.]+)/32 ")
_OTHER_SITE = re.compile(r"^    peer_(?:db|proxies): \W?([0-9. ]+)", re.MULTILINE)
_MEMBER_ADDRESS = re.compile(r"^    - \W?([0-9.]+):\d+\W?$", re.MULTILINE)
_PROXY_ADDRESS = re.compile(r" all replicator,rewind_user ([0-9.]+)/32 reject")


@dataclass(frozen=True)
class UnlistedHost:
    """The `roles` that an address no longer has. `moved` is the inventory's host that had this address before.

    One that `loses_vote` is still a db host, but has become replica-only.
    """

    address: str
    roles: frozenset[Role]
    moved: str = ""
    loses_vote: bool = False


def _member_fact(context: Context) -> MemberFact:
    return replace(member_status_fact(context), settling=0.0)


def membership_facts(context: Context) -> FactsByHost:
    return merge_facts(
        dict.fromkeys(context.host_names, (patroni_config_fact(context),)),
        dict.fromkeys(consensus_store(context).member_hosts, (_member_fact(context),)),
    )


def find_unlisted_hosts(context: Context, facts: Facts) -> list[UnlistedHost]:
    inventory = context.inventory
    db = set[str]()
    proxies = set[str]()
    moved = dict[str, str]()
    voting = set[str]()
    for host in context.hosts:
        found = facts.get_or_none(patroni_config_fact(context), host.name)
        text = (found.text if found else None) or ""
        if f"scope: {inventory.cluster.name}\n" in text.replace('"', "").replace("'", ""):
            other_site = " ".join(_OTHER_SITE.findall(text)).split()
            db.update(set(_DB_ADDRESS.findall(text)).difference(other_site))
            proxies.update(set(_PROXY_ADDRESS.findall(text)).difference(other_site))
            voting.update(_OWN_ADDRESS.findall(text) if is_configured_as_voter(found) else ())
            voting.update(_MEMBER_ADDRESS.findall(text) if inventory.consensus_ports else ())
            moved |= {own: host.name for own in _OWN_ADDRESS.findall(text) if own != host.address}
    for name in consensus_store(context).member_hosts:
        if status := facts.get_or_none(_member_fact(context), name):
            db.update(partner.rpartition(":")[0] for partner in status.partners)
            port = consensus_store(context).member_port
            voting.update(
                host.address for host in inventory.db if f"{host.address}:{port}" in status.partners
            )
    demoted = voting & {host.address for host in inventory.topology.replica_only_hosts}
    left: dict[Role, set[str]] = {
        "db": demoted | db - {host.address for host in inventory.db},
        "proxy": proxies - {host.address for host in inventory.proxies},
    }
    return [
        UnlistedHost(
            address,
            frozenset(role for role in left if address in left[role]),
            moved.get(address, ""),
            address in demoted,
        )
        for address in sorted(left["db"] | left["proxy"])
        if is_plain_name(address)
    ]
