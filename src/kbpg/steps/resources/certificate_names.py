"""Renaming db hosts: the names against which HAProxy verifies their certificates.

The db hosts get certificates for their new names (step 02) before HAProxy's configuration has those names (step 03).
In between, HAProxy accepts any certificate from the cluster's CA, as PgBouncer always does
(`TlsState.pgbouncer_server_sslmode`).
"""

import re
from collections.abc import Callable, Mapping

from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, FactStore
from kbpg.engine.gather import gather
from kbpg.engine.model import Change, Impact, Resource, Runtime, Undo, Want
from kbpg.engine.transport.host import Reader
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.inventory.model import Inventory
from kbpg.services.docker import PROXY_CONTAINERS, is_container_running
from kbpg.services.files import FileFact, combined_digest
from kbpg.services.haproxy import SERVER_LINE
from kbpg.services.layout import HAPROXY, OWNER, host_paths
from kbpg.steps.resources.container import ContainerConfiguration

HAPROXY_CONFIG_MODE = 0o640
_VERIFYHOST = re.compile(r" verifyhost '?([^\s']+)'?")
"""This matches what templates/haproxy/haproxy.cfg.j2 renders."""


def haproxy_config_path(context: Context) -> str:
    return f"{host_paths(context).haproxy_dir}/haproxy.cfg"


def find_old_host_names(inventory: Inventory, text: str) -> dict[str, str]:
    """Map each db host that this haproxy.cfg lists under an old name to that name.

    The value is "" for a host that has the right name, but whose certificate name is not verified.
    """
    hosts = {str(host.address): host.name for host in inventory.db}
    found: dict[str, str] = {}
    for _, server, address, rest in SERVER_LINE.findall(text):
        host = hosts.get(address)
        checked = _VERIFYHOST.search(rest)
        names = {server.removesuffix(OLD_SUFFIX), *([checked[1]] if checked else [])}
        if host and names != {host}:
            found[host] = next(name for name in sorted(names) if name != host)
        elif host and " verify required " in rest and not checked:
            found.setdefault(host, "")
    return found


def replace_old_host_names(inventory: Inventory, text: str) -> str:
    """Return haproxy.cfg with the renamed hosts under their new names and without `verifyhost`."""
    former = find_old_host_names(inventory, text)
    hosts = {str(host.address): host.name for host in inventory.db}

    def rewrite_server_line(line: re.Match[str]) -> str:
        start, server, address, rest = line.groups()
        if hosts.get(address) not in former:
            return line[0]
        suffix = OLD_SUFFIX if server.endswith(OLD_SUFFIX) else ""
        return f"{start}'{hosts[address]}{suffix}' {address}{_VERIFYHOST.sub('', rest)}"

    return SERVER_LINE.sub(rewrite_server_line, text)


class HaproxyServerNames(Resource):
    """HAProxy neither lists a db host under an old name nor verifies a name that its certificate is about to lose."""

    id = "checks:names"
    loads = True

    def __init__(self, context: Context, reload: Callable[[Runtime], None]) -> None:
        self._inventory = context.inventory
        self._reload = reload
        self._file = FileFact(haproxy_config_path(context))
        self._marker = FileFact(host_paths(context).loaded_config_marker(HAPROXY))
        self.facts = (PROXY_CONTAINERS, self._file, self._marker)
        self.writes = (self._file.path,)
        self.marker = self._marker.path

    def _haproxy_config_text(self, facts: Facts) -> str:
        """Return the configuration file of the running HAProxy; "" if none is running."""
        found = facts.get(self._file)
        return (
            (found.text or "") if found and is_container_running(facts.get(PROXY_CONTAINERS), HAPROXY) else ""
        )

    def _old_host_names(self, facts: Facts) -> dict[str, str]:
        return find_old_host_names(self._inventory, self._haproxy_config_text(facts))

    def want(self, facts: Facts) -> Want:
        return {"former names": "none", "loaded": True}

    def have(self, facts: Facts) -> Want:
        former = self._old_host_names(facts)
        names = ", ".join(name for name in former.values() if name)
        waits = bool(former) and not names and facts.get(self._marker) is None
        return {"former names": names or "none", "loaded": not waits}

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.RELOAD

    def diff(self, change: Change, facts: Facts) -> list[str]:
        named = [f"{name} → {host}" for host, name in self._old_host_names(facts).items() if name]
        until = "until step 03, HAProxy accepts any certificate from the cluster's CA for these hosts"
        return [*named, *([until] if _VERIFYHOST.search(self._haproxy_config_text(facts)) else [])]

    def _edit(self, text: str) -> str:
        return replace_old_host_names(self._inventory, text)

    def fix(self, runtime: Runtime, change: Change) -> None:
        text = self._edit(self._haproxy_config_text(runtime.facts)).encode()
        runtime.host.run(["rm", "-f", self._marker.path])
        runtime.host.write(self._file.path, text, owner=OWNER, mode=HAPROXY_CONFIG_MODE)
        self._reload(runtime)
        running = str(runtime.facts.get(PROXY_CONTAINERS)[HAPROXY]["Id"])
        loaded = ContainerConfiguration(HAPROXY, self._marker.path, combined_digest([text])).marker_content(
            running
        )
        runtime.host.write(self._marker.path, loaded, owner="0:0", mode=0o600)

    def prepare_undo(self, runtime: Runtime, change: Change) -> Undo | None:
        return self._reload


def refuse_partial_run_during_rename(context: Context, hosts: Mapping[str, Reader], part: str) -> None:
    """Raise `Refused` while db hosts are being renamed: only a full run updates them and HAProxy in order."""
    known = FactStore()
    file = FileFact(haproxy_config_path(context))
    gather(hosts, known, dict.fromkeys((name for name in context.proxy_names if name in hosts), (file,)))
    for proxy in context.proxy_names:
        found = Facts(known, proxy).get_or_none(file)
        if former := find_old_host_names(context.inventory, (found.text if found else "") or ""):
            names = ", ".join(f"{name} ({old})" if old else name for name, old in former.items())
            raise Refused(
                f"HAProxy on {proxy} does not have the new names of these db hosts yet: {names}; "
                f"{part} would apply only part of the rename",
                hint="kbpg apply-all",
            )
