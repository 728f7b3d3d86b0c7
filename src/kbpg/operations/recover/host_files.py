"""Read files from whichever hosts have them."""

from collections.abc import Collection, Iterable, Mapping

from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.gather import gather
from kbpg.engine.model import CLUSTER
from kbpg.engine.transport.host import Reader
from kbpg.services.files import FileFact


class HostFiles:
    def __init__(self, hosts: Mapping[str, Reader], paths: Iterable[str]) -> None:
        known = FactStore()
        gather(hosts, known, dict.fromkeys(hosts, tuple(map(FileFact, paths))))
        self._names = list(hosts)
        self._facts = Facts(known, CLUSTER)

    def on(self, host: str, path: str) -> str | None:
        file = self._facts.get_or_none(FileFact(path), host)
        return file.text if file else None

    def all_copies(self, path: str) -> dict[str, str]:
        return {name: text for name in self._names if (text := self.on(name, path))}

    def most_common(self, path: str) -> str | None:
        """A host that was down during a change may have an older copy."""
        copies = list(self.all_copies(path).values())
        return max(copies, key=copies.count, default=None)

    def majority(self, path: str, hosts: Collection[str]) -> str | None:
        """Return the content that more than half of these hosts have."""
        copies = [self.on(name, path) for name in hosts]
        return next((each for each in copies if 2 * copies.count(each) > len(copies)), None)
