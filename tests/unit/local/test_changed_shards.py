"""`script/test changed` selects shards from script/shards.toml and from the imports of test code."""

import subprocess
from pathlib import Path

import pytest
from script._changed import ROOT, changed_files, main, mapped_shards, read_map, select_shards
from script._shards import ON_KEYBUZZ, OUTSIDE_THE_GATE, lab_shards, pytest_arguments, read_parts

pytestmark = pytest.mark.external


@pytest.fixture(scope="module")
def shards():
    return subprocess.check_output([ROOT / "script/test", "--shards"], text=True).split()


@pytest.fixture(scope="module")
def sources():
    paths = [*ROOT.glob("src/kbpg/**/*"), *ROOT.glob("templates/**/*")]
    return [
        str(path.relative_to(ROOT)) for path in paths if path.is_file() and "__pycache__" not in path.parts
    ]


def test_every_source_file_selects_a_shard(sources):
    assert [file for file in sources if not mapped_shards(file)] == [], "add them to script/shards.toml"


def test_every_shard_is_selected_by_a_source_file(sources, shards):
    assert {shard for file in sources for shard in mapped_shards(file) or ()} == set(shards) - {"unit"}


def test_each_lab_test_is_in_exactly_one_shard():
    paths = [path for path in ROOT.glob("tests/lab/*/test_*.py") if path.parent.name not in OUTSIDE_THE_GATE]
    files = sorted(str(path.relative_to(ROOT)) for path in paths)
    assert (
        sorted(file for shard in set(lab_shards()) - ON_KEYBUZZ for file in pytest_arguments(shard)) == files
    )
    assert set(read_parts()) <= set(files)


def test_the_map_names_only_existing_shards(shards):
    assert set().union(*read_map().values()) <= set(shards)


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("README.md", set()),
        ("src/kbpg/health/checks/certificates.py", {"journey", "health", "promises", "tls"}),
        (
            "templates/host/reload-haproxy.sh",
            {
                "journey",
                "health",
                "operations",
                "install",
                "install-access",
                "takeover-previous",
                "standbys",
                "takeover",
                "takeover-recent",
                "tls",
                "sessions",
                "sessions-many",
                "docker",
            },
        ),
        ("tests/lab/tls/test_tls_mode.py", {"tls"}),
        ("tests/lab/taking_over.py", {"takeover", "takeover-old", "takeover-recent", "upstream-losses"}),
        ("tests/lab/transactions/test_halfway.py", {"transactions-halfway"}),
        ("tests/lab/transactions/test_planned_work.py", {"transactions"}),
        ("tests/lab/s3.py", {"backup", "backup-keybuzz", "observability", "restore", "size"}),
    ],
)
def test_a_file_selects_its_shards(shards, file, expected):
    assert select_shards(file, shards) == expected


@pytest.mark.parametrize("file", ["src/kbpg/new/module.py", "tests/lab/harness.py"])
def test_an_unknown_file_or_the_labs_fixtures_select_every_shard(shards, file):
    assert select_shards(file, shards) == set(shards)


def test_changes_are_those_of_the_branch_committed_or_not(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    history = """
        git init -b main; git config user.name test; git config user.email test@example.com
        echo 1 > old; touch edited same; git add .; git commit -m first; git branch work
        touch only-on-main; git add .; git commit -m second
        git switch work; git mv old new; git commit -m third
    """
    subprocess.run(["sh", "-ec", history], check=True)
    Path("edited").write_text("2")
    Path("not added").touch()
    assert changed_files("main") == ["edited", "new", "old", "not added"]
    with pytest.raises(SystemExit, match="could not compare this checkout with mian"):
        main("mian", ["unit"])
