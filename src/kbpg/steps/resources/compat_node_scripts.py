"""Remove the scripts that kbpg 0.1 to 0.4 installed next to Patroni's configuration, in place of node.zip."""

from kbpg.engine.facts import Facts
from kbpg.engine.model import ABSENT, Change, Resource, Runtime, Want
from kbpg.services.docker import DB_CONTAINERS
from kbpg.services.layout import PATRONI
from kbpg.services.node_package import NODE_ZIP
from kbpg.steps.resources.files import ListingFact

FORMER_SCRIPTS = frozenset(
    {
        "guard.py",
        "node_fencing.py",
        "node_hooks.py",
        "node_monitor.py",
        "node_peer.py",
        "node_probes.py",
        "node_site.py",
        "node_site_hooks.py",
        "node_staleness.py",
        "replica_guard.py",
        "watchdog.py",
    }
)


class RemovedFormerScripts(Resource):
    """They stay until the container has been replaced, because the former one needs them to restart."""

    id = "removed:former scripts"

    def __init__(self, directory: str) -> None:
        self._listing = ListingFact(directory)
        self.facts = (self._listing, DB_CONTAINERS)

    def _unused_scripts(self, facts: Facts) -> list[str]:
        container = facts.get(DB_CONTAINERS).get(PATRONI)
        if not container or not any(NODE_ZIP in word for word in container["Config"]["Cmd"] or ()):
            return []
        return sorted(facts.get(self._listing) & FORMER_SCRIPTS)

    def want(self, facts: Facts) -> Want:
        return ABSENT

    def have(self, facts: Facts) -> Want:
        scripts = self._unused_scripts(facts)
        return {"files": " ".join(scripts)} if scripts else ABSENT

    def fix(self, runtime: Runtime, change: Change) -> None:
        paths = [f"{self._listing.path}/{name}" for name in self._unused_scripts(runtime.facts)]
        runtime.host.run(["rm", "-f", *paths])
