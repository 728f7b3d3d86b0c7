"""Which images differ from `build.revision`. Only the hosts record this, so no inventory becomes outdated."""

import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Annotated

from pydantic import AfterValidator, BaseModel

from kbpg.engine.context import Context
from kbpg.inventory.document import validate_printable

UPDATE_PREFIX = "unattended-"
"""It begins the revision of an unattended update."""

_Revision = Annotated[str, AfterValidator(validate_printable)]
"""It is rendered into Dockerfiles, and so has the same limits as `build.revision`."""


class UpdateCheck(BaseModel):
    """At this Unix time, an update found no newer packages for the image with these inputs."""

    inputs: str
    at: float


class ImageUpdates(BaseModel):
    build_revision: _Revision = ""
    """The updates are in effect for as long as the inventory has this `build.revision`."""
    current: dict[str, _Revision] = {}
    """By image name, the revision that takes the place of `build.revision`."""
    previous: dict[str, _Revision] | None = None
    """What `current` was before the last update or rollback."""
    unfinished: _Revision | None = None
    """The revision of an update that is running or was interrupted."""
    failed_at: float | None = None
    """The Unix time at which a rollout last failed."""
    not_built: dict[str, str] = {}
    """By image name, why the last update could not build it."""
    checks: dict[str, UpdateCheck] = {}
    """By image name. An updated image needs none, because it has a new build date."""

    def for_revision(self, build_revision: str) -> ImageUpdates:
        if build_revision == self.build_revision:
            return self
        return ImageUpdates(build_revision=build_revision, checks=self.checks)

    def carried_over(self, build_revision: str, names: Iterable[str]) -> ImageUpdates:
        """Like `for_revision`, but a rollback still finds these images from before `build.revision` changed."""
        if build_revision == self.build_revision or not self.current:
            return self.for_revision(build_revision)
        previous = {name: self.current.get(name, self.build_revision) for name in names}
        return ImageUpdates(build_revision=build_revision, previous=previous, checks=self.checks)

    def leaving_behind(self, build_revision: str, names: Iterable[str], left: Iterable[str]) -> ImageUpdates:
        """Like `carried_over`, but the images in `left` stay as they are."""
        current = {name: self.current.get(name, self.build_revision) for name in left}
        return self.carried_over(build_revision, names).model_copy(update={"current": current})

    def with_checks(self, inputs_by_name: Mapping[str, str]) -> ImageUpdates:
        """Add that these images have just been found up to date."""
        checks = {name: UpdateCheck(inputs=inputs, at=time.time()) for name, inputs in inputs_by_name.items()}
        return self.model_copy(update={"checks": self.checks | checks})

    def swapped(self) -> ImageUpdates:
        return self.model_copy(update={"current": self.previous or {}, "previous": self.current})

    def applied_to(self, context: Context) -> Context:
        """Return the context with the updated images; the same object if it has them."""
        current = self.for_revision(context.inventory.build.revision).current
        if current == context.image_updates:
            return context
        return replace(context, image_updates=current)
