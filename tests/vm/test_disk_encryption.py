"""The commands of docs/disk-encryption.md, on one db host. HAProxy and PgBouncer are left out to save CPU time."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml
from tests.lab.harness import Lab
from tests.vm.guest import BASE
from tests.vm.test_single_host import (
    NAME,
    POSTGRESQL,
    assert_prepared,
    guest,  # noqa: F401 (a fixture)
    kbpg,
    write_inventory,
)

# ruff: noqa: F811 (the imported fixture)
pytestmark = [pytest.mark.docker, pytest.mark.vm, pytest.mark.ordered, pytest.mark.timeout(3600)]

PAGE = (Path(__file__).parents[2] / "docs/disk-encryption.md").read_text()
INSTALL, CREATE, SAVE_KEY, REMOVE_KEY, UNLOCK = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
DEVICE = "/dev/vdb"


def on_controller(guest, commands):
    script = f'ssh() {{ command {shlex.join(guest.ssh)} "$@"; }}; HOST={guest.address}\n{commands}'
    subprocess.run(["sh", "-c", script], cwd=guest.directory, input=b"", timeout=600, check=True)


def sql(guest, statement, *, check=True):
    psql = f"docker exec patroni psql -p {POSTGRESQL} -U kb_admin -d postgres -Atc"
    return guest.sh(f"{psql} {shlex.quote(statement)}", check=check)


def await_rows(guest, expected):
    query = "select array_agg(n order by n) from vm_rows where not pg_is_in_recovery()"
    Lab.until(lambda: sql(guest, query, check=False) == expected, 600, f"the rows {expected}", interval=20)


def test_only_an_empty_device_is_encrypted(guest):
    guest.sh(INSTALL, timeout=900)
    create = f"DEVICE={DEVICE}\n{CREATE}"
    assert guest.sh(create, check=False) == f"{DEVICE} is not empty"
    guest.sh(f"wipefs --all {DEVICE}")
    guest.sh(create)
    assert guest.sh(create, check=False) == f"{DEVICE} is not empty"
    assert guest.sh(f"lsblk -nro TYPE,MOUNTPOINT {DEVICE}").split() == ["disk", "crypt", BASE]
    on_controller(guest, SAVE_KEY)


def test_install(guest):
    write_inventory(guest)
    path = guest.directory / "inventory.yaml"
    settings = yaml.safe_load(path.read_text()) | {"failover": "tolerant"}
    for section in ("backup", "monitoring", "query_history"):
        del settings[section]
    path.write_text(yaml.safe_dump(settings))
    for step in ("00", "01", "02"):
        kbpg(guest, "step", step)
    sql(guest, "create table vm_rows as select 1 as n")


def test_the_key_file_unlocks_the_volume_at_boot(guest):
    guest.reboot()
    await_rows(guest, "{1}")
    assert_prepared(guest)
    sql(guest, "insert into vm_rows values (2)")


def test_a_locked_volume_is_reported_and_nothing_starts(guest):
    on_controller(guest, REMOVE_KEY)
    guest.reboot()
    assert f"{BASE} is not mounted on {NAME}" in str(kbpg(guest, "status", fails=True))
    findings = kbpg(guest, "diagnose", fails=True)["findings"]
    assert [each["id"] for each in findings if each["severity"] == "critical"] == ["volume-unmounted"]
    assert f"{BASE} is in /etc/fstab but not mounted" in str(kbpg(guest, "apply-all", fails=True))
    assert guest.sh(f"docker ps --quiet && ls -A {BASE}") == ""


def test_unlock_over_ssh(guest):
    on_controller(guest, UNLOCK)
    await_rows(guest, "{1,2}")
    assert_prepared(guest)
