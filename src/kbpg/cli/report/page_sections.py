"""What capabilities add to the status page. It is read in the background, so that it never delays the status."""

import math
import time
from collections.abc import Callable, Mapping
from concurrent import futures
from dataclasses import dataclass, replace

from kbpg.common.parallel import run_in_background
from kbpg.engine.capability import HookKind, Hooks
from kbpg.engine.context import Context
from kbpg.engine.transport.host import Writer

REFRESH_SECONDS = 60
"""A section is read at most this often, and only when a page is rendered."""


@dataclass(frozen=True)
class PageHooks(Hooks):
    """A section of the status page. Its files are `NAME.html.j2`, `NAME.css` and `NAME.js` in templates/report."""

    kind = HookKind.PAGE

    name: str
    title: str
    is_enabled: Callable[[Context], bool]
    read: Callable[[Context, Mapping[str, Writer]], object]
    """Returns the template's data from the connected hosts. It may be slow, and may fail."""


@dataclass(frozen=True)
class PageSection:
    """`data` is from the last read that succeeded, and `error` from a later one. At first, both are None."""

    name: str
    title: str
    data: object | None = None
    error: str | None = None
    is_withheld: bool = False


class PageSections:
    """The sections that the inventory enables. Only one thread at a time may use it."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._hooks = [hooks for hooks in context.capabilities.hooks(PageHooks) if hooks.is_enabled(context)]
        self._sections = {hooks.name: PageSection(hooks.name, hooks.title) for hooks in self._hooks}
        self._reads: dict[str, futures.Future[object]] = {}
        self._started = -math.inf

    @property
    def names(self) -> list[str]:
        return list(self._sections)

    def withheld(self) -> list[PageSection]:
        """Return only their titles, for a viewer who may not see statements."""
        return [PageSection(hooks.name, hooks.title, is_withheld=True) for hooks in self._hooks]

    def latest(self, hosts: Mapping[str, Writer], *, timeout: float = 0) -> list[PageSection]:
        """Start reading if that is due, and return what is known after at most `timeout` seconds."""
        self._collect_results()
        if not self._reads and time.monotonic() - self._started >= REFRESH_SECONDS:
            self._started = time.monotonic()
            for hooks in self._hooks:
                self._reads[hooks.name] = run_in_background(hooks.read, self._context, hosts)
        futures.wait(self._reads.values(), timeout)
        self._collect_results()
        return list(self._sections.values())

    def _collect_results(self) -> None:
        for name in [name for name, read in self._reads.items() if read.done()]:
            read = self._reads.pop(name)
            if error := read.exception():
                self._sections[name] = replace(self._sections[name], error=str(error) or type(error).__name__)
            else:
                self._sections[name] = replace(self._sections[name], data=read.result(), error=None)
