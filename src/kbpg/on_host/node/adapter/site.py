"""The hooks for a cluster that has a second site. See docs/adr/0036-two-sites.md."""

from __future__ import annotations

from collections.abc import Callable

from patroni.api import RestApiHandler
from patroni.dcs import Leader, Member, RemoteMember
from patroni.ha import Ha

from kbpg.on_host.node.adapter.hooks import connection_of, process, request_of
from kbpg.on_host.node.adapter.patching import HookSet

HOOKS = HookSet()


@HOOKS.replaces(Ha, Ha.demote)
def demote(_: Ha, original: Callable[[str], bool | None], mode: str) -> bool | None:
    site = process.extension.site
    if mode == "demote-cluster" and site.is_paired:
        return site.demote()
    return original(mode)


@HOOKS.replaces(Ha, Ha.get_remote_member)
def get_remote_member(
    _: Ha, original: Callable[[Leader | Member | None], RemoteMember], member: Leader | Member | None = None
) -> RemoteMember:
    remote = original(member)
    if member is None and (source := process.extension.site.wal_source()):
        if source.host:
            remote.data["conn_kwargs"] = {"host": source.host, "port": source.port}
        else:
            remote.data.pop("conn_kwargs", None)
        if source.restore_command:
            remote.data["restore_command"] = source.restore_command
    return remote


@HOOKS.replaces(Ha, Ha.bootstrap)
def bootstrap(_: Ha, original: Callable[[], str]) -> str:
    return process.extension.site.bootstrap(original)


@HOOKS.replaces(RestApiHandler, RestApiHandler._write_status_code_only)
def write_status_code(handler: RestApiHandler, original: Callable[[int], None], status_code: int) -> None:
    original(connection_of(handler).status_code(request_of(handler), status_code))
