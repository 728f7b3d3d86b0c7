"""A remedy that deletes data needs `confirm_damage`, or a reason here why it depends on no finding of damage."""

import ast
import re
from pathlib import Path

import pytest

import kbpg
from kbpg.health.checks.replacement import confirm_damage

SOURCE = Path(kbpg.__file__).parent
REMEDY_MODULES = re.compile(
    r"^health/checks/|^cluster/assessment/|^capabilities/.*(health/|diagnosis|alerts)"
)
DELETING = re.compile(
    r"(?<!, )\breinit\b|(?<!docker )\brm -|-delete\b|--remove-files|\bdiscard$|destroy --|backup expire$|pg_resetwal"
    r"|zero_damaged_pages|pg_drop_replication_slot|\bdrop (?:table|database|schema)|\btruncate \w+$",
    re.IGNORECASE,
)
REVIEWED = {
    ("health/checks/replacement.py", "reinit"): "behind confirm_damage",
    ("health/checks/disk.py", "rm -"): "for space: the reserve, or a file that is not PostgreSQL's",
    ("health/checks/disk.py", "--remove-files"): "the files are in the archive",
    ("health/checks/disk.py", "discard"): "for space: what a restore has kept; the command asks first",
    ("health/checks/postgres.py", "DROP DATABASE"): "names the cause",
    (
        "health/checks/postgres.py",
        "drop database",
    ): "an invalid one, with which PostgreSQL allows nothing else",
    ("cluster/assessment/write_promise.py", "DROP DATABASE"): "the same",
    ("health/checks/patroni.py", "discard"): "for space: what a restore has kept; the command asks first",
    ("capabilities/backup/health/diagnosis.py", "discard"): "a restored copy, which the backups still have",
    ("capabilities/backup/health/backups.py", "backup expire"): "for space: only what is past the retention",
    ("health/checks/replication.py", "pg_drop_replication_slot"): "a slot that is unused, and not damaged",
}


def modules():
    return {str(path.relative_to(SOURCE)): ast.parse(path.read_text()) for path in SOURCE.rglob("*.py")}


def texts(tree):
    """Without docstrings."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    constants = (node for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in docstrings)
    return [node.value for node in constants if isinstance(node.value, str)]


@pytest.mark.slow
def test_no_remedy_deletes_data_without_a_review():
    found = set()
    for name, tree in modules().items():
        if not REMEDY_MODULES.search(name):
            continue
        found |= {(name, match[0]) for text in texts(tree) for match in DELETING.finditer(text)}
        if name != "health/checks/replacement.py":
            assert not re.search(r"Action\.REINITIALIZE|ConfirmedDamage\(", ast.unparse(tree)), name
    assert found == REVIEWED.keys(), "use confirm_damage, or add the reason to REVIEWED"


@pytest.mark.parametrize(
    ("has_failed_itself", "second_check", "is_confirmed"),
    [(True, "a probe agrees", True), (True, None, False), (True, "", False), (False, "a probe", False)],
)
def test_damage_needs_the_nodes_own_failure_and_a_second_check(has_failed_itself, second_check, is_confirmed):
    damage = confirm_damage("db-2", has_failed_itself=has_failed_itself, second_check=second_check)
    assert (damage is not None) is is_confirmed
