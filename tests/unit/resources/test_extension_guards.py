"""Changes that would leave PostgreSQL without a library or an extension's files."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.fakes.small_cluster import context, runtime

from kbpg.common.errors import Refused
from kbpg.services.sql_facts import RowsFact
from kbpg.steps.resources import extensions

CONTEXT = context("databases: [{name: keybuzz, extensions: [pgaudit]}]\n")
LIBRARIES = RowsFact(CONTEXT.superuser_login(), "libraries", "").key
HAS_IT = {LIBRARIES: (("pgaudit.so",),)}


def preload(on_third_node):
    here = replace(
        runtime("cluster", {}, {"db-1": HAS_IT, "db-2": HAS_IT, "db-3": on_third_node}), context=CONTEXT
    )
    extensions.require_safe_preload_change(here, "db-1", [], ["pgaudit"])


def test_a_library_is_preloaded_only_once_every_node_has_it():
    preload(HAS_IT)
    with pytest.raises(Refused, match="the image on db-3 does not have it"):
        preload({LIBRARIES: (("vector.so",),)})
    with pytest.raises(Refused, match="could not check"):
        preload({})


def test_an_image_must_have_the_installed_extensions_and_the_preloaded_libraries(monkeypatch):
    monkeypatch.setattr(
        extensions, "query_all_databases", lambda *_: [("shop", "vector"), ("shop", "postgis")]
    )
    host = SimpleNamespace(run=lambda _: SimpleNamespace(stdout="vector.control\npgaudit.so\n"))
    with pytest.raises(Refused) as caught:
        extensions.require_extensions_in_image(
            None, "db-1", host, "image", ["pgaudit", "pg_cron", "/srv/own"]
        )
    assert list(caught.value.detail) == [
        "extension postgis in database shop",
        "library pg_cron in shared_preload_libraries",
    ]
