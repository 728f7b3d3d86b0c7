"""The version in each form that kbpg is distributed in, tried on a repository with kbpg's packaging."""

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kbpg.common.version import BUILD_RECORD, RELEASE

pytestmark = pytest.mark.external

ROOT = Path(__file__).parents[3]
PACKAGING = (
    ".gitattributes",
    ".gitignore",
    ".git_archival.txt",
    "LICENSE",
    "README.md",
    "inventory.yaml",
    "pyproject.toml",
    "script/_build_hook.py",
    "src/kbpg/common/version.py",
)


def git(directory, *arguments):
    author = ["-c", "user.name=Alice", "-c", "user.email=alice@example.org"]
    return subprocess.check_output(["git", *author, *arguments], cwd=directory, text=True)


def commit(directory):
    git(directory, "init", "--quiet")
    git(directory, "add", ".")
    git(directory, "commit", "--quiet", "--allow-empty", "--message=Release")


def version_in(import_directory):
    return runpy.run_path(str(import_directory / "kbpg/common/version.py"))["kbpg_version"]()


def build(source, target, directory):
    argv = [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", directory]
    subprocess.run(argv, cwd=source, check=True)
    (built,) = directory.iterdir()
    return built


@pytest.fixture
def checkout(tmp_path):
    directory = tmp_path / "checkout"
    (directory / "src/kbpg/common").mkdir(parents=True)
    (directory / "script").mkdir()
    (directory / "templates").mkdir()
    (directory / "templates/haproxy.cfg").write_text("global\n")
    for name in PACKAGING:
        shutil.copy(ROOT / name, directory / name)
    commit(directory)
    return directory


def test_a_checkout_names_its_commit(checkout):
    head = git(checkout, "rev-parse", "HEAD")
    assert version_in(checkout / "src") == f"{RELEASE}+g{head[:8]}"


def test_another_commit_has_another_version(checkout):
    before = version_in(checkout / "src")
    commit(checkout)
    assert version_in(checkout / "src") != before


def test_an_edited_checkout_does_not_pass_for_the_release(checkout):
    release = version_in(checkout / "src")
    (checkout / "notes.txt").touch()
    assert version_in(checkout / "src") == release
    (checkout / "templates/haproxy.cfg").write_text("defaults\n")
    assert version_in(checkout / "src") == f"{release}.dirty"


def test_a_shallow_clone_has_the_same_version(checkout, tmp_path):
    commit(checkout)
    git(tmp_path, "clone", "--quiet", "--depth=1", "--no-tags", checkout.as_uri(), "shallow")
    assert version_in(tmp_path / "shallow/src") == version_in(checkout / "src")


def test_an_archive_has_the_same_version_even_inside_another_repository(checkout, tmp_path):
    git(checkout, "archive", "--output", tmp_path / "kbpg.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "kbpg.zip", tmp_path / "team/kbpg")
    commit(tmp_path / "team")
    assert version_in(tmp_path / "team/kbpg/src") == version_in(checkout / "src")


def test_the_git_hook_of_another_repository_does_not_change_it(checkout, tmp_path, monkeypatch):
    release = version_in(checkout / "src")
    monkeypatch.setenv("GIT_INDEX_FILE", str(tmp_path / "index"))
    assert version_in(checkout / "src") == release


def test_an_sdist_and_its_wheel_have_the_same_version(checkout, tmp_path):
    release = version_in(checkout / "src")
    subprocess.run(["tar", "-xf", build(checkout, "sdist", tmp_path / "sdist")], cwd=tmp_path, check=True)
    unpacked = tmp_path / f"kbpg-{RELEASE}"
    assert version_in(unpacked / "src") == release
    shutil.unpack_archive(build(unpacked, "wheel", tmp_path / "wheel"), tmp_path / "installed", "zip")
    assert version_in(tmp_path / "installed") == release


def test_a_wheel_names_its_commit_but_has_a_version_that_an_index_accepts(checkout, tmp_path):
    wheel = build(checkout, "wheel", tmp_path / "wheel")
    assert wheel.name == f"kbpg-{RELEASE}-py3-none-any.whl"
    shutil.unpack_archive(wheel, tmp_path / "installed", "zip")
    assert version_in(tmp_path / "installed") == version_in(checkout / "src")
    assert git(checkout, "status", "--porcelain", "src") == ""


def test_an_editable_installation_records_no_commit(checkout, tmp_path):
    wheel = build(checkout, "wheel:editable", tmp_path / "wheel")
    shutil.unpack_archive(wheel, tmp_path / "installed", "zip")
    assert list(tmp_path.rglob(BUILD_RECORD.name)) == []


def test_the_changelog_begins_with_this_release():
    releases = re.findall(r"^## (?!Unreleased$)(\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert releases[0] == RELEASE


@pytest.mark.parametrize("edited", ["templates/haproxy.cfg", "src/kbpg/new.py"])
def test_without_git_different_sources_have_different_versions(checkout, monkeypatch, edited):
    monkeypatch.setenv("PATH", "")
    before = version_in(checkout / "src")
    assert re.fullmatch(rf"{RELEASE}\+source[0-9a-f]{{8}}", before)
    (checkout / "templates/__pycache__").mkdir()
    (checkout / "templates/__pycache__/compiled").write_text("bytecode")
    assert version_in(checkout / "src") == before
    (checkout / edited).write_text("# changed\n")
    assert version_in(checkout / "src") != before
