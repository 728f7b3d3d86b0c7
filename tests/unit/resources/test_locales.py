"""Checking that the image has the locales that the inventory needs."""

import pytest
from tests.fakes.fake_host import FakeHost
from tests.fakes.small_cluster import context, knowing, runtime

from kbpg.common.errors import NotConverged
from kbpg.engine.compare import Comparison, compare
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Placed
from kbpg.engine.transport.host import Output
from kbpg.services.docker import Image, ImagesFact
from kbpg.steps import s02_patroni
from kbpg.steps.resources.locales import ImageLocales, LocalesFact, is_same_locale, required_locales

NAMES = ("de_DE.UTF-8", "de_DE")
RESOURCE = ImageLocales("image", "digest", NAMES)
LISTED = "C\nC.utf8\nPOSIX\nen_US.utf8\n"


def known(printed: str, inputs: str = "digest") -> dict[str, dict[str, object]]:
    built, fact = ImagesFact(("image",)), LocalesFact("image", NAMES)
    return {"db-1": {built.key: {"image": Image(inputs)}, fact.key: fact.parse(Output(0, printed))}}


def compared(printed: str, inputs: str = "digest") -> Comparison:
    return compare(Placed("db-1", RESOURCE), knowing(known(printed, inputs), "db-1"))


def test_available_locales_need_no_change() -> None:
    assert compared(f"UTF-8\nUTF-8\n{LISTED}").change is None


def test_missing_locale_is_reported_with_the_available_ones() -> None:
    printed = f"ANSI_X3.4-1968\nISO-8859-1\n{LISTED}"
    found = compared(printed)
    assert found.lines == (
        "the image has no locale de_DE.UTF-8",
        "locale de_DE uses encoding ISO-8859-1, but databases must use UTF-8",
        "available locales: C.utf8, en_US.utf8",
    )
    assert found.change
    with pytest.raises(NotConverged, match=r"no locale de_DE\.UTF-8") as caught:
        RESOURCE.fix(runtime("db-1", {"db-1": FakeHost("db-1")}, known(printed)), found.change)
    assert "locales-all" in str(caught.value.hint)


def test_locales_of_an_unbuilt_image_are_unknown() -> None:
    assert compared(f"\n\n{LISTED}", "another").lines == ("not known yet: waiting for image image",)
    with pytest.raises(NotKnown, match="no such image"):
        LocalesFact("image", NAMES).parse(Output(125, "", "no such image"))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("", []),
        ("postgresql: {locale: C}", []),
        (
            "databases: [{name: a, locale: icu:de}, {name: b, locale: fr_FR.UTF-8}, {name: c}]",
            ["fr_FR.UTF-8"],
        ),
        ("postgresql: {locale: fr_FR.UTF-8}\ndatabases: [{name: a}]", ["fr_FR.UTF-8"]),
    ],
)
def test_only_locales_that_an_image_may_lack_are_checked(text: str, names: list[str]) -> None:
    found = context(f"{text}\n")
    assert required_locales(found.inventory) == names
    titles = [stage.title for stage in s02_patroni.stages(found)]
    assert ("locales" in titles) is bool(names)
    if names:
        assert titles.index("image") < titles.index("locales") < titles.index("ownership record")


def test_locale_spellings_are_equivalent() -> None:
    assert is_same_locale("de_DE.UTF-8", "de_DE.utf8")
    assert is_same_locale("icu:de_DE", "icu:de-DE")
    assert not is_same_locale("de_DE.UTF-8", "de_AT.UTF-8")
