"""Part of step 04: keepalived on the proxies, which assigns `cluster.virtual_ip` to one that can serve clients."""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass

from kbpg.cluster.client_pause import pause_proxy_clients
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Change, Impact, Interruption, Placed, Runtime, Stage, State, on_each
from kbpg.inventory.hosts import Host
from kbpg.services.docker import KEEPALIVED_CONTAINER, is_container_running, signal_container_command
from kbpg.services.files import combined_digest
from kbpg.services.layout import KEEPALIVED, host_paths
from kbpg.services.templates import render, templates_directory
from kbpg.services.virtual_ip import AddressesFact, ReachableFact, holders
from kbpg.steps.images import keepalived_image
from kbpg.steps.resources.container import (
    Container,
    ContainerConfiguration,
    ContainerSpec,
    LoadedConfiguration,
    RemovedContainers,
    read_log_tail,
)
from kbpg.steps.resources.files import Directory, File
from kbpg.steps.resources.image import Images
from kbpg.steps.resources.probe import Probe
from kbpg.steps.resources.rolling import OneProxyAtATime
from kbpg.steps.stage_list import on_cluster, on_controller, on_host

SCRIPT = "supervise.sh"
SCRIPT_REVISION = "2"
"""A new revision restarts keepalived, which moves the address."""
STOP_TIMEOUT = 10
ELECTION_DEADLINE = 15.0
"""Seconds until one proxy has the address."""
MEMORY = 64 << 20
NO_PEER = "127.0.0.1"
"""The only proxy advertises to itself, because keepalived would use multicast without a peer."""


def stages(context: Context) -> Sequence[Stage]:
    """Return the stages. Without `cluster.virtual_ip`, they remove what was installed earlier."""
    names = context.proxy_names
    address = context.inventory.cluster.virtual_ip
    if address is None:
        return (Stage("remove keepalived", on_each(names, KeepalivedRemoved(context))),)
    proxies = [_resources(context, host, address) for host in context.inventory.proxies]
    probe = _one_holder_probe(context, address)
    return (
        Stage("keepalived image", on_controller(Images(KEEPALIVED, [keepalived_image(context)], names))),
        # The proxy with the address must advertise to a new one before that starts, or both would take it
        Stage("keepalived peers", tuple(item for proxy in proxies for item in proxy.configuration)),
        Stage(KEEPALIVED, tuple(proxy.container for proxy in proxies), OneProxyAtATime(lambda name: probe)),
        Stage("virtual IP address", on_cluster(probe, _reachable_probe(context, address))),
    )


def render_config(context: Context, host: Host, interface: str) -> bytes:
    address = str(context.inventory.cluster.virtual_ip)
    return render(
        "keepalived/keepalived.conf.j2",
        host=host,
        interface=interface,
        address=address,
        router_id=int(address.rpartition(".")[2]) or 255,
        peers=[each.address for each in context.inventory.proxies if each.name != host.name] or [NO_PEER],
    ).encode()


@dataclass(frozen=True)
class _ProxyResources:
    configuration: Sequence[Placed]
    """The files and their reload."""
    container: Placed


def _resources(context: Context, host: Host, address: str) -> _ProxyResources:
    paths = host_paths(context)
    image = keepalived_image(context)
    addresses = AddressesFact()
    directory = paths.keepalived_dir
    marker = paths.loaded_config_marker(KEEPALIVED)

    def render_for_interface(facts: Facts) -> bytes:
        if (interface := facts.get(addresses, host.name).get(host.address)) is None:
            raise NotKnown(f"{host.address} is not assigned to any interface")
        return render_config(context, host, interface)

    file = File(
        f"{directory}/keepalived.conf",
        render_for_interface,
        marker=marker,
        sources=[(host.name, addresses)],
        impact=Impact.RELOAD,
    )
    script = File(f"{directory}/{SCRIPT}", (templates_directory() / KEEPALIVED / SCRIPT).read_bytes())
    config = ContainerConfiguration(KEEPALIVED, marker, combined_digest([render_config(context, host, "")]))
    spec = ContainerSpec(
        name=KEEPALIVED,
        image=image.name,
        inputs=image.inputs,
        command=("bash", f"/etc/kbpg/{SCRIPT}", address),
        mounts=(f"{directory}:/etc/kbpg:ro",),
        stop_timeout=STOP_TIMEOUT,
        restart_for=SCRIPT_REVISION,
        tmpfs=("/run:mode=0700,size=1m",),
        user="0:0",  # Docker gives other users no capabilities
        cap_add=("NET_ADMIN", "NET_RAW"),
        memory=MEMORY,
    )
    loaded = LoadedConfiguration(config, KEEPALIVED_CONTAINER, _reload, [file])
    return _ProxyResources(
        configuration=on_host(host.name, Directory(directory), script, file, loaded),
        container=Placed(host.name, KeepalivedContainer(spec, config, address)),
    )


