"""Editing Docker's daemon.json: one setting is added or removed, and everything else is kept byte for byte."""

import codecs
import json
import sys

import pytest

from kbpg.services.daemon_json import UnreadableDaemonJson, parse_settings, update_setting

NAME = "live-restore"
TEXTS = {
    "lines": b'{\n    "log-driver": "journald",\n    "labels": ["a, b", "{"]\n}\n',
    "one line": b'{"icc":false}',
    "spaced": b'{ "icc" : false , "mtu":1400 }',
    "windows": b'{\r\n\t"icc": false\r\n}\r\n',
    "bom": codecs.BOM_UTF8 + b'{\n  "icc": false\n}',
    "utf-16": '\ufeff{\r\n  "labels": ["site=Köln"]\r\n}'.encode("utf-16-le"),
    "utf-16 big": '\ufeff{"icc": true}'.encode("utf-16-be"),
    "nested": b'{"features": {"live-restore": false, "buildkit": true}}',
    "empty object": b"{}\n",
    "empty object, two lines": b"{\n}\n",
}


def without(found: dict[str, object]) -> dict[str, object]:
    return {name: value for name, value in found.items() if name != NAME}


@pytest.mark.parametrize("content", TEXTS.values(), ids=TEXTS)
def test_adding_and_removing_a_setting_preserves_the_rest(content: bytes) -> None:
    on = update_setting(content, NAME, True)
    assert parse_settings(on) == {**parse_settings(content), NAME: True}
    assert update_setting(on, NAME, True) == on
    off = update_setting(on, NAME, False)
    assert parse_settings(off) == {**parse_settings(content), NAME: False}
    assert update_setting(off, NAME, None) == content
    assert update_setting(content, NAME, None) == content


@pytest.mark.parametrize(
    "content",
    [
        b'{"live-restore": false, "mtu": 1400}',
        b'{"mtu": 1400, "live-restore":false}',
        b'{\n"live-restore" : false\n}',
    ],
)
def test_an_existing_setting_changes_only_its_value(content: bytes) -> None:
    assert update_setting(content, NAME, True) == content.replace(b"false", b"true")
    gone = update_setting(content, NAME, None)
    assert json.loads(gone) == without(parse_settings(content))


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b'{\n  // keep containers\n  "icc": false\n}', "line 2: JSON does not allow comments"),
        (b'# ours\n{"icc": false}', "line 1: JSON does not allow comments"),
        (b'{\n  "icc": false, /* no */\n  "mtu": 1\n}', "line 2: JSON does not allow comments"),
        (
            b'{\n  "icc": false,\n}',
            "line 2, column 15" if sys.version_info >= (3, 13) else "line 3, column 1",
        ),
        (b'{"icc": false', "line 1, column 14"),
        (b"[]", "not a JSON object"),
        (b"live-restore: true\n", "line 1, column 1"),
        (b'{"labels": ["K\xf6ln"]}', "byte 15: invalid UTF-8"),
    ],
)
def test_an_invalid_file_is_reported(content: bytes, said: str) -> None:
    for read in (parse_settings, lambda text: update_setting(text, NAME, True)):
        with pytest.raises(UnreadableDaemonJson) as error:
            read(content)
        assert str(error.value).startswith(said)
