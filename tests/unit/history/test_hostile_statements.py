"""No literal or comment reaches the query history, and normalized statements stay as they are."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kbpg.on_host.history.scrub import ELLIPSIS, MAX_LENGTH, scrub

SECRET = "Z"
contents = st.lists(st.sampled_from([SECRET, *"'\"\\$;( \né", "$$", "$a$", "--", "/*", "*/", "E'"])).map(
    "".join
)


def escaped(text):
    return text.replace("\\", "\\\\").replace("'", "\\'")


QUOTINGS = [
    lambda text: "'" + text.replace("'", "''") + "'",
    lambda text: "U&'" + text.replace("'", "''") + "'",
    lambda text: f"E'{escaped(text)}'",
    lambda text: f"'{escaped(text)}'",  # with standard_conforming_strings = off
    lambda text: f"E''\n'{escaped(text)}'",  # a continued string keeps its kind
    lambda text: f"$tag${text}$tag$",
    lambda text: "--" + text.replace("\n", "") + "\n",
    lambda text: "/* /* */ " + text.replace("*", "") + " */",
]
hidden = st.builds(lambda quote, text: quote(text), st.sampled_from(QUOTINGS), contents)
visible = st.sampled_from(["select", "order by", *"(),;", '"it\'s"', '"--"', "a$$b", "$1", "é$a$", "::"])


@given(st.lists(hidden | visible).map(" ".join), st.integers(0, 40))
def test_no_secret_survives_wherever_the_text_is_cut(text, cut):
    assert SECRET not in scrub(text[: max(0, len(text) - cut)])


@given(st.text() | contents)
def test_any_text_is_accepted(text):
    assert len(scrub(text)) <= MAX_LENGTH + 1


@pytest.mark.parametrize(
    "text",
    [
        "select a1, count(*) from t2 where b = $1 group by 1, lower(c), 3 order by 2 desc, 1 limit $2",
        "select distinct on (1) a from (select a, b from t group by rollup (1, 2)) s order by 1",
        "select $1::vector(384), cast($2 as numeric(10, 2)), $3::geometry(Point, 4326)",
        'update "it\'s" set a = b\n where c is not null',
    ],
)
def test_normalized_statements_are_unchanged(text):
    assert scrub(text) == text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("alter role a password 'x'", "alter role a password $1"),
        ('alter role a password "x"', "alter role a password $1"),
        ("set app.key to x; select a = b", "set app.key to $1; select a = b"),
        ("do $$ begin perform 1; end $$", "do $1"),
        ("select 1.5e-3, .5, 0xFF, 1_000, x'1f', $2", "select $3, $4, $5, $6, $7, $2"),
        ("select/* user 7 */date'2020-01-01'", "select date $1"),
        (
            "order by a in (7, 8), array[7, 8, 9], 7 - a, 1 limit 7",
            "order by a in ($1, $2), array[$3, $4, $5], $6 - a, 1 limit $7",
        ),
        ("select a group by 1 union select a, 7", "select a group by 1 union select a, $1"),
        ("select string_agg(a order by b), 7", "select string_agg(a order by b), $1"),
    ],
)
def test_literals_become_parameters(text, expected):
    assert scrub(text) == expected


def test_long_text_is_marked_as_incomplete():
    assert scrub(f"select '{'x' * MAX_LENGTH}' as long") == f"select $1{ELLIPSIS}"
