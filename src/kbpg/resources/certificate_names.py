"""By which name HAProxy knows a db host when it checks its certificate: what lets hosts get other names.

The certificates for other names are on the db hosts before HAProxy's configuration has the names (step 02, step 03).
Meanwhile HAProxy takes any certificate of the cluster's authority, as PgBouncer does always (`TlsState.pooler`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, Knowledge
from kbpg.engine.gather import gather
from kbpg.engine.model import Change, Impact, Resource, Site, Undo, Want
from kbpg.errors import Refused
from kbpg.hosts.host import Reader
from kbpg.hosts.trust import OLD_SUFFIX
from kbpg.inventory.model import Inventory
from kbpg.resources.container import Configuration
from kbpg.services.docker import PROXY_CONTAINERS, runs
from kbpg.services.files import FileFact, combined
from kbpg.services.layout import HAPROXY, OWNER, layout

MODE = 0o640
"""Of haproxy.cfg."""
_SERVER = re.compile(r"^( *server )'?([^\s']+)'? ([^\s:]+)(:\d+.*)$", re.MULTILINE)
"""What comes before a server's name, the name, its address, and the rest."""
_CHECKED = re.compile(r" verifyhost '?([^\s']+)'?")
"""As templates/haproxy/haproxy.cfg.j2 writes them."""


def configuration_path(context: Context) -> str:
    """Return where HAProxy's configuration is on a proxy."""
    return f"{layout(context).haproxy}/haproxy.cfg"


def former_names(inventory: Inventory, text: str) -> dict[str, str]:
    """Return the db hosts that a haproxy.cfg has under another name than theirs, and that name.

    "" where it has the right one, and takes any certificate from the host.
    """
    hosts = {str(host.address): host.name for host in inventory.db}
    found: dict[str, str] = {}
    for _, server, address, rest in _SERVER.findall(text):
        host, checked = hosts.get(address), _CHECKED.search(rest)
        names = {server.removesuffix(OLD_SUFFIX), *([checked[1]] if checked else [])}
        if host and names != {host}:
            found[host] = next(name for name in sorted(names) if name != host)
        elif host and " check-ssl " in rest and not checked:
            found.setdefault(host, "")
    return found


def without_former_names(inventory: Inventory, text: str) -> str:
    """Return the haproxy.cfg that has those hosts by their names, and takes any certificate of the authority's."""
    former = former_names(inventory, text)
    hosts = {str(host.address): host.name for host in inventory.db}

    def named(line: re.Match[str]) -> str:
        start, server, address, rest = line.groups()
        if hosts.get(address) not in former:
            return line[0]
        suffix = OLD_SUFFIX if server.endswith(OLD_SUFFIX) else ""
        return f"{start}'{hosts[address]}{suffix}' {address}{_CHECKED.sub('', rest)}"

    return _SERVER.sub(named, text)


class CheckedNames(Resource):
    """HAProxy has no db host under a former name, and checks none by one that its certificate is about to lose."""

    id = "checks:names"
    loads = True

    def __init__(self, context: Context, reload: Callable[[Site], None]) -> None:
        self._inventory, self._reload = context.inventory, reload
        self._file = FileFact(configuration_path(context))
        self._marker = FileFact(layout(context).marker(HAPROXY))
        self.facts = (PROXY_CONTAINERS, self._file, self._marker)
        self.writes, self.marker = (self._file.path,), self._marker.path

    def _text(self, facts: Facts) -> str:
        """Return what the HAProxy that runs here has read, or is to read; "" without one."""
        found = facts.get(self._file)
        return (found.text or "") if found and runs(facts.get(PROXY_CONTAINERS), HAPROXY) else ""

    def _former(self, facts: Facts) -> dict[str, str]:
        return former_names(self._inventory, self._text(facts))

    def want(self, facts: Facts) -> Want:
        """Return that there is no such name, and that HAProxy knows it."""
        return {"former names": "none", "loaded": True}

    def have(self, facts: Facts) -> Want:
        """Return the names, and whether a configuration without them was loaded."""
        former = self._former(facts)
        names = ", ".join(name for name in former.values() if name)
        waits = bool(former) and not names and facts.get(self._marker) is None
        return {"former names": names or "none", "loaded": not waits}

    def impact(self, change: Change, facts: Facts) -> Impact:
        """Return what a reload does."""
        return Impact.RELOAD

    def diff(self, change: Change, facts: Facts) -> list[str]:
        """Return who gets which name."""
        named = [f"{name} → {host}" for host, name in self._former(facts).items() if name]
        until = "until step 03 HAProxy takes any certificate of the cluster's authority from them"
        return [*named, *([until] if _CHECKED.search(self._text(facts)) else [])]

    def fix(self, site: Site, change: Change) -> None:
        """Take the names out of HAProxy's configuration and let it load that."""
        text = without_former_names(self._inventory, self._text(site.facts)).encode()
        site.host.run(["rm", "-f", self._marker.path])
        site.host.write(self._file.path, text, owner=OWNER, mode=MODE)
        self._reload(site)
        running = str(site.facts.get(PROXY_CONTAINERS)[HAPROXY]["Id"])
        loaded = Configuration(HAPROXY, self._marker.path, combined([text])).text(running)
        site.host.write(self._marker.path, loaded, owner="0:0", mode=0o600)

    def undo(self, site: Site, change: Change) -> Undo | None:
        """Return the reload of the configuration of before."""
        return self._reload


def refuse_part(context: Context, hosts: Mapping[str, Reader], part: str) -> None:
    """Raise `Refused` where db hosts get other names: HAProxy and they learn them in turn, by a whole run."""
    known, file = Knowledge(), FileFact(configuration_path(context))
    gather(hosts, known, dict.fromkeys((name for name in context.proxy_names if name in hosts), (file,)))
    for proxy in context.proxy_names:
        found = Facts(known, proxy).known(file)
        if former := former_names(context.inventory, (found.text if found else "") or ""):
            names = ", ".join(f"{name} ({old})" if old else name for name, old in former.items())
            raise Refused(
                f"HAProxy on {proxy} does not know these db hosts by their names yet: {names}: "
                f"{part} would change a part of what has to know them",
                hint="kbpg apply-all",
            )
