"""The collation check before an image rollout."""

import json

import pytest
from tests.fakes.small_cluster import context, runtime

from kbpg.common.errors import Refused
from kbpg.engine.facts import NotKnown
from kbpg.engine.model import Impact
from kbpg.services.docker import DB_CONTAINERS, LABEL_INPUTS
from kbpg.services.patroni import ConfigFact
from kbpg.steps.images import patroni_image
from kbpg.steps.resources import collations, image_rollout
from kbpg.steps.resources.collations import Collation, describe_changes
from kbpg.steps.resources.image_rollout import ImageCheckedRollout

ROW = ("shop", "", False, "de_DE.UTF-8", "2.36", "2.41")
IMAGE = patroni_image(context())


@pytest.mark.parametrize(
    ("new", "change"),
    [
        ("2.41", None),
        ("2.36", None),
        ("2.42", "version 2.41 → 2.42"),
        (None, "the new image does not have this locale"),
    ],
)
def test_only_the_running_and_the_recorded_version_are_accepted(new, change):
    expected = [f"the default collation of database shop (de_DE.UTF-8): {change}"] if change else []
    assert describe_changes([Collation(*ROW)], [new]) == expected


@pytest.fixture
def start_rollout(monkeypatch):
    """Return a function that runs the check on db-2, with a new image that has version 2.42."""

    def start(*, rows=(ROW,), labels=None, primary="db-1", allowed=False):
        def result(value):
            def call(*_):
                if isinstance(value, Exception):
                    raise value
                return value

            return call

        monkeypatch.setattr(image_rollout, "find_primary", result(primary))
        monkeypatch.setattr(image_rollout, "require_extensions_in_image", result(None))
        monkeypatch.setattr(collations, "query_all_databases", result(rows))
        monkeypatch.setattr(collations, "read_image_versions", result(["2.42"]))
        facts = {"db-1": {DB_CONTAINERS.key: {"patroni": {"Config": {"Labels": labels}}}}}
        facts["db-1"][ConfigFact(8008).key] = {}
        rollout = ImageCheckedRollout(context(), IMAGE, allow_collation_change=allowed)
        rollout.before_change(runtime("db-2", {"db-2": None}, facts), Impact.NONE)

    return start


def test_a_stopped_node_is_not_started_with_other_collations(start_rollout):
    with pytest.raises(Refused, match="the new image changes collations"):
        start_rollout()


def test_an_unreadable_catalog_stops_the_rollout(start_rollout):
    with pytest.raises(Refused, match=r"could not check .*: too many connections"):
        start_rollout(rows=NotKnown("too many connections"))


@pytest.mark.parametrize(
    "case",
    [
        {"allowed": True},
        {"rows": ()},
        {"labels": {LABEL_INPUTS: IMAGE.inputs}},
        {"primary": Refused("there is no primary")},
    ],
)
def test_rollout_proceeds(start_rollout, case):
    start_rollout(**case)


def test_a_locale_name_stays_text():
    locale = "x'); drop table t; --\n\\! id"
    statement = collations.image_versions_sql([Collation("shop", "c", True, locale, "1", "1")])
    literal = statement.partition("json_array_elements( E'")[2].rpartition("') with")[0]
    assert "'" not in literal.replace("''", "")
    assert json.loads(literal.replace("''", "'").replace("\\\\", "\\")) == [["icu", locale]]
