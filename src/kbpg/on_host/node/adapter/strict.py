"""The hooks for `synchronous: strict` before Patroni 5."""

from __future__ import annotations

from collections.abc import Callable

from patroni.collections import CaseInsensitiveDict
from patroni.postgresql import Postgresql
from patroni.postgresql.config import ConfigHandler

from kbpg.on_host.node import strict
from kbpg.on_host.node.adapter.node import Document
from kbpg.on_host.node.adapter.patching import HookSet

HOOKS = HookSet()


@HOOKS.replaces(Postgresql, Postgresql.synchronous_standby_names)
def read_standby_names(_: Postgresql, original: Callable[[], str]) -> str:
    return strict.with_wildcard(original())


@HOOKS.replaces(ConfigHandler, ConfigHandler.set_synchronous_standby_names)
def set_standby_names(
    _: ConfigHandler, original: Callable[[str | None], bool | None], value: str | None
) -> bool | None:
    return original(strict.without_wildcard(value))


@HOOKS.replaces(ConfigHandler, ConfigHandler.get_server_parameters)
def get_server_parameters(
    _: ConfigHandler, original: Callable[[Document], CaseInsensitiveDict], config: Document
) -> CaseInsensitiveDict:
    parameters = original(config)
    if strict.PARAMETER in parameters:
        parameters[strict.PARAMETER] = strict.without_wildcard(parameters[strict.PARAMETER])
    return parameters
