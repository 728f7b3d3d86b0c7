"""Check that a new Patroni image suits the cluster's data and settings, before the first node gets it."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from kbpg.cluster.node_progress import poll_while_advancing
from kbpg.cluster.replicas import find_primary
from kbpg.cluster.startup import require_startable
from kbpg.common.errors import Refused
from kbpg.engine.context import Context
from kbpg.engine.facts import Facts, NotKnown
from kbpg.engine.model import Change, Impact, ParallelRollout, Runtime, Want
from kbpg.services.docker import DB_CONTAINERS, LABEL_INPUTS
from kbpg.services.layout import PATRONI, PATRONI_STOP_TIMEOUT, host_paths
from kbpg.services.patroni import ConfigFact
from kbpg.services.postgres import PRELOAD_SETTING, preload_setting, split_libraries
from kbpg.steps.resources.collations import ALLOW_COMMAND, require_same_collations
from kbpg.steps.resources.container import recreate_container, run_command_from_inspect
from kbpg.steps.resources.extensions import preloaded_libraries, require_extensions_in_image
from kbpg.steps.resources.image_build import ImageSpec
from kbpg.steps.resources.patroni import DynamicConfig
from kbpg.steps.resources.rolling import JOIN_DEADLINE, OneNodeAtATime


class ImageCheckedRollout(OneNodeAtATime):
    """Before the first node is changed, compares the collations and extensions of `image` with those in use."""

    def __init__(
        self,
        context: Context,
        image: ImageSpec,
        *,
        adopting: bool = False,
        allow_collation_change: bool = False,
    ) -> None:
        super().__init__(context)
        self._image = image
        self._adopting = adopting
        self._allow_collation_change = allow_collation_change
        self._checked = False
        self._working: Mapping[str, Any] | None = None

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        """Raises `Refused` if the image does not fit, or if that cannot be determined."""
        if not self._checked:
            self.check_image(runtime)
            self._checked = True
        status = runtime.facts.get_or_none(self._node)
        containers = runtime.facts.get_or_none(DB_CONTAINERS) or {}
        self._working = containers.get(PATRONI) if status and status.is_running else None
        super().before_change(runtime, impact)

    def _verify_promises(self, runtime: Runtime) -> None:
        """During an adoption, an upgrade or a rotation, the files are not meant for the running containers."""
        if not (self._adopting or self._context.sibling or self._context.credentials.previous):
            super()._verify_promises(runtime)

    def _roll_back(self, runtime: Runtime, previous: Mapping[str, Any] | None = None) -> list[str]:
        """Also give the node its previous container back. Nodes that run with the new one keep it."""
        context = self._context
        if not self._working or self._adopting or context.sibling:  # it would not fit the host's files
            return super()._roll_back(runtime, previous)
        marker = host_paths(context).loaded_config_marker(PATRONI)
        argv = run_command_from_inspect(self._working)
        recreate_container(runtime, PATRONI, argv, marker, PATRONI_STOP_TIMEOUT)
        attempts = poll_while_advancing(runtime, [runtime.place], JOIN_DEADLINE)
        attempts.until(lambda: runtime.read(self._node, runtime.place))
        return [f"the container on {runtime.place}", *super()._roll_back(runtime, previous)]

    def check_image(self, runtime: Runtime) -> None:
        try:
            primary = find_primary(runtime)
        except Refused:
            return  # a new cluster, or one that must be started first
        config = ConfigFact(self._context.inventory.ports.patroni)
        try:
            facts = runtime.refresh_facts({primary: (DB_CONTAINERS, config)})
            running = facts.get(DB_CONTAINERS, primary).get(PATRONI)
            if running and (running["Config"].get("Labels") or {}).get(LABEL_INPUTS) == self._image.inputs:
                return
            if not self._allow_collation_change:
                require_same_collations(runtime, primary, self._image.name)
            libraries = preloaded_libraries(facts.get(config, primary))
            require_extensions_in_image(runtime, primary, runtime.host, self._image.name, libraries)
        except NotKnown as error:
            if not self._allow_collation_change:
                raise Refused(
                    f"could not check whether the new image changes collations or extensions: {error.reason}",
                    hint=f"kbpg diagnose; or skip the check: {ALLOW_COMMAND}",
                ) from error


class ImageCheckedFirst(ParallelRollout):
    """Runs the image check of `rollout` on `host`, which has the image, before any place is changed."""

    def __init__(self, rollout: ImageCheckedRollout, host: str) -> None:
        self._rollout = rollout
        self._host = host

    def plan_batches(self, impacts: Mapping[str, Impact], facts: Facts) -> Sequence[Sequence[str]]:
        return [[place] for place in sorted(impacts, key=lambda place: place != self._host)]

    def before_change(self, runtime: Runtime, impact: Impact) -> None:
        if runtime.place == self._host:
            self._rollout.check_image(runtime)


class NoObsoleteLibraries(DynamicConfig):
    """Libraries that the inventory no longer preloads are removed before the image, which may lack them, is replaced.

    Without a primary this is skipped, so that the nodes can be repaired.
    """

    id = "patroni:libraries"

    def __init__(self, context: Context, image: ImageSpec) -> None:
        super().__init__(context)
        self._image = image
        self._desired = split_libraries(preload_setting(context.inventory))

    def want(self, facts: Facts) -> Want:
        return {"obsolete libraries": "none"}

    def have(self, facts: Facts) -> Want:
        try:
            present = preloaded_libraries(self._current_config(facts))
        except NotKnown:
            present = {}
        return {
            "obsolete libraries": ", ".join(name for name in present if name not in self._desired) or "none"
        }

    def _desired_config(self, facts: Facts) -> dict[str, Any]:
        config = copy.deepcopy(self._current_config(facts))
        kept = [entry for name, entry in preloaded_libraries(config).items() if name in self._desired]
        config["postgresql"]["parameters"][PRELOAD_SETTING] = ",".join(kept)
        return config

    def plan_notes(self, facts: Facts) -> list[str]:
        return []

    def diff(self, change: Change, facts: Facts) -> list[str]:
        return change.diff_lines()

    def impact(self, change: Change, facts: Facts) -> Impact:
        return Impact.SWITCHOVER

    def fix(self, runtime: Runtime, change: Change) -> None:
        """Raises `Refused` first if the rollout would: the cluster would be left with a harmful restart pending."""
        primary = find_primary(runtime)
        try:
            require_extensions_in_image(runtime, primary, runtime.hosts[primary], self._image.name, ())
        except NotKnown as error:
            raise Refused(
                f"could not list the installed extensions: {error.reason}", hint="kbpg diagnose"
            ) from error
        containers = runtime.read(DB_CONTAINERS, primary) or {}
        labels = containers.get(PATRONI, {}).get("Config", {}).get("Labels") or {}
        if labels.get(LABEL_INPUTS) == self._image.inputs:  # no new image will bring a missing library
            require_startable(runtime, [primary], {PRELOAD_SETTING: preload_setting(self._context.inventory)})
        super().fix(runtime, change)
