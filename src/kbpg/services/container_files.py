"""Read a container's files without calling Docker, which would slow down `kbpg status`."""

from dataclasses import dataclass
from typing import Any

from kbpg.engine.facts import ShellFact
from kbpg.engine.transport.host import Output
from kbpg.services.docker import ContainerProbe

CONTAINERS_DIR = "/var/lib/docker/containers"


@dataclass(frozen=True)
class WithoutDocker(ShellFact[object]):
    """The probe's shortcut, under the probe's key. It asks Docker only if `CONTAINERS_DIR` has no such process."""

    probe: ContainerProbe[Any]
    live = True

    @property
    def key(self) -> str:
        return self.probe.key

    @property
    def script(self) -> str:
        name = self.probe.container
        pid_and_log = r's/.*"Pid":\([1-9][0-9]*\),.*"LogPath":"\([^"]*\)".*/\1 \2/p'
        return (
            f"""at=$(grep -hsF '"Name":"/{name}"' {CONTAINERS_DIR}/*/config.v2.json | sed -n '{pid_and_log}'); """
            f"""[ "$at" ] || at=$(timeout 2 docker inspect -f '{{{{.State.Pid}}}} {{{{.LogPath}}}}' {name}); """
            f"root=/proc/${{at%% *}}/root; log=${{at#* }}; {self.probe.shortcut}"
        )

    def parse(self, output: Output) -> object:
        return self.probe.parse(output)
