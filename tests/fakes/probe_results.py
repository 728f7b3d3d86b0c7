"""What the probes of a healthy cluster return."""

from kbpg.cluster.assessment.host_promises import CONNECTION_PROBES, NODE_PROBES
from kbpg.services.host_probes import ProbeResult, ProbeResults


def passed_probes(fact):
    results = [ProbeResult(probe, "ok") for probe in NODE_PROBES]
    results += [ProbeResult(probe, "ok", peer) for peer in fact.peers for probe in CONNECTION_PROBES]
    return ProbeResults(0.0, tuple(results))
