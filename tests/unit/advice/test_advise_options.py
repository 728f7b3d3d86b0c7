"""Invalid options are rejected before any host is contacted."""

import pytest
from tests.fakes.command_line import invoke

from kbpg.capabilities.advice.cli_recall import _read_vectors
from kbpg.capabilities.registry import CAPABILITIES
from kbpg.common.errors import UsageError
from kbpg.engine.options import Options


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--unused-for 0", "expected a duration"),
        ("--unused-for soon", "expected a duration"),
        ("recall --target 95", "expected a share"),
        ("recall --target nan", "expected a share"),
        ("recall --time-limit 2d", "up to a day"),
        ("recall --queries missing", "could not read missing"),
        ("recall --queries text", "line 2 of text is not a vector"),
        ("recall --queries few", "vectors, got 2"),
    ],
)
def test_an_invalid_option_is_a_usage_error(tmp_path, monkeypatch, words, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text").write_bytes(b"[1,2]\n\xff\n")
    (tmp_path / "few").write_text("[1, -2e-3]\n\n{1:0.5}/3\n")
    with pytest.raises(UsageError, match=message):
        invoke(f"advise {words}", Options(capabilities=CAPABILITIES))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line", ["[1,-2]\n", " [1,-2] \r\n", '"[1,-2]"\r\n'])
def test_query_vectors_are_read_as_editors_and_csv_exports_save_them(tmp_path, encoding, line):
    path = tmp_path / "vectors"
    path.write_bytes((line * 20).encode(encoding))
    assert _read_vectors(path) == ["[1,-2]"] * 20
