"""The containers that run `templates/consensus/bridge.py` on a db host during a migration of the consensus store."""

import json
from dataclasses import dataclass, replace

from kbpg.engine.context import Context
from kbpg.engine.model import ABSENT, Change, Runtime
from kbpg.services import external_etcd
from kbpg.services.consensus import consensus_store
from kbpg.services.docker import BRIDGE_CONTAINERS, inspect_images
from kbpg.services.files import make_directory
from kbpg.services.layout import BRIDGE, OWNER, RAFT_VOTER, host_paths
from kbpg.services.templates import templates_directory
from kbpg.steps.images import patroni_image
from kbpg.steps.resources.container import (
    Container,
    ContainerConfiguration,
    ContainerSpec,
)
from kbpg.steps.resources.image_build import ImageSpec

SCRIPT = "/etc/bridge/bridge.py"
COMMAND_TIMEOUT = 60.0


@dataclass(frozen=True)
class Bridge:
    """`old` and `new` are the contexts with the two stores."""

    old: Context
    new: Context

    def write_files(self, runtime: Runtime) -> None:
        stores = {each.inventory.consensus: consensus_store(each) for each in (self.old, self.new)}
        settings: dict[str, object] = {
            "name": runtime.place,
            "prefix": external_etcd.key_prefix(self.old.inventory),
            "stores": list(stores),
            **{name: store.bridge_settings(runtime.place) for name, store in stores.items()},
        }
        directory = host_paths(self.old).bridge_dir
        make_directory(runtime.host, directory, OWNER, 0o700)
        files = {
            "bridge.py": (templates_directory() / "consensus/bridge.py").read_bytes(),
            "bridge.json": json.dumps(settings).encode(),
        }
        for name, content in files.items():
            runtime.host.write(f"{directory}/{name}", content, owner=OWNER, mode=0o600)

    def start(self, runtime: Runtime) -> None:
        tls = f"{host_paths(self.old).patroni_dir}/tls:/etc/patroni/tls:ro"
        mounts = (*consensus_store(self.old).bridge_mounts, *consensus_store(self.new).bridge_mounts)
        self._start_container(runtime, BRIDGE, patroni_image(self.new), "run", tls, *mounts)

    def start_raft_voter(self, runtime: Runtime) -> None:
        """`runtime` has the context with Raft."""
        raft_directory = f"{host_paths(self.old).raft_dir}:/var/lib/raft:rw"
        self._start_container(runtime, RAFT_VOTER, self._raft_image(runtime), "vote", raft_directory)

    def _raft_image(self, runtime: Runtime) -> ImageSpec:
        """The image for etcd may lack Raft's patches. The one that it has replaced on the host has them."""
        image = patroni_image(runtime.context)
        previous = inspect_images(runtime.host, [image.previous_tag]).get(image.previous_tag)
        if image.matches(previous, architecture=""):
            return replace(image, name=image.previous_tag)
        return patroni_image(self.new)

    def execute(self, runtime: Runtime, command: str) -> None:
        runtime.host.run(["docker", "exec", BRIDGE, "python3", SCRIPT, command], timeout=COMMAND_TIMEOUT)

    def _start_container(
        self, runtime: Runtime, name: str, image: ImageSpec, command: str, *mounts: str
    ) -> None:
        paths = host_paths(self.old)
        spec = ContainerSpec(
            name=name,
            image=image.name,
            inputs=image.inputs,
            command=("python3", SCRIPT, command),
            mounts=(f"{paths.bridge_dir}:/etc/bridge:ro", *mounts),
            stop_timeout=5,
        )
        config = ContainerConfiguration(name, paths.loaded_config_marker(name), "")
        Container(spec, BRIDGE_CONTAINERS, config).fix(runtime, Change(ABSENT, {}))