class KeepalivedContainer(Container):
    """Replacing it moves the address to another proxy, so the transactions of the address's clients finish first."""

    def __init__(self, spec: ContainerSpec, config: ContainerConfiguration, address: str) -> None:
        super().__init__(spec, KEEPALIVED_CONTAINER, config)
        self._address = address
        self.facts = (*self.facts, AddressesFact())

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        has_address = self._address in (facts.get_or_none(AddressesFact()) or ())
        moves_address = has_address and self.impact(change, facts) >= Impact.RESTART
        return Interruption.of_proxies([facts.here] if moves_address else [])

    def fix(self, runtime: Runtime, change: Change) -> None:
        interruption = self.interruption(change, runtime.facts)
        doing = "a restart of keepalived"
        with pause_proxy_clients(runtime, interruption, doing) if interruption else nullcontext():
            super().fix(runtime, change)


def _reload(runtime: Runtime) -> None:
    """Reload; the address stays where it is. A stopped keepalived is started by the next stage."""
    if is_container_running(runtime.facts.get_or_none(KEEPALIVED_CONTAINER), KEEPALIVED):
        runtime.host.run(signal_container_command(KEEPALIVED, "HUP"))


class KeepalivedRemoved(RemovedContainers):
    def __init__(self, context: Context) -> None:
        paths = host_paths(context)
        super().__init__(context, f"container:{KEEPALIVED}", [KEEPALIVED], (paths.keepalived_dir,))

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RESTART

    def interruption(self, change: Change, facts: Facts) -> Interruption:
        """The inventory no longer has the address, so any proxy may hold it."""
        return Interruption.of_proxies([facts.here])

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return ["remove: clients can no longer connect to the virtual IP address"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Stop it first: a killed keepalived would leave the address on the interface."""
        interruption = Interruption.of_proxies([runtime.place])
        with pause_proxy_clients(runtime, interruption, "the removal of keepalived"):
            runtime.host.run(["docker", "stop", KEEPALIVED], timeout=STOP_TIMEOUT + 30, check=False)
        super().fix(runtime, change)


def _one_holder_probe(context: Context, address: str) -> Probe:
    names = context.proxy_names

    def read_state(facts: Facts) -> State:
        found = holders(context, facts)
        if not found:  # it may be on a proxy that --host excludes
            for name in names:
                facts.get(AddressesFact(), name)
        return {"proxies with the address": len(found)}

    def collect_logs(runtime: Runtime) -> list[str]:
        hint = "every proxy takes the address if a firewall blocks VRRP (IP protocol 112) between them"
        logs = [f"{name}: {line}" for name in names for line in read_log_tail(runtime, KEEPALIVED, name)]
        return [*logs, hint] if len(holders(context, runtime.facts)) > 1 else logs

    return Probe(
        f"one proxy has {address}",
        {"proxies with the address": 1},
        read_state,
        [(name, AddressesFact()) for name in names],
        deadline=ELECTION_DEADLINE,
        evidence_of=collect_logs,
    )


def _reachable_probe(context: Context, address: str) -> Probe:
    """Return the probe that the network delivers packets for the address, which many cloud networks do not."""
    fact = ReachableFact(address, context.inventory.ports.pgbouncer)
    names = [name for name in context.host_names if name in context.scope]

    def read_state(facts: Facts) -> State:
        return {"cannot connect": ", ".join(name for name in names if not facts.get(fact, name)) or "none"}

    return Probe(
        f"every host reaches {address}",
        {"cannot connect": "none"},
        read_state,
        [(name, fact) for name in names],
        deadline=ELECTION_DEADLINE,
        evidence_of=lambda runtime: [
            "most cloud networks need a load balancer instead: see docs/virtual-ip.md"
        ],
    )
