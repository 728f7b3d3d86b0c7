"""Print the lab's shards, or the pytest arguments that select one. Usage: _shards.py [SHARD]"""

import sys
import tomllib
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
LAB = "tests/lab"
OUTSIDE_THE_GATE = {"soak", "benchmarks"}
ON_KEYBUZZ = {"backup-keybuzz", "failover-keybuzz", "journey-keybuzz"}
"""These repeat the shard of their directory on the KeyBuzz system."""


def read_settings() -> dict[str, dict[str, str]]:
    return tomllib.loads((ROOT / "script/shards.toml").read_text())


def directory_of(shard: str) -> str:
    return f"{LAB}/{shard.partition('-')[0]}"


@cache
def read_parts() -> dict[str, str]:
    """Return the part that each file belongs to, for the files that do not run with the rest of their directory."""
    return {
        f"{directory_of(part)}/{name}": part
        for part, names in read_settings()["parts"].items()
        for name in names.split()
    }


def lab_shards() -> list[str]:
    directories = {path.parent.name for path in ROOT.glob(f"{LAB}/*/test_*.py")}
    return sorted((directories - OUTSIDE_THE_GATE) | set(read_parts().values()) | ON_KEYBUZZ)


def contains(shard: str, file: str) -> bool:
    """A file that is no test, such as conftest.py, belongs to every part of its directory."""
    if not file.startswith((f"tests/{shard}/", f"{directory_of(shard)}/")):
        return False
    shard = shard.removesuffix("-keybuzz")
    is_test = Path(file).name.startswith("test_")
    return not is_test or read_parts().get(file, shard.partition("-")[0]) == shard


def pytest_arguments(shard: str) -> list[str]:
    files = sorted(str(path.relative_to(ROOT)) for path in ROOT.glob(f"{directory_of(shard)}/test_*.py"))
    return [file for file in files if contains(shard, file)]


if __name__ == "__main__":
    print(*(pytest_arguments(sys.argv[1]) if sys.argv[1:] else lab_shards()))
