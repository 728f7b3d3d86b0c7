"""The promises that the hosts' own probes verify: each service would start, and each node could follow the others."""

import shlex
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from kbpg.cluster.assessment.promises import Outcome, Promise, Verification
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.services.host_probes import (
    DATA_PROBE,
    MOUNTS_PROBE,
    ProbeResult,
    ProbeResults,
    ProbesFact,
    RunProbesFact,
    StoredProbesFact,
    probed_containers,
)
from kbpg.services.layout import ETCD, OWNER, PATRONI, host_paths

PARAMETERS_PROBE = "parameters"
NODE_PROBES = ("configuration", "permissions", DATA_PROBE, PARAMETERS_PROBE)
CONNECTION_PROBES = ("replication", "rewind", "Patroni")
HIDDEN_DATA_REMEDY = (
    "do not restart the node; on {host}, unmount the volume that hides its data, or put the original directory "
    "back, and undo the change in /etc/fstab"
)


@dataclass(frozen=True)
class Service:
    host: str
    container: str

    def stored_probes(self, context: Context) -> StoredProbesFact:
        return StoredProbesFact.for_container(context, self.container)

    def new_probes(self, context: Context, running_nodes: Collection[str]) -> RunProbesFact:
        peers = [context.inventory.host(name) for name in self._peers(context) if name in running_nodes]
        pgdata = host_paths(context).pgdata if self.container == PATRONI else None
        return RunProbesFact(self.container, tuple(str(peer.address) for peer in peers), pgdata)

    def _peers(self, context: Context) -> list[str]:
        """Return the nodes that this service may have to follow."""
        if self.container != PATRONI:
            return []
        return [name for name in context.topology.promotable if name != self.host]

    def verifications(self, context: Context, facts: Facts, primary: str | None) -> Iterator[Verification]:
        """A result that the host has left out is unknown."""
        found, why_missing = self._read(facts)
        start = self._start_result(found, why_missing)
        remedy = _start_remedy(context, start.probe, self.host, primary)
        yield Verification(
            Promise.RESTART,
            self.host,
            self.container,
            _outcome(start),
            found.age,
            start.detail,
            remedy,
            probe=start.probe,
        )
        for peer in self._peers(context):
            for probe in CONNECTION_PROBES:
                result = _find(found, probe, str(context.inventory.host(peer).address), why_missing)
                subject = f"{probe} connection to {peer}"
                yield Verification(
                    Promise.FAILOVER,
                    self.host,
                    subject,
                    _outcome(result),
                    found.age,
                    result.detail,
                    peer=peer,
                )

    def _read(self, facts: Facts) -> tuple[ProbeResults, str]:
        fact = ProbesFact(self.container)
        try:
            found = facts.get(fact, self.host) if facts.was_queried(fact, self.host) else ProbeResults(0, ())
        except NotKnown as error:
            return ProbeResults(0, ()), error.reason
        return found, "not checked"

    def _start_result(self, found: ProbeResults, why_missing: str) -> ProbeResult:
        expected = NODE_PROBES if self.container == PATRONI else NODE_PROBES[:1]
        results = [each for each in found.results if not each.peer]
        results += [_find(found, probe, "", why_missing) for probe in expected]
        return next((each for each in results if _outcome(each) is not Outcome.OK), results[0])


def list_services(context: Context) -> list[Service]:
    return [Service(host, name) for host in context.host_names for name in probed_containers(context, host)]


def _find(found: ProbeResults, probe: str, peer: str, why_missing: str) -> ProbeResult:
    matching = (each for each in found.results if (each.probe, each.peer) == (probe, peer))
    return next(matching, ProbeResult(probe, Outcome.UNKNOWN, peer, why_missing))


def _outcome(result: ProbeResult) -> Outcome:
    return next((each for each in Outcome if each == result.outcome), Outcome.UNKNOWN)


def _start_remedy(context: Context, probe: str, host: str, primary: str | None) -> str:
    paths = host_paths(context)
    if directory := {"permissions": paths.pgdata, "store permissions": paths.etcd_data_dir}.get(probe):
        quoted = shlex.quote(directory)
        return context.ssh_command(host, f"chown -R -h {OWNER} {quoted} && chmod -R u+rwX {quoted}")
    if probe == MOUNTS_PROBE:
        return HIDDEN_DATA_REMEDY.format(host=host)
    if probe == "store":
        data = shlex.quote(f"{paths.etcd_data_dir}/data")
        set_aside = context.ssh_command(host, f"docker rm -f {ETCD}; mv -T {data} {data}.before-$(date +%s)")
        return f"on one host at a time, run: {set_aside}; {{kbpg}} apply-all"
    if probe == PARAMETERS_PROBE:
        return "correct the parameter or the file that the message names while PostgreSQL is still running"
    if probe != DATA_PROBE:
        return f"{{kbpg}} apply-all --host {host}"
    if not context.inventory.has_failover:
        return "undo the change in the data directory while PostgreSQL is still running"
    # One probe does not justify replacing the data. If the start fails too, `postgres-down` has that remedy.
    restart = shlex.join(["patronictl", "restart", context.inventory.cluster.name, host, "--force"])
    command = context.ssh_command(host, f"docker exec {PATRONI} {restart}")
    if host == primary:
        command = "{kbpg} switchover --skip-verification"
    return (
        "undo the change in the data directory. Otherwise restart the node as a replica; if it stays down, "
        f"diagnose prints the next step. For that, run: {command}"
    )
