"""Links between the documents resolve, and the source files that they name exist."""

import re
from functools import cache
from pathlib import Path

import pytest

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.app import help_sections

ROOT = Path(__file__).parents[3]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])


@cache
def anchors(document: Path) -> set[str]:
    """Return the anchors of a document's headings, as GitHub makes them."""
    text = re.sub(r"^ *```.*?^ *```", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)
    titles = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def resolves(target: str, document: Path) -> bool:
    """Return whether the target of a link in `document` exists, with its heading."""
    path, _, anchor = target.partition("#")
    found = (document.parent / path).resolve() if path else document
    return found.exists() and (not anchor or anchor in anchors(found))


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_link_leads_somewhere(document: Path) -> None:
    targets = re.findall(r"\]\(([^)\s]+)\)", document.read_text())
    local = [target for target in targets if not re.match(r"[a-z]+:", target)]
    assert [target for target in local if not resolves(target, document)] == []


def test_every_page_that_kbpg_prints_exists() -> None:
    sources = [*ROOT.glob("src/**/*.py"), *ROOT.glob("templates/**/*.j2"), ROOT / "inventory.yaml"]
    printed = {
        found for path in sources for found in re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", path.read_text())
    }
    assert printed
    targets = sorted(printed)
    assert [target for target in targets if not resolves(target, ROOT / "README.md")] == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_module_that_is_named_exists(document: Path) -> None:
    """Modules are named relative to `src/kbpg`, other files relative to the repository.

    Patroni's files are exempt.
    """
    named = set(re.findall(r"`((?!patroni/|pysyncobj/)(?:\w+/)+\w+\.py)`", document.read_text()))
    places = (ROOT, ROOT / "src/kbpg")
    assert sorted(name for name in named if not any((place / name).exists() for place in places)) == []


@pytest.mark.parametrize(
    "name", [name for section in help_sections(CAPABILITIES).values() for name in section]
)
def test_every_command_is_on_the_page_of_commands(name: str) -> None:
    rows = re.findall(r"^\| (`[^|]+`) \|", (ROOT / "docs/commands.md").read_text(), re.MULTILINE)
    named = {code.removeprefix("kbpg ").split()[0] for row in rows for code in re.findall(r"`([^`]+)`", row)}
    assert name in named
