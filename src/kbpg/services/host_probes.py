"""The probes that run in a service's container (templates/host/verify-service.sh), and their stored results."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from kbpg.common.local import load_host_script
from kbpg.common.text import escape_unprintable
from kbpg.engine.context import Context
from kbpg.engine.facts import Fact, NotKnown, ShellFact
from kbpg.engine.transport.host import LOW_PRIORITY, Output
from kbpg.services.consensus import consensus_store
from kbpg.services.layout import CONTAINER_DATA_PATH, HAPROXY, PATRONI, PGBOUNCER, host_paths

PROBE_TIMEOUT = 30
NODE_MAX_AGE = 900
"""Seconds; three of the node's own intervals (on_host/node/verify_periodically.py)."""
FILES_MAX_AGE = 86400
"""Seconds, for results that depend only on files. A change of those ends them at once."""
MAX_DETAIL_LENGTH = 400
DATA_PROBE = "data"
MOUNTS_PROBE = "mounts"  # also in templates/host/hidden-data.sh
"""It runs on the host, because the container does not see later mounts. Only a failure has a result."""
_OLDER_RESULTS = "older results"
_VERIFY_SERVICE = load_host_script("verify-service.sh")
_HIDDEN_DATA = load_host_script("hidden-data.sh")


@dataclass(frozen=True)
class ProbeResult:
    """`peer` is an address, or ""."""

    probe: str
    outcome: str
    peer: str = ""
    detail: str = ""


@dataclass(frozen=True)
class ProbeResults:
    age: float
    results: tuple[ProbeResult, ...]


@dataclass(frozen=True)
class ProbesFact(Fact[ProbeResults]):
    """The results of either subclass. They share a key, so new results replace the stored ones."""

    container: str

    @property
    def key(self) -> str:
        return f"probes:{self.container}"

    @property
    def stored_file(self) -> str:
        return f"/run/kbpg-verified-{self.container}"


@dataclass(frozen=True)
class RunProbesFact(ProbesFact, ShellFact[ProbeResults]):
    """Runs the probes now, and stores their output.

    For a node, `peers` are the addresses that it connects to, and `pgdata` is its data directory on the host.
    """

    peers: tuple[str, ...] = ()
    pgdata: str | None = None
    asks_docker = True
    live = True

    @property
    def script(self) -> str:
        run = _probe_command(self.container, self.peers)
        if self.pgdata:
            arguments = (self.container, f"{CONTAINER_DATA_PATH}/pgdata", self.pgdata)
            find_hidden = shlex.join(["sh", "-c", _HIDDEN_DATA, "hidden-data", *arguments])
            run = f"{find_hidden} | grep -a . || {run}"
        return (
            f"began=$(date +%s.%N); results=$({run}) || exit; umask 077; "
            f"printf '%s\\n' \"$results\" | tee {self.stored_file}; touch -d @$began {self.stored_file}; true"
        )

    def parse(self, output: Output) -> ProbeResults:
        if not output.ok:
            raise NotKnown(f"the probe did not finish in the container {self.container}")
        return ProbeResults(0.0, _parse_results(output.stdout.splitlines()))


@dataclass(frozen=True)
class StoredProbesFact(ProbesFact, ShellFact[ProbeResults]):
    """The newest stored results, unless they have expired or a file under `inputs` has changed since.

    `periodic_file` is where the service itself stores them. It runs fewer probes than kbpg, so a failure in the older
    file counts, at any age, until the same probe has run again.
    """

    inputs: tuple[str, ...]
    max_age: int = FILES_MAX_AGE
    periodic_file: str | None = None

    @classmethod
    def for_container(cls, context: Context, container: str) -> StoredProbesFact:
        paths = host_paths(context)
        if container == PATRONI:
            inputs = (paths.patroni_dir, f"{paths.pgdata}/postgresql.auto.conf")
            return cls(container, inputs, NODE_MAX_AGE, f"{paths.data_mount}/.verified")
        proxies = {HAPROXY: (paths.haproxy_dir,), PGBOUNCER: (paths.pgbouncer_dir,)}
        return cls(container, proxies.get(container, (paths.etcd_dir, paths.etcd_data_dir)))

    @property
    def script(self) -> str:
        files = shlex.join(filter(None, (self.stored_file, self.periodic_file)))
        not_a_log = "! -name db ! -name '*.wal'"
        return (
            f"stored=$(find {files} -type f -printf '%Ts %p\\n' 2>/dev/null | sort -rn); "
            """newest=$(printf %s "$stored" | head -n 1); file=${newest#* }; """
            """older=$(printf %s "$stored" | sed -n '2s/^[0-9]* //p'); """
            f'changed=$(find {shlex.join(self.inputs)} {not_a_log} -cnewer "$file" -print -quit) && '
            '[ -z "$changed" ] && echo $(($(date +%s) - ${newest%% *})) && head -c 65536 "$file" && '
            f"""if [ "$older" ]; then printf '\\n{_OLDER_RESULTS}\\n'; head -c 65536 "$older"; fi"""
        )

    def parse(self, output: Output) -> ProbeResults:
        if not output.ok:
            raise NotKnown("not verified since its files changed")
        newest, _, older = output.stdout.partition(f"\n{_OLDER_RESULTS}\n")
        age, *lines = newest.splitlines()
        if not 0 <= int(age) <= self.max_age:
            raise NotKnown("not verified recently")
        results = _parse_results(lines)
        checked = {(each.probe, each.peer) for each in results}
        failures = [each for each in _parse_results(older.splitlines()) if each.outcome == "failed"]
        unchecked = [each for each in failures if (each.probe, each.peer) not in checked]
        return ProbeResults(int(age), (*results, *unchecked))


@dataclass(frozen=True)
class DataProbeFact(ShellFact[ProbeResult]):
    """The node's probe of its data, run now. It describes a fault also while PostgreSQL is down, but as `unknown`."""

    asks_docker = True
    live = True

    @property
    def script(self) -> str:
        return _probe_command(PATRONI, ())

    def parse(self, output: Output) -> ProbeResult:
        for result in _parse_results(output.stdout.splitlines()):
            if result.probe == DATA_PROBE:
                return result
        raise NotKnown("the probe of the data directory did not run")


def _probe_command(container: str, peers: Sequence[str]) -> str:
    """A process in a container does not inherit the script's priority, and would compete with the service."""
    inside = ["timeout", str(PROBE_TIMEOUT), "sh", "-c", _VERIFY_SERVICE, "verify", container]
    return shlex.join(["docker", "exec", container, *LOW_PRIORITY, *inside, *peers])


def _parse_results(lines: Sequence[str]) -> tuple[ProbeResult, ...]:
    rows = [[escape_unprintable(field[:MAX_DETAIL_LENGTH]) for field in line.split("\t")] for line in lines]
    return tuple(ProbeResult(*row) for row in rows if len(row) == 4)


def probed_containers(context: Context, host: str) -> list[str]:
    """Return the containers without which the host serves no client."""
    store = consensus_store(context)
    containers = []
    if host in context.db_names:
        containers.append(PATRONI)
    if host in store.member_hosts:
        containers += store.own_containers
    if host in context.proxy_names:
        containers += [HAPROXY, PGBOUNCER]
    return containers
