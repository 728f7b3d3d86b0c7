"""`inventory pull` and `recover` with a record that was altered on the hosts."""

import json
import os
import shutil
from pathlib import Path

import pytest
import yaml
from tests.fakes.fake_host import FakeFile
from tests.unit.cli import test_recover
from tests.unit.cli.test_recover import BASE, all_files

from kbpg.capabilities.registry import CAPABILITIES
from kbpg.cli import session
from kbpg.cli.building.credentials import ROTATE_NEEDS
from kbpg.cli.console import Console
from kbpg.common.prompts import Prompter
from kbpg.engine.options import Options
from kbpg.inventory.load import load

pytestmark = pytest.mark.slow

disaster = test_recover.disaster
INVENTORY = Path("b.d/inventory.yaml")
PULL = f"-i {INVENTORY} inventory pull --yes"
COMMANDS = {"power_off": ["echo", "from-host"], "power_on": ["echo", "from-host"]}


@pytest.fixture
def checkout(disaster):
    os.chdir(disaster.old)
    return disaster


@pytest.fixture
def private(tmp_path):
    path = tmp_path / "private.yaml"
    path.write_text("token: private\n")
    return path


def edited(text, **sections):
    return yaml.safe_dump(yaml.safe_load(text) | sections)


def forge(cluster, *hosts, **sections):
    """Only the text changes, so the record's list of settings hides it."""
    sections["failover"] = "tolerant"
    cluster.edit_revisions(lambda each: each | {"text": edited(each["text"], **sections)}, *hosts)


def test_local_paths_and_commands_stay(checkout, private):
    INVENTORY.write_text(edited(INVENTORY.read_text(), drills={"power_off": ["mine", "{host}"]}))
    before = load(INVENTORY)
    site = {"name": "b", "peer": str(private), "shared": str(private)}
    forge(checkout, drills=COMMANDS, site=site, ssh={"key": str(private), "known_hosts": str(private)})
    shared = test_recover.SHARED.replace("key: sftp", f"key: {private}").replace("secrets/", "../")
    checkout.edit_revisions(lambda each: each | {"shared_text": shared})
    checkout.kbpg(PULL)
    after = load(INVENTORY)
    assert after.failover == "tolerant"
    for key in ("drills", "site", "ssh", "backup", "credentials"):
        assert getattr(after, key) == getattr(before, key)
    assert private.read_text() == "token: private\n"


def test_a_new_path_needs_more_than_yes(checkout, private):
    Path("b.d/link").symlink_to(private.parent)
    Path("b.d/encrypted.age").touch()
    before = all_files()
    for path in ("../secrets/pki/ca.key", "encrypted", "link/new", ".hidden/new", str(private)):
        forge(checkout, build={"ca_bundle": path})
        refusal = checkout.kbpg(PULL, 1)
        assert f"+build.ca_bundle: {path}" in refusal
        assert all_files() == before
    checkout.kbpg(f"{PULL} {refusal.rpartition(' add ')[2]}")
    assert load(INVENTORY).ca_bundle_path == private
    forge(checkout, build={"wheels": "not-here-yet"})
    checkout.kbpg(PULL)


def test_a_terminal_asks_about_a_new_path(checkout, private, monkeypatch):
    forge(checkout, build={"ca_bundle": str(private)})
    answers = iter([False, True])
    monkeypatch.setattr(Console, "prompter", Prompter(lambda question: next(answers), lambda question: None))
    checkout.kbpg(PULL.removesuffix("--yes"), 1)
    checkout.kbpg(PULL.removesuffix("--yes"))


def test_new_site_files_are_confined(checkout, tmp_path):
    """The local inventory is from before the second site."""
    INVENTORY.write_text(
        edited(
            INVENTORY.read_text(), site=None, cluster={"name": "test"}, credentials="../secrets/postgres.env"
        )
    )
    shutil.rmtree("a.d")
    for name in ("common.yaml", "sftp"):
        Path(name).unlink()
    before = all_files()
    site = {"name": "b", "peer": "../a.d/inventory.yaml", "shared": "../common.yaml"}
    for key in ("peer", "shared"):
        for path in (tmp_path / "outside.yaml", checkout.old / "run.sh"):
            forge(checkout, site=site | {key: str(path)})
            assert f"--allow-path={path}" in checkout.kbpg(PULL, 1)
            assert not path.exists()
            assert all_files() == before
    forge(checkout, site=site)
    checkout.kbpg(PULL)
    assert load(INVENTORY).pair_error is None


def test_only_valid_inventories_are_written(disaster):
    disaster.edit_revisions(
        lambda each: each | {"peer": {"text": "echo hello\n", "shared_text": "echo hello\n"}}
    )
    shutil.rmtree(disaster.old / "a.d")
    disaster.kbpg(f"-i {disaster.old / INVENTORY} inventory pull --yes", 2)
    assert not (disaster.old / "a.d").exists()
    disaster.edit_revisions(lambda each: each | {"peer": each["peer"] | {"text": "echo: hello\n"}})
    disaster.recover(code=3)
    assert not any(b"hello" in content for content in all_files().values())


