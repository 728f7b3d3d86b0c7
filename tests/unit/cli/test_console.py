"""The console: output streams, colour, masking, spinners and prompts."""

import io
import json
import re
import threading

import pytest
from tests.fakes.waiting import HANG_TIMEOUT, until

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli.console import Console, Line, Style, require_confirmation, to_plain_text
from kbpg.common.errors import Refused
from kbpg.common.secret import Secret
from kbpg.engine.options import Options

LINES = [
    Line("03 haproxy", Style.TITLE),
    Line("-maxconn 5000", Style.REMOVED),
    Line("+maxconn [6000]", Style.ADDED),
    Line(),
    Line("said :smile: [bold]plainly[/]  "),
]
TEXT = "03 haproxy\n-maxconn 5000\n+maxconn [6000]\n\nsaid :smile: [bold]plainly[/]\n"
ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\r")


class Terminal(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def consoles(*, color: bool = True, terminal: bool = True) -> tuple[Console, io.StringIO, io.StringIO]:
    kind = Terminal if terminal else io.StringIO
    out, err = kind(), kind()
    return Console(mask=masked, color=color, out=out, err=err), out, err


def masked(text: str) -> str:
    return text.replace("hunter22", "***")


def test_text_without_colour() -> None:
    assert to_plain_text(LINES) == TEXT


def test_a_pipe_gets_plain_text() -> None:
    console, out, err = consoles(terminal=False)
    with console:
        console.show_spinner("reading the hosts")
        console.log(LINES)
        console.print_result(LINES)
    assert (out.getvalue(), err.getvalue()) == (TEXT, TEXT)


@pytest.mark.parametrize("terminal", [False, True])
def test_all_output_is_masked(terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A log that is quoted in an error may contain a password."""
    monkeypatch.setattr("sys.stdin", io.StringIO("y"))
    console, out, err = consoles(terminal=terminal)
    with console:
        console.show_spinner("asks hunter22")
        console.log([Line("said hunter22", Style.BAD)])
        console.print_result([Line("found hunter22")])
        console.confirm("really hunter22?")
        console.print_json({"outcomes": [{"lines": ["said hunter22"], "number": 1, "none": None}]})
    assert "hunter22" not in out.getvalue() + err.getvalue()
    assert "said ***" in err.getvalue()
    assert '"said ***"' in out.getvalue()


def test_a_terminal_gets_the_same_text_in_colour() -> None:
    console, out, _ = consoles()
    with console:
        console.print_result(LINES)
    assert ESCAPES.sub("", out.getvalue()) == TEXT
    assert "\x1b[31m-maxconn 5000\x1b[0m" in out.getvalue()
    assert "\x1b[32m+maxconn [6000]\x1b[0m" in out.getvalue()
    assert "\x1b[1m03 haproxy\x1b[0m" in out.getvalue()


@pytest.mark.parametrize("way", ["option", "NO_COLOR", "dumb"])
def test_colour_can_be_disabled(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if way == "NO_COLOR":
        monkeypatch.setenv("NO_COLOR", "1")
    if way == "dumb":
        monkeypatch.setenv("TERM", "dumb")
    console, out, err = consoles(color=way != "option")
    with console:
        console.print_result(LINES)
        console.log(LINES)
    assert (out.getvalue(), err.getvalue()) == (TEXT, TEXT)


def test_long_lines_are_not_wrapped() -> None:
    console, out, _ = consoles()
    with console:
        console.print_result([Line("x" * 500, Style.GOOD)])
    assert "x" * 500 in out.getvalue()


def test_spinner_shows_progress_and_is_cleared() -> None:
    console, out, err = consoles()
    with console:
        console.show_spinner("02 patroni · containers")
        until(lambda: "02 patroni · containers  0 s" in err.getvalue(), "the spinner")
        console.log([Line("  db-1: sending the image", Style.QUIET)])
    text = err.getvalue()
    assert "db-1: sending the image" in text
    assert text.endswith("\x1b[2K"), "the spinner's line is cleared"
    assert text.count("\x1b[?25l") == text.count("\x1b[?25h") == 1, "the cursor is shown again"
    assert out.getvalue() == ""


def test_a_spinner_without_colour() -> None:
    console, _, err = consoles(color=False)
    with console:
        console.show_spinner("reading the hosts")
        console.log(LINES)
    assert not re.search(r"\x1b\[[0-9;]*m", err.getvalue())
    for line in TEXT.splitlines():
        assert line in err.getvalue()


def test_concurrent_output_is_not_interleaved() -> None:
    console, _, err = consoles(terminal=False)

    def speak(name: str) -> None:
        for _ in range(50):
            console.log([Line(name * 40), Line(name * 40)])

    threads = [threading.Thread(target=speak, args=(name,)) for name in "abcd"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(HANG_TIMEOUT)
    lines = err.getvalue().splitlines()
    assert len(lines) == 400
    assert all(
        first == second and len(set(first)) == 1
        for first, second in zip(lines[::2], lines[1::2], strict=True)
    )


def test_json_document_is_the_only_standard_output() -> None:
    console, out, _ = consoles()
    with console:
        console.show_spinner("reading")
        console.print_json({"name": "ü", "list": [1]})
    assert json.loads(out.getvalue()) == {"name": "ü", "list": [1]}
    assert "\x1b" not in out.getvalue()
    assert "ü" in out.getvalue()


@pytest.mark.parametrize(("answer", "accepted"), [("yes\n", True), ("Y\n", True), ("\n", False), ("", False)])
def test_confirm_accepts_only_yes(answer: str, accepted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    console, out, err = consoles()
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    with console:
        console.show_spinner("connecting")
        assert console.confirm("trust it?") is accepted
    assert err.getvalue().endswith("trust it? [y/N] ")
    assert out.getvalue() == ""


@pytest.mark.parametrize(("typed", "told"), [("a word", Secret("a word")), ("", None), (EOFError(), None)])
def test_secret_prompt_does_not_echo(
    typed: str | Exception, told: Secret | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def getpass(prompt: str) -> str:
        asked.append(prompt)
        if isinstance(typed, Exception):
            raise typed
        return typed

    monkeypatch.setattr("getpass.getpass", getpass)
    console, out, err = consoles()
    with console:
        console.show_spinner("connecting")
        assert console.prompt_secret("the password, not hunter22?") == told
    assert asked == ["the password, not ***? "]
    assert "a word" not in out.getvalue() + err.getvalue()


def test_prompting_requires_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    console, _, _ = consoles()
    monkeypatch.setattr("sys.stdin", io.StringIO("y"))
    assert console.prompter is None
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert console.prompter is not None
    assert console.prompter("trust it?")


@pytest.mark.parametrize(
    ("yes", "stdin", "agreed", "asked"),
    [
        (True, Terminal("n\n"), True, False),
        (False, Terminal("y\n"), True, True),
        (False, Terminal("n\n"), False, True),
        (False, io.StringIO("y\n"), False, False),
    ],
)
def test_confirmation_needs_the_yes_option_or_an_answer_at_a_terminal(
    yes: bool, stdin: io.StringIO, agreed: bool, asked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", stdin)
    console, _, err = consoles()
    if agreed:
        require_confirmation(Options(yes=yes, capabilities=CAPABILITIES), console, "remove it?")
    else:
        with pytest.raises(Refused, match="nothing was removed"):
            require_confirmation(
                Options(yes=yes, capabilities=CAPABILITIES), console, "remove it?", "nothing was removed"
            )
    assert ("remove it?" in err.getvalue()) is asked
