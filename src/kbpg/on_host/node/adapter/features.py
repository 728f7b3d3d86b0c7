"""Install the hooks of a feature only once the node's configuration enables it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kbpg.on_host.node.adapter.settings import Settings


@dataclass(frozen=True)
class Feature:
    name: str
    is_enabled: Callable[[Settings], bool]
    install: Callable[[], None]


class Features:
    """A reload can enable a feature, so this is repeated before each HA cycle. Hooks stay until Patroni restarts."""

    def __init__(self, features: Sequence[Feature]) -> None:
        self._features = features
        self.installed: tuple[str, ...] = ()

    def install_enabled(self, settings: Settings) -> None:
        for feature in self._features:
            if feature.name not in self.installed and feature.is_enabled(settings):
                feature.install()
                self.installed += (feature.name,)