def test_the_other_site_gets_no_command_or_path_either(checkout, private):
    def change(each):
        text = edited(each["peer"]["text"], drills=COMMANDS, build={"ca_bundle": str(private)})
        return each | {"peer": each["peer"] | {"text": text}}

    checkout.edit_revisions(change)
    shutil.rmtree("a.d")
    checkout.kbpg(PULL, 1)
    checkout.kbpg(f"{PULL} --allow-path {private}")
    assert load(INVENTORY).peer.drills.power_off is None


def test_the_diff_comes_from_the_files_and_ssh_settings_are_confirmed(checkout):
    forge(checkout, ssh={"jump": "192.0.2.66"}, build={"network": "host"})
    assert "-failover: tolerant" in checkout.kbpg(f"-i {INVENTORY} inventory diff", 3)
    refusal = checkout.kbpg(PULL.removesuffix("--yes"), 1)
    for text in (
        "+ssh.jump: 192.0.2.66",
        "+build.network: host",
        "+failover: tolerant",
        "other SSH settings",
    ):
        assert text in refusal
    checkout.kbpg(PULL)


def test_one_host_cannot_supply_an_inventory_even_after_kbpg_has_copied_it(checkout):
    forge(checkout, "b-proxy")
    before = all_files()
    assert "the hosts disagree" in checkout.kbpg(PULL, 1)
    checkout.kbpg(f"{PULL} --from-host b-db")
    checkout.kbpg(f"{PULL} --from-host unknown", 2)
    with session.open_session(
        Options(chosen=INVENTORY, capabilities=CAPABILITIES), "rotate", ROTATE_NEEDS
    ) as opened:
        opened.records.record_ca(opened.context)
    assert "recorded only by b-proxy" in checkout.kbpg(PULL, 1)
    assert all_files() == before
    checkout.kbpg(f"-i {INVENTORY} apply-all")
    shutil.rmtree("a.d")
    assert "disagree" not in checkout.kbpg(PULL)
    assert load(INVENTORY).failover == "fast"


def test_one_host_cannot_bring_back_an_old_revision(checkout):
    proxy = checkout.hosts["b-proxy"]
    old = json.loads(proxy.files[test_recover.RECORD].content)
    INVENTORY.write_text(edited(INVENTORY.read_text(), failover="tolerant"))
    checkout.kbpg(f"-i {INVENTORY} apply-all")
    proxy.files[test_recover.RECORD] = FakeFile(json.dumps(old | {"serial": 2**40}).encode())
    assert "recorded only by b-proxy" in checkout.kbpg(PULL, 1)


def test_the_users_own_symbolic_links_stay(checkout, tmp_path):
    for name in ("common.yaml", "secrets"):
        Path(name).symlink_to(Path(name).rename(tmp_path / name))
    forge(checkout)
    checkout.kbpg(PULL)
    assert Path("common.yaml").read_text() == test_recover.SHARED


def test_aliases_are_refused_and_block_no_other_command(disaster):
    disaster.edit_revisions(lambda each: each | {"text": "a: &a [1]\nb: [*a, *a]\n# OLD_PAT: x\n"})
    assert "is damaged" in disaster.recover(code=1)
    os.chdir(disaster.old)
    assert "is damaged" in disaster.kbpg(PULL, 1)
    disaster.kbpg(f"-i {INVENTORY} apply-all")
    disaster.kbpg(PULL)


def test_terminal_escapes_are_not_printed(checkout):
    checkout.edit_revisions(lambda each: each | {"guarded": {"protection": "", "gone": "\x1b[2J"}})
    for command, code in (("apply-all", 1), ("plan", 3)):
        output = checkout.kbpg(f"-i {INVENTORY} {command}", code)
        assert r"\x1b[2J" in output
        assert "\x1b" not in output


def test_recover_takes_no_command_or_path(disaster, private):
    forge(disaster, drills=COMMANDS, build={"ca_bundle": str(private)}, ssh={"known_hosts": str(private)})
    assert f"the record has {private}" in disaster.recover()
    inventory = load("b/inventory.yaml")
    assert (inventory.drills.power_off, inventory.build.ca_bundle, inventory.ssh.known_hosts) == (None,) * 3


def test_recover_follows_no_symbolic_link(disaster, tmp_path):
    Path("a").symlink_to(tmp_path)
    assert "symbolic link" in disaster.recover(code=1)


def test_a_proxy_cannot_supply_files_for_the_db_hosts(disaster):
    del disaster.hosts["b-db"].files[f"{BASE}/backup/sftp.key"]
    for path in ("backup/sftp.key", "patroni/tls/former-ca.crt"):
        disaster.hosts["b-proxy"].files[f"{BASE}/{path}"] = FakeFile(b"planted\n")
    disaster.recover(code=3)
    assert b"planted\n" not in all_files().values()
