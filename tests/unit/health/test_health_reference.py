"""docs/findings.md is what the code says."""

from __future__ import annotations

from pathlib import Path

from kbpg.health import diagnose, reference

DOCUMENT = Path(__file__).parents[3] / "docs" / "findings.md"


def test_the_document_is_current() -> None:
    assert DOCUMENT.read_text() == reference.render_markdown(), (
        "python -m kbpg.health.reference > docs/findings.md"
    )


def test_every_check_has_a_page_that_says_why_and_what_to_do() -> None:
    text = reference.render_markdown()
    for check in diagnose.ALL_CHECKS:
        page = text.split(f"\n## {check.id}\n", 1)[1].split("\n## ", 1)[0]
        assert check.title in page
        assert "Mend: `" in page
        assert "{" not in page


def test_no_finding_sends_its_reader_to_a_record_of_decisions() -> None:
    """Whoever installed the package does not have them."""
    assert "adr/" not in reference.render_markdown()
