"""Print the shards that test the changes since a commit. Usage: _changed.py BASE SHARD..."""

import re
import subprocess
import sys
from collections import defaultdict
from fnmatch import fnmatchcase
from functools import cache

from script._shards import ROOT, contains, read_settings

TEST_IMPORT = re.compile(r"^ *from (tests[\w.]*) import (\([^)]*|.*)", re.MULTILINE)
LAB_FIXTURES = "tests/lab/conftest.py"


def expand_braces(pattern: str) -> list[str]:
    braces = re.search(r"\{(.*?)\}", pattern)
    if not braces:
        return [pattern]
    choices = (pattern.replace(braces[0], choice, 1) for choice in braces[1].split(","))
    return [expanded for choice in choices for expanded in expand_braces(choice)]


@cache
def read_map() -> dict[str, list[str]]:
    """Return the shards for each pattern."""
    tables = read_settings()
    del tables["parts"]
    return {
        pattern: shards.split()
        for prefix, table in tables.items()
        for name, shards in table.items()
        for pattern in expand_braces(prefix + name)
    }


def mapped_shards(file: str) -> set[str] | None:
    """Return None if no pattern matches."""
    matches = [shards for pattern, shards in read_map().items() if fnmatchcase(file, pattern)]
    return set().union(*matches) if matches else None


@cache
def direct_importers() -> dict[str, set[str]]:
    importers = defaultdict(set)
    for path in ROOT.glob("tests/**/*.py"):
        for parent, names in TEST_IMPORT.findall(path.read_text()):
            submodules = [f"{parent}.{name}" for name in re.findall(r"\w+", names)]
            for module in (parent, *submodules):
                importers[module.replace(".", "/") + ".py"].add(str(path.relative_to(ROOT)))
    return importers


def with_importers(file: str) -> set[str]:
    """Return the file, and the test code that imports it directly or indirectly."""
    files = {file}
    while more := {importer for each in files for importer in direct_importers()[each]} - files:
        files |= more
    return files


def select_shards(file: str, shards: list[str]) -> set[str]:
    selected = set()
    for affected in with_importers(file):
        mapped = mapped_shards(affected)
        if mapped is None or affected == LAB_FIXTURES:
            return set(shards)
        selected |= mapped
        selected |= {each for each in shards if contains(each, affected)}
    return selected


def changed_files(base: str) -> list[str]:
    """Includes uncommitted and untracked files, and both names of a file that has moved."""
    diff = ["git", "diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--"]
    untracked = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    names = subprocess.check_output(diff, text=True) + subprocess.check_output(untracked, text=True)
    return names.split("\0")[:-1]


def main(base: str, shards: list[str]) -> None:
    try:
        files = changed_files(base)
    except OSError, subprocess.CalledProcessError:
        sys.exit(f"error: git could not compare this checkout with {base}\nhint: script/test changed COMMIT")
    reasons = {"unit": "always"}
    for file in files:
        for shard in select_shards(file, shards):
            reasons.setdefault(shard, file)
    selected = [shard for shard in shards if shard in reasons]
    for shard in selected:
        print(f"{shard:14} {reasons[shard]}", file=sys.stderr)
    print(*selected)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
