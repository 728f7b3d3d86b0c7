"""docs/findings.md matches the checks in the code."""

from pathlib import Path

from script import findings

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.health import diagnose

DOCUMENT = Path(__file__).parents[3] / "docs" / "findings.md"


def test_the_document_is_current() -> None:
    assert DOCUMENT.read_text() == findings.render_markdown(CAPABILITIES), (
        "python script/findings.py > docs/findings.md"
    )


def test_every_check_has_a_section_with_its_title_and_fix() -> None:
    text = findings.render_markdown(CAPABILITIES)
    for check in diagnose.all_checks(CAPABILITIES):
        page = text.split(f"\n## {check.id}\n", 1)[1].split("\n## ", 1)[0]
        assert check.title in page
        assert "Fix: `" in page
        assert "{" not in page


def test_no_finding_refers_to_a_decision_record() -> None:
    """The installed package does not include them."""
    assert "adr/" not in findings.render_markdown(CAPABILITIES)
