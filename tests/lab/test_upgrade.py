"""Upgrade pgvector and PostgreSQL: roll out the images, update the extension, and rebuild older indexes."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.lab.conftest import DB, KBPG, Lab
from tests.lab.faults import psql

from kbpg.lab.docker import inspect
from kbpg.lab.standin_postgresql import PG16_11, PG16_14, ImageVersions, build_pgvector_image

pytestmark = [pytest.mark.lab, pytest.mark.faults]

ROWS = 3000
PLUGINS = "pgoutput, test_decoding, wal2json"


def versioned(lab: Lab, recipe: ImageVersions, name: str, **parameters: Any) -> Path:
    """Return the lab's inventory with another pgvector version, building its image if needed."""
    image = f"pgvector/pgvector:{recipe.pgvector}-pg16-trixie"
    if not inspect("image", image):
        build_pgvector_image(image, recipe)

    def change(settings: dict[str, Any]) -> None:
        settings["versions"] = {**(settings.get("versions") or {}), "pgvector": recipe.pgvector}
        settings.setdefault("postgresql", {})["parameters"] = parameters

    return lab.edited(lab.directory / name, change)


@pytest.fixture
def old(bare: Lab) -> Iterator[Path]:
    """A cluster with pgvector 0.8.2. It is reinstalled afterwards, because an extension cannot be downgraded."""
    path = versioned(bare, PG16_11, "old.yaml")
    bare.apply(path, timeout=500)
    try:
        yield path
    finally:
        path.unlink()
        bare.wipe()
        bare.apply(timeout=500)


def found(lab: Lab, inventory: Path, check: str) -> list[dict[str, Any]]:
    ran = lab.kbpg("diagnose", "--json", inventory=inventory)
    return [each for each in json.loads(ran.out)["findings"] if each["id"] == check]


def test_index_from_before_the_upgrade_is_reported_until_it_is_rebuilt(bare: Lab, old: Path) -> None:
    leader = bare.leader()
    make = f"""
create table items (n int primary key, v vector(3));
insert into items select n, array[random(), random(), random()]::vector from generate_series(1, {ROWS}) n;
create index items_v on items using hnsw (v vector_l2_ops);
"""  # noqa: S608 (a constant)
    psql(bare, leader, "create extension if not exists vector", "keybuzz")
    psql(bare, leader, make, "keybuzz")
    (before,) = found(bare, old, "pgvector-vulnerable")
    assert before["severity"] == "warning"
    assert f"vacuum in pgvector {PG16_11.pgvector} may corrupt 1 HNSW index in keybuzz" in before["seen"]

    new = versioned(bare, PG16_14, "new.yaml", output_plugin_libraries=PLUGINS, wal_keep_size=0)
    try:
        bare.apply(new, timeout=500)
        bare.await_streaming(60)
        shown = "select extversion || ' ' || split_part(version(), ' ', 2) from pg_extension where extname = 'vector'"
        versions = {host: psql(bare, host, shown, "keybuzz") for host in DB}
        assert versions == dict.fromkeys(DB, f"{PG16_14.pgvector} {PG16_14.minor}")
        # a setting that this PostgreSQL does not know yet must not keep a node from starting
        assert {host: psql(bare, host, "show wal_keep_size") for host in DB} == dict.fromkeys(DB, "16MB")
        plan = bare.kbpg("plan", inventory=new)
        assert plan.code == 0, plan.output
        assert (
            "wal_keep_size: 0 is changed to 16MB: Patroni would replace a smaller value with 128MB"
            in plan.out
        )

        (after,) = found(bare, new, "index-rebuild")
        assert (after["severity"], after["evidence"]) == ("warning", ["public.items_v"])
        command = after["remedy"].replace("kbpg", shlex.join(KBPG), 1)
        done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False, timeout=60)
        assert done.returncode == 0, done.stderr
        assert found(bare, new, "index-rebuild") == []
        search = "select n from items order by v <-> '[0,0,0]' limit 9"
        near = f"set enable_seqscan = off; select count(*) from ({search}) x"  # noqa: S608 (a constant)
        assert psql(bare, bare.leader(), near, "keybuzz") == "9"
        assert psql(bare, bare.leader(), "select count(*) from items", "keybuzz") == str(ROWS)
    finally:
        new.unlink()
