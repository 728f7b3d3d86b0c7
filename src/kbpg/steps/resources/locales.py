"""Database locales: the CREATE DATABASE clause, and a check that the image has them."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

lazy from psycopg.sql import SQL, Composed, Literal

from kbpg.common.errors import NotConverged
from kbpg.engine.facts import Facts, NotKnown, ShellFact
from kbpg.engine.model import Change, Resource, Runtime, Want
from kbpg.engine.transport.host import Output
from kbpg.inventory.model import ICU_PREFIX, Inventory
from kbpg.services.docker import ImagesFact
from kbpg.steps.resources.container import ONE_OFF_OPTIONS

BUILTIN_LOCALES = frozenset({"C", "POSIX", "C.UTF-8", "C.utf8"})
"""Locales that are part of the C library."""
MAX_LOCALES_SHOWN = 12


def locale_clause(locale: str) -> Composed:
    """Return the CREATE DATABASE clause for a libc or ICU locale."""
    if locale.startswith(ICU_PREFIX):
        provider = SQL("LOCALE_PROVIDER icu ICU_LOCALE {} LOCALE 'C.UTF-8'")
        return provider.format(Literal(locale.removeprefix(ICU_PREFIX)))
    return SQL("LOCALE_PROVIDER libc LOCALE {}").format(Literal(locale))


def is_same_locale(one: str, other: str) -> bool:
    """Return whether two names mean the same locale: de_DE.UTF-8 and de_DE.utf8, icu:de_DE and icu:de-DE."""

    def normalize(name: str) -> str:
        return name.lower().replace("_", "-").replace("utf-8", "utf8")

    return normalize(one) == normalize(other)


def required_locales(inventory: Inventory) -> list[str]:
    names = [inventory.postgresql.locale, *(inventory.locale_of(each) for each in inventory.all_databases)]
    return [
        name
        for name in dict.fromkeys(names)
        if name not in BUILTIN_LOCALES and not name.startswith(ICU_PREFIX)
    ]


@dataclass(frozen=True)
class LocalesFact(ShellFact[tuple[Mapping[str, str], Sequence[str]]]):
    """The encoding of each of `names` in an image ("" if it is missing), and all locales that the image has."""

    image: str
    names: tuple[str, ...]
    asks_docker = True
    live = True

    @property
    def script(self) -> str:
        """Print one encoding per name, one per line, then all locales."""
        inside = 'all=$(locale -a); for l; do LC_ALL=$l locale charmap 2>/dev/null || echo; done; echo "$all"'
        run = ["docker", "run", "--pull", "never", *ONE_OFF_OPTIONS, "--entrypoint", "sh", self.image]
        return f"timeout 20 {shlex.join([*run, '-c', inside, 'sh', *self.names])}"

    def parse(self, output: Output) -> tuple[Mapping[str, str], Sequence[str]]:
        lines = output.stdout.splitlines()
        if not output.ok or len(lines) <= len(self.names):
            raise NotKnown(f"could not list the locales of image {self.image}: {output.stderr.strip()}")
        count = len(self.names)
        return dict(zip(self.names, lines[:count], strict=True)), lines[count:]


class ImageLocales(Resource):
    """The image has the inventory's locales: a database cannot be created or opened without its locale."""

    id = "locales"

    def __init__(self, image: str, inputs: str, names: Iterable[str]) -> None:
        self._inputs = inputs
        self._built = ImagesFact((image,))
        self._fact = LocalesFact(image, tuple(names))
        self.facts = (self._built, self._fact)

    def want(self, facts: Facts) -> Want:
        return dict.fromkeys(self._fact.names, "UTF-8")

    def have(self, facts: Facts) -> Want:
        """Return each locale's encoding. Raises `NotKnown` until the image that the inventory describes exists."""
        built = facts.get(self._built).get(self._fact.image)
        if built is None or built.inputs != self._inputs:
            raise NotKnown(f"waiting for image {self._fact.image}")
        found, _ = facts.get(self._fact)
        # For an unknown name, the C library reports the encoding of the C locale
        return {name: "missing" if code in ("", "ANSI_X3.4-1968") else code for name, code in found.items()}

    def diff(self, change: Change, facts: Facts) -> list[str]:
        if not isinstance(change.have, Mapping):
            return change.diff_lines()
        lines = [
            f"the image has no locale {name}"
            if found == "missing"
            else f"locale {name} uses encoding {found}, but databases must use UTF-8"
            for name, found in change.have.items()
            if found != "UTF-8"
        ]
        there = [name for name in facts.get(self._fact)[1] if name.lower().endswith(("utf8", "utf-8"))]
        more = f" and {len(there) - MAX_LOCALES_SHOWN} more" if len(there) > MAX_LOCALES_SHOWN else ""
        return [*lines, f"available locales: {', '.join(there[:MAX_LOCALES_SHOWN])}{more}"]

    def fix(self, runtime: Runtime, change: Change) -> None:
        raise NotConverged(
            "; ".join(self.diff(change, runtime.facts)),
            hint="set build.packages: [locales-all] in the inventory to add all locales to the image",
        )
