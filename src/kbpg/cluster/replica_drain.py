"""Before a replica stops, send new reads elsewhere, and give its sessions the time that `session_rule.py` allows."""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from kbpg.cluster.session_rule import POLL_INTERVAL, SessionRule
from kbpg.common.errors import HostError
from kbpg.common.local import detached_script, load_host_script
from kbpg.common.wait import Poll
from kbpg.engine.model import Interruption, Runtime
from kbpg.services.haproxy import HaproxyFact, Server
from kbpg.services.layout import HAPROXY
from kbpg.services.patroni import read_node

MAX_DRAIN_SECONDS = 600
"""After this long, a proxy uses the replica again even if kbpg has lost its connection without closing it."""
START_TIMEOUT = 10.0
_DRAIN_SCRIPT = load_host_script("drain-replica.sh")


@contextmanager
def draining_replica(runtime: Runtime, name: str) -> Iterator[None]:
    """Stop or promote the replica in the context. This does nothing for a primary, or a node that is down."""
    status = read_node(runtime, name)
    with ExitStack() as stack:
        if status and status.is_running and not status.is_primary:
            _drain(runtime, name, stack)
        yield


def report_replica_sessions(runtime: Runtime, name: str) -> None:
    """For a replica that is stopped without waiting."""
    rule = SessionRule(runtime, Interruption(replicas=frozenset({name})))
    rule.read_sessions()
    rule.report_disconnects()


def _drain(runtime: Runtime, name: str, stack: ExitStack) -> None:
    rule = SessionRule(runtime, Interruption(replicas=frozenset({name})))
    proxies = _proxies_with_other_server(runtime, name)
    for proxy in proxies:
        with suppress(HostError):  # its reads are then cut with the others
            argv = detached_script(_DRAIN_SCRIPT, "kbpg-drain", HAPROXY, name, MAX_DRAIN_SECONDS)
            drain = runtime.hosts[proxy].start_background(
                argv, shown=f"send no new reads to {name}", marker="kbpg-drain:", timeout=START_TIMEOUT
            )
            stack.callback(drain.release)
    _await_sessions(runtime, rule, name, proxies)
    rule.report_disconnects()


def _proxies_with_other_server(runtime: Runtime, name: str) -> list[str]:
    """Return the proxies that send reads to this replica, and have somewhere else to send them."""
    inventory = runtime.context.inventory
    fact = HaproxyFact(inventory.ports.stats)
    proxies = [proxy for proxy in runtime.context.proxy_names if proxy in runtime.hosts]
    facts = runtime.refresh_facts(dict.fromkeys(proxies, (fact,)))

    def has_other_server(servers: Sequence[Server]) -> bool:
        up = {each.name for each in servers if each.proxy == "replicas" and each.is_up}
        return name in up and (len(up) > 1 or inventory.haproxy.read_fallback == "primary")

    return [proxy for proxy in proxies if has_other_server(facts.get_or_none(fact, proxy) or ())]


def _await_sessions(runtime: Runtime, rule: SessionRule, name: str, proxies: Sequence[str]) -> None:
    """Wait for the transactions that are open now, and until the PgBouncers have moved their read pools."""
    began = time.monotonic()
    for attempt, _ in enumerate(Poll(rule.max_wait, POLL_INTERVAL)):
        waited = time.monotonic() - began
        rule.read_sessions()
        sessions = [each for each in rule.sessions if each.node == name]
        transactions = [each for each in sessions if each.seconds > waited]
        if not transactions and not any(each.pgbouncer and each.haproxy in proxies for each in sessions):
            return
        if transactions and attempt == 0:
            runtime.report(f"waiting for up to {rule.max_wait:g} s for reads, such as {transactions[0]}")
