"""Combining queries into one shell script, and parsing its output as it arrives."""

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.shell_answers import answers_of
from tests.fakes.waiting import HANG_TIMEOUT

from kbpg.engine.transport.host import CombinedQueries, ScriptOutput, compose_script


@dataclass(frozen=True)
class Ask:
    key: str
    script: str


def executed(*scripts: str, shell: str = "sh") -> tuple[ScriptOutput, bytes, bytes]:
    composed = compose_script(
        [Ask(f"q{number}", script) for number, script in enumerate(scripts)], "boundary"
    )
    done = subprocess.run(
        [shell, "-s"], input=composed.text, capture_output=True, check=True, timeout=HANG_TIMEOUT
    )
    return ScriptOutput(composed), done.stdout, done.stderr


@pytest.mark.external
@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_output_is_parsed_at_any_chunk_size(shell: str, size: int) -> None:
    reading, stdout, stderr = executed("echo a; echo b >&2", "printf c; exit 9", "echo 'broken", shell=shell)
    done = False
    for start in range(0, len(stderr), size):
        assert not done
        done = reading.add_output(False, stderr[start : start + size])
    for start in range(0, len(stdout), size):
        assert not done
        done = reading.add_output(True, stdout[start : start + size])

    assert done
    answers = reading.outputs_by_key()
    assert [(answers[key].status, answers[key].stdout) for key in ("q0", "q1")] == [(0, "a\n"), (9, "c")]
    assert answers["q2"].stdout == ""
    assert answers["q2"].status != 0
    assert answers["q0"].stderr == "b\n"


@pytest.mark.external
def test_current_query_is_tracked_while_output_arrives() -> None:
    reading, stdout, stderr = executed("echo a", "echo b", "echo c")
    assert (reading.current_query_key(), reading.is_complete) == ("q0", False)
    reading.add_output(True, stdout[: stdout.index(b"b\n")])
    assert (reading.current_query_key(), reading.is_complete) == ("q1", False)
    reading.add_output(True, stdout[stdout.index(b"b\n") :])
    assert (reading.current_query_key(), reading.is_complete) == ("q2", False)
    assert reading.add_output(False, stderr)


def test_duplicate_keys_are_rejected() -> None:
    with pytest.raises(ValueError, match="duplicate query keys: a"):
        compose_script([Ask("a", "true"), Ask("b", "true"), Ask("a", "false")], "boundary")


@pytest.mark.external
@given(st.lists(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"])), max_size=5))
def test_any_text_round_trips(texts: list[str]) -> None:
    def quoted(text: str) -> str:
        return "'" + text.replace("'", "'\\''") + "'"

    reading, stdout, stderr = executed(*(f"printf %s {quoted(text)}" for text in texts))
    reading.add_output(True, stdout)
    reading.add_output(False, stderr)
    assert [answer.stdout for answer in reading.outputs_by_key().values()] == texts


@pytest.mark.external
@given(st.lists(st.text(st.sampled_from("'\"\\`$(){};&|<>#\n =a"), max_size=12), min_size=1, max_size=4))
def test_no_fragment_breaks_another(scripts: list[str]) -> None:
    # In a read-only directory, because a hostile fragment may be a redirection.
    asks = [Ask(f"x{number}", f"set -f; cd /proc/self; {text}") for number, text in enumerate(scripts)]
    composed = compose_script([*asks, Ask("last", "echo here")], "boundary")
    done = subprocess.run(
        ["sh", "-s"], input=composed.text, capture_output=True, check=False, timeout=HANG_TIMEOUT
    )
    reading = ScriptOutput(composed)
    reading.add_output(True, done.stdout)
    reading.add_output(False, done.stderr)
    assert reading.is_complete
    assert reading.outputs_by_key()["last"].stdout == "here\n"


# --- queries that share processes --------------------------------------------------------------------


@dataclass(frozen=True)
class Word:
    """A query that can be batched with others. `prepared` is the setup that it needs."""

    key: str
    prepared: str
    kind: str = "word"

    @property
    def script(self) -> str:
        return f"echo alone {self.key}; exit 3"

    @staticmethod
    def together(questions: Sequence[Word]) -> CombinedQueries:
        return CombinedQueries(
            questions[0].prepared, tuple(f"echo $all {each.key}; s=4" for each in questions)
        )


@pytest.mark.external
@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize(
    ("prepared", "said", "status"), [("all=joint", "joint", 4), ("all=joint; false", "alone", 3)]
)
def test_queries_of_one_kind_are_batched(shell: str, prepared: str, said: str, status: int) -> None:
    asks = [Word("a", prepared), Ask("x", "echo $all"), Word("b", prepared)]
    answers = answers_of(asks, shell=shell)
    assert list(answers) == ["a", "b", "x"]
    assert [(answers[key].stdout, answers[key].status) for key in "ab"] == [
        (f"{said} a\n", status),
        (f"{said} b\n", status),
    ]
    assert answers["x"].stdout == "\n"  # variables set by one fragment are not visible to another


def test_single_query_of_a_kind_is_not_batched() -> None:
    composed = compose_script([Word("a", "exit 1"), Ask("b", "true")], "boundary")
    assert b"echo alone a" in composed.text
    assert b"$all" not in composed.text
