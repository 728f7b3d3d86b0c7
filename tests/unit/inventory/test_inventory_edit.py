"""Editing an inventory's text changes only the requested key; unsupported formatting is refused."""

import difflib
from pathlib import Path

import pytest

from kbpg.common.errors import UsageError
from kbpg.inventory import document
from kbpg.inventory.edit import append_list_entry, remove_key, set_value, to_yaml_scalar
from kbpg.inventory.load import parse

SHIPPED = Path(__file__).parents[3] / "inventory.yaml"

WORK_MEM = ("postgresql", "parameters", "work_mem")


def changed(before: str, after: str) -> list[str]:
    """Return the removed and added lines."""
    lines = difflib.ndiff(before.splitlines(keepends=True), after.splitlines(keepends=True))
    return [line for line in lines if line[0] in "+-"]


@pytest.mark.parametrize(
    ("path", "value", "diff"),
    [
        (("timers", "ttl"), "30", ["-   #ttl: 20\n", "+   ttl: 30\n"]),
        (("failover",), "tolerant", ["- failover: fast\n", "+ failover: tolerant\n"]),
        (
            ("postgresql", "max_connections"),
            "200",
            ["-   #max_connections: null\n", "+   max_connections: 200\n"],
        ),
        (WORK_MEM, "64MB", ["-   #parameters: {}\n", "+   parameters:\n", "+     work_mem: 64MB\n"]),
    ],
)
def test_setting_a_key_changes_only_its_line_in_the_shipped_inventory(
    path: tuple[str, ...], value: str, diff: list[str]
) -> None:
    text = SHIPPED.read_text(encoding="utf-8")
    edited = set_value(text, path, value)
    assert changed(text, edited) == diff
    parse(edited, SHIPPED)


BLOCK = """\
# the head
cluster: {name: test}   # in brackets
postgresql:
    memory: 1GB  # four columns

    # the settings
    parameters:
        # sorts
        work_mem: '8MB'   # was 4MB
        jit: off

        # after the last

# hosts
db: []
"""


@pytest.mark.parametrize(
    ("path", "value", "old", "new"),
    [
        (WORK_MEM, "64MB", "        work_mem: '8MB'   # was", "        work_mem: 64MB   # was"),
        (
            (*WORK_MEM[:2], "shared_buffers"),
            "1GB",
            "        jit: off\n",
            "        jit: off\n        shared_buffers: 1GB\n",
        ),
        (
            ("postgresql", "max_connections"),
            "90",
            "        jit: off\n",
            "        jit: off\n    max_connections: 90\n",
        ),
        (("timers", "ttl"), "25", "db: []\n", "db: []\ntimers:\n  ttl: 25\n"),
        (("cluster", "database"), "shop", "{name: test}", "{name: test, database: shop}"),
        (
            (*WORK_MEM[:2], "search_path"),
            '"$user", public',
            "off\n",
            'off\n        search_path: "\\"$user\\", public"\n',
        ),
    ],
)
def test_a_block_keeps_its_indentation_its_comments_and_its_order(
    path: tuple[str, ...], value: str, old: str, new: str
) -> None:
    assert BLOCK.count(old) == 1
    assert set_value(BLOCK, path, value) == BLOCK.replace(old, new)


@pytest.mark.parametrize(
    ("text", "edited"),
    [
        ("postgresql: {}\n", "postgresql: {parameters: {work_mem: 64MB}}\n"),
        (
            "postgresql: {memory: 1GB, parameters: {jit: off}} # x\n",
            "postgresql: {memory: 1GB, parameters: {jit: off, work_mem: 64MB}} # x\n",
        ),
        ("postgresql:\n  parameters: {}\nx: 1\n", "postgresql:\n  parameters: {work_mem: 64MB}\nx: 1\n"),
        ("postgresql:\n  parameters: null # n\n", "postgresql:\n  parameters: {work_mem: 64MB} # n\n"),
        ("postgresql:\nx: 1", "postgresql:\n  parameters:\n    work_mem: 64MB\nx: 1"),
        ("x: 1\npostgresql:", "x: 1\npostgresql:\n  parameters:\n    work_mem: 64MB\n"),
        ("x: 1", "x: 1\npostgresql:\n  parameters:\n    work_mem: 64MB\n"),
        ("postgresql:\n  parameters:\n    work_mem:\n", "postgresql:\n  parameters:\n    work_mem: 64MB\n"),
        (
            "x: ü\r\npostgresql:\r\n  #parameters: {}  # some\r\ny: 1\r\n",
            "x: ü\r\npostgresql:\r\n  parameters:\r\n    work_mem: 64MB  # some\r\ny: 1\r\n",
        ),
    ],
)
def test_a_key_is_set_in_a_missing_empty_or_flow_style_section(text: str, edited: str) -> None:
    assert set_value(text, WORK_MEM, "64MB") == edited


@pytest.mark.parametrize(
    ("value", "scalar", "meant"),
    [
        ("64MB", "64MB", "64MB"),
        ("200", "200", 200),
        ("0.9", "0.9", 0.9),
        ("off", "off", "off"),
        ("true", "true", True),
        ("0200", '"0200"', "0200"),
        ("1e3", '"1e3"', "1e3"),
        ("null", '"null"', "null"),
        ("~", '"~"', "~"),
        ("a: b", '"a: b"', "a: b"),
        ("a #b", '"a #b"', "a #b"),
        ("a,b", '"a,b"', "a,b"),
        ("%m [%p] ", '"%m [%p] "', "%m [%p] "),
        ('"x"', '"\\"x\\""', '"x"'),
        ("-1", "-1", -1),
        ("- x", '"- x"', "- x"),
        ("@x", '"@x"', "@x"),
        ("Europe/Paris", "Europe/Paris", "Europe/Paris"),
        ("a\\b", '"a\\\\b"', "a\\b"),
    ],
)
def test_a_value_is_read_back_as_typed(value: str, scalar: str, meant: object) -> None:
    assert to_yaml_scalar(value) == scalar
    root, _ = document.parse_yaml(set_value("a: {}\n", ("a", "b"), value).encode())
    node = root.find(("a", "b"))[1]
    assert node is not None
    assert node.value == meant
    assert type(node.value) in (type(meant), document.Yaml11Boolean)


