"""Settings that two sites share: the shared file, edits that reach both sites, and the differences that remain."""

import pytest
from tests.fakes.two_sites import write_inventories

from kbpg.common.errors import InventoryError, UsageError
from kbpg.inventory.edit import parse_assignments, prepare_settings_edit
from kbpg.inventory.load import load
from kbpg.inventory.rules.sites import describe_differences

SHARED = (
    "credentials: credentials/postgres.env\ncluster:\n  name: kb\npostgresql:\n  parameters:\n    jit: off\n"
)
SITE = """\
site: {{name: {name}, peer: ../{peer}/inventory.yaml, shared: ../shared.yaml}}
db: [{{name: {name}-db, address: 192.0.2.{number}}}]
proxies: [{{name: {name}-proxy, address: 192.0.2.1{number}}}]
"""


def write_files(directory, shared=SHARED, first=""):
    (directory / "shared.yaml").write_text(shared)
    for number, (name, peer, more) in enumerate([("a", "b", first), ("b", "a", "")], 1):
        (directory / name).mkdir()
        (directory / name / "inventory.yaml").write_text(
            SITE.format(name=name, peer=peer, number=number) + more
        )
    return directory / "a/inventory.yaml"


def test_sections_are_merged_and_paths_start_from_the_shared_file(tmp_path):
    inventory = load(write_files(tmp_path, first="postgresql: {parameters: {work_mem: 8MB}}\ncluster:\n"))
    assert inventory.pair_error is None
    assert inventory.postgresql.parameters == {"jit": "off", "work_mem": "8MB"}
    assert inventory.peer.postgresql.parameters == {"jit": "off"}
    assert inventory.credentials_path.resolve() == tmp_path / "credentials/postgres.env"
    assert describe_differences(inventory) == []


@pytest.mark.parametrize(
    ("shared", "first", "message"),
    [
        (SHARED, "cluster: {name: kb}", "a/inventory.yaml:4: cluster.name: is also set in {}/shared.yaml:3"),
        (f"{SHARED}roles: []", "roles: []", "a/inventory.yaml:4: roles: is also set in {}/shared.yaml:7"),
        (f"{SHARED}  memory: lots", "postgresql: {locale: C}", "shared.yaml:7: postgresql.memory: "),
        (SHARED, "postgresql: {memory: lots}", "a/inventory.yaml:4: postgresql.memory: "),
        (f"{SHARED}tls: 'off'", "", "shared.yaml:7: tls: two sites need tls: require"),
        (f"{SHARED}db: []", "", "shared.yaml:7: db: belongs in each site's own inventory"),
        (f"{SHARED}cluster:", "", "shared.yaml:7: cluster: duplicate key"),
        ("a: [", "", "shared.yaml:2: invalid YAML"),
    ],
)
def test_an_error_names_its_file_and_line(tmp_path, shared, first, message):
    with pytest.raises(InventoryError) as error:
        load(write_files(tmp_path, shared, first))
    assert message.format(tmp_path) in error.value.problems[0]


def test_missing_shared_file(tmp_path):
    path = write_files(tmp_path)
    (tmp_path / "shared.yaml").unlink()
    with pytest.raises(InventoryError) as error:
        load(path)
    assert f"site.shared: {tmp_path}/shared.yaml: no such file" in error.value.problems[0]


def edited_files(directory, path, setting):
    edit = prepare_settings_edit(path, parse_assignments([setting]))
    edit.write()
    assert load(path).postgresql == edit.inventory.postgresql
    assert describe_differences(load(path)) == []
    return [str(each.path.relative_to(directory)) for each in edit.files]


@pytest.mark.parametrize(
    ("setting", "first", "files"),
    [
        ("jit=on", "", ["shared.yaml"]),
        ("lock_timeout=5s", "", ["shared.yaml"]),
        ("work_mem=8MB", "", ["a/inventory.yaml"]),
        (
            "lock_timeout=5s",
            "postgresql: {parameters: {lock_timeout: 1s}}",
            ["a/inventory.yaml", "b/inventory.yaml"],
        ),
    ],
)
def test_an_edit_goes_where_the_key_belongs(tmp_path, setting, first, files):
    assert edited_files(tmp_path, write_files(tmp_path, first=first), setting) == files


def test_without_a_shared_file_both_files_are_edited_or_neither(tmp_path):
    first, second = write_inventories(tmp_path)
    assert edited_files(tmp_path, first, "jit=off") == ["a/inventory.yaml", "b/inventory.yaml"]
    before, edit = first.read_text(), prepare_settings_edit(first, parse_assignments(["jit=on"]))
    second.write_text(f"{second.read_text()}# edited\n")
    with pytest.raises(UsageError, match="modified by another process"):
        edit.write()
    assert first.read_text() == before


def test_differences_that_applications_notice_are_described_but_allowed(tmp_path):
    db = [{"name": f"a-{n}", "address": f"192.0.2.3{n}"} for n in range(3)]
    parameters = {"lock_timeout": "5s", "shared_buffers": "1GB", "jit": False, "app.token": "hunter-2-hunter"}
    first = {"db": db, "versions": {"pgvector": "0.8.1"}, "postgresql": {"parameters": parameters}}
    second = {"versions": {"pgvector": "0.8.2"}, "postgresql": {"parameters": {"jit": "off"}}}
    inventory = load(write_inventories(tmp_path, first, second)[0])
    assert inventory.pair_error is None
    assert describe_differences(inventory) == [
        f'cluster.synchronous: "{inventory.cluster.synchronous}" at site a, "off" at site b',
        'versions.pgvector: "0.8.1" at site a, "0.8.2" at site b',
        "postgresql.parameters.app.token: *** at site a, not set at site b",
        'postgresql.parameters.lock_timeout: "5s" at site a, not set at site b',
    ]