@pytest.mark.parametrize(
    ("text", "edited"),
    [
        (BLOCK, BLOCK.replace("        work_mem: '8MB'   # was 4MB\n", "")),
        (
            "postgresql: {parameters: {work_mem: 1MB}, memory: 1GB}\n",
            "postgresql: {memory: 1GB}\n",
        ),
        ("postgresql: {parameters: {jit: off, work_mem: 1MB}}\n", "postgresql: {parameters: {jit: off}}\n"),
        ("postgresql: {parameters: {work_mem: 1MB, jit: off}}\n", "postgresql: {parameters: {jit: off}}\n"),
        ("postgresql:\n  parameters:\n    work_mem: 1MB", "postgresql:\n"),
        ("postgresql:\n  memory: 1GB\n", "postgresql:\n  memory: 1GB\n"),
        ("x: 1\n", "x: 1\n"),
    ],
)
def test_a_key_is_removed(text: str, edited: str) -> None:
    assert remove_key(text, WORK_MEM) == edited


@pytest.mark.parametrize(
    "text",
    [
        "postgresql: {jit: off, # why\n}\n",
        "postgresql:\n  parameters: >\n    folded\n",
        "postgresql: [1]\n",
        "postgresql:\n  parameters: {work_mem: {a: 1}}\n",
    ],
)
def test_unsupported_formatting_is_refused_with_a_hint(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        set_value(text, WORK_MEM, "64MB")
    assert "postgresql.parameters.work_mem" in caught.value.message
    assert caught.value.hint == "set it to 64MB by hand, then: kbpg apply-all"


def test_a_multiline_value_is_replaced_or_removed_entirely() -> None:
    text = "postgresql:\n  parameters:\n    work_mem: a\n      b\n    jit: off\n"
    assert remove_key(text, WORK_MEM) == "postgresql:\n  parameters:\n    jit: off\n"
    assert set_value(text, WORK_MEM, "1MB") == "postgresql:\n  parameters:\n    work_mem: 1MB\n    jit: off\n"


def test_setting_and_removing_a_key_keeps_every_other_line() -> None:
    text = SHIPPED.read_text(encoding="utf-8")
    again = remove_key(set_value(set_value(text, WORK_MEM, "64MB"), WORK_MEM, "1MB"), WORK_MEM)
    assert changed(text, again) == ["-   #parameters: {}\n"]
    assert parse(again, SHIPPED) == parse(text, SHIPPED)


# --- lists ---


def test_a_list_of_the_shipped_inventory_gets_its_first_entries() -> None:
    text = SHIPPED.read_text(encoding="utf-8")
    edited = append_list_entry(
        append_list_entry(text, "databases", {"name": "shop"}),
        "databases",
        {"name": "blog", "owner": "kb_app"},
    )
    assert changed(text, edited) == [
        "- #databases: []\n",
        "+ databases:\n",
        "+   - {name: shop}\n",
        "+   - {name: blog, owner: kb_app}\n",
    ]
    assert [each.name for each in parse(edited, SHIPPED).databases] == ["shop", "blog"]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("roles: []  # none\nb: 1\n", "roles:  # none\n  - {name: x}\nb: 1\n"),
        ("roles:\nb: 1\n", "roles:\n  - {name: x}\nb: 1\n"),
        ("roles: null", "roles:\n  - {name: x}\n"),
        ("a: 1\n", "a: 1\nroles:\n  - {name: x}\n"),
        (
            "roles:\n- name: y  # of old\n  login: true\n\n# next\nb: 1\n",
            "roles:\n- name: y  # of old\n  login: true\n- {name: x}\n\n# next\nb: 1\n",
        ),
        (
            "roles:\n    - {name: y,\n       login: true}  # two lines\n",
            "roles:\n    - {name: y,\n       login: true}  # two lines\n    - {name: x}\n",
        ),
        ("roles:\n  - {name: y}", "roles:\n  - {name: y}\n  - {name: x}\n"),
        ("roles: [{name: y}, ]\n", "roles: [{name: y}, {name: x}]\n"),
        ("{a: 1}", "{a: 1, roles: [{name: x}]}"),
    ],
)
def test_an_entry_is_appended_after_the_others(before: str, after: str) -> None:
    assert append_list_entry(before, "roles", {"name": "x"}) == after


def test_yaml_boolean_words_are_quoted() -> None:
    assert append_list_entry("a: 1\n", "roles", {"name": "on"}).endswith('- {name: "on"}\n')


@pytest.mark.parametrize("text", ["roles: 5\n", "roles: {a: 1}\n", "roles: [{name: y}  # comment\n  ]\n"])
def test_appending_to_a_value_that_is_not_an_editable_list_is_refused(text: str) -> None:
    with pytest.raises(
        UsageError, match="kbpg cannot edit this key because of how the inventory is formatted"
    ):
        append_list_entry(text, "roles", {"name": "x"})
