"""`kbpg init`: options, interactive prompts, and existing files."""

import errno
import io
import json
import os
import pty
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from kbpg.__main__ import run_command_line
from kbpg.inventory.load import load

Capture = pytest.CaptureFixture[str]
pytestmark = pytest.mark.timeout(60)

DB = ["--db", "db1=192.0.2.11", "--db", "db2=192.0.2.12", "--db", "db3=192.0.2.13"]
HOSTS = [*DB, "--proxy", "px1=192.0.2.21", "--proxy", "px2=192.0.2.22"]


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in an empty directory, without a terminal."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO())


def addresses(path: str = "inventory.yaml") -> dict[str, str]:
    return {host.name: host.address for host in load(path).hosts}


def at_a_terminal(answers: Sequence[str], *words: str, end: bytes = b"") -> tuple[int, str]:
    """Run `kbpg init` in a pseudo-terminal, answer each prompt, and return the exit code and the output."""
    ours, theirs = pty.openpty()
    # Ctrl-C sends a signal only on a controlling terminal
    program = ["setsid", "--ctty", "--wait", sys.executable, "-m", "kbpg", "--no-color", "init", *words]
    process = subprocess.Popen(program, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    seen = b""
    left = [answer.encode(errors="surrogateescape") + b"\n" for answer in answers] + [end] * bool(end)
    try:
        while said := os.read(ours, 4096):
            seen += said
            if left and seen.endswith(b": "):
                while not _sleeps(process.pid):
                    time.sleep(0.001)
                os.write(ours, left.pop(0))
    except OSError:  # Linux reports this once no process has the terminal open
        pass
    os.close(ours)
    code = process.wait(timeout=60)
    assert left == [], seen.decode()
    return code, seen.decode(errors="replace").replace("\r\n", "\n")


def _sleeps(pid: int) -> bool:
    """Whether it is blocked on input yet. Python loses a Ctrl-C that arrives just before that."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "S"


def test_inventory_is_written_from_options(capsys: Capture) -> None:
    more = ["--name", "shop", "--user", "ops", "--load-balancer", "db.example.org"]
    assert run_command_line(["init", *HOSTS, *more]) == 0
    captured = capsys.readouterr()
    assert captured.err == ""
    assert captured.out.splitlines() == [
        "inventory.yaml: written, cluster shop: 3 db hosts, 2 proxies",
        "",
        "next steps",
        "  kbpg plan       shows what would be done on the hosts, and changes nothing",
        "  kbpg apply-all  builds the cluster",
    ]
    inventory = load("inventory.yaml")
    assert (inventory.cluster.name, inventory.ssh.user) == ("shop", "ops")
    assert inventory.cluster.load_balancer == "db.example.org"
    assert addresses() == {
        "db1": "192.0.2.11",
        "db2": "192.0.2.12",
        "db3": "192.0.2.13",
        "px1": "192.0.2.21",
        "px2": "192.0.2.22",
    }
    assert [path.name for path in Path().iterdir()] == ["inventory.yaml"]
    assert run_command_line(["inventory", "check"]) == 0


def test_an_invalid_combined_host_is_reported_once(capsys: Capture) -> None:
    assert run_command_line(["init", "--combined", "--db", "pg=127.0.0.1"]) == 2
    [problem] = capsys.readouterr().err.splitlines()
    assert "loopback address" in problem


def test_omitted_options_use_defaults() -> None:
    assert run_command_line(["init", *HOSTS]) == 0
    inventory = load("inventory.yaml")
    assert (inventory.cluster.name, inventory.ssh.user) == ("keybuzz", None)
    assert inventory.cluster.load_balancer is None


def test_custom_inventory_path_appears_in_next_steps(capsys: Capture) -> None:
    assert run_command_line(["-i", "my shop.yaml", "init", *HOSTS]) == 0
    assert "  kbpg -i 'my shop.yaml' apply-all  " in capsys.readouterr().out
    assert len(addresses("my shop.yaml")) == 5


def test_environment_variable_sets_the_inventory_path(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("KBPG_INVENTORY", "shop.yaml")
    assert run_command_line(["init", *HOSTS]) == 0
    assert "kbpg -i shop.yaml plan" in capsys.readouterr().out
    assert Path("shop.yaml").exists()


def test_json_is_the_document_of_inventory_check(capsys: Capture) -> None:
    assert run_command_line(["init", "--json", *HOSTS]) == 0
    written = json.loads(capsys.readouterr().out)
    assert run_command_line(["inventory", "check", "--json"]) == 0
    assert written == json.loads(capsys.readouterr().out)


def test_umask_is_respected() -> None:
    before = os.umask(0o027)
    try:
        assert run_command_line(["init", *HOSTS]) == 0
    finally:
        os.umask(before)
    assert Path("inventory.yaml").stat().st_mode & 0o777 == 0o640


def test_without_a_terminal_missing_hosts_are_named_by_their_options(capsys: Capture) -> None:
    for given, missing in (([], "--db and --proxy"), (DB, "--proxy"), (HOSTS[-2:], "--db")):
        assert run_command_line(["init", *given]) == 2
        first, hint = capsys.readouterr().err.splitlines()
        assert first == f"error: missing {missing}, and there is no terminal to prompt for hosts"
        assert "--db NAME=ADDRESS" in hint
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ([*HOSTS, "--proxy", "px3=192.0.2.11"], '"192.0.2.11" is also the address of db1=192.0.2.11'),
        ([*HOSTS[2:]], "expected one host or three, got 2"),
        ([*HOSTS, "--proxy", "Px#3=192.0.2.23"], 'got "Px#3"'),
        ([*HOSTS, "--proxy", "px3"], "px3 has no address: write px3=ADDRESS"),
        ([*HOSTS, "--name", "x: #"], 'got "x: #"'),
        ([*HOSTS, "--load-balancer", "192.0.2.21"], '"192.0.2.21" is the address of px1'),
    ],
)
def test_options_for_an_invalid_inventory_are_rejected(given: list[str], said: str, capsys: Capture) -> None:
    assert run_command_line(["init", *given]) == 2
    captured = capsys.readouterr()
    assert said in captured.err
    assert captured.out == ""
    assert list(Path().iterdir()) == []


def test_existing_file_is_not_overwritten(capsys: Capture) -> None:
    Path("inventory.yaml").write_text("mine")
    Path("link.yaml").symlink_to("nowhere")
    for path in ("inventory.yaml", "link.yaml"):
        assert run_command_line(["-i", path, "init", *HOSTS]) == 2
        said = capsys.readouterr().err
        assert said.startswith(
            f"error: {path} already exists and will not be overwritten\nhint: edit it, then: kbpg"
        )
    assert Path("inventory.yaml").read_text() == "mine"
    assert Path("link.yaml").is_symlink()
    assert not Path("nowhere").exists()


def test_file_created_during_prompts_is_not_overwritten(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr(
        "kbpg.cli.building.init.render_inventory",
        lambda answers: Path("inventory.yaml").write_text("mine") and "",
    )
    monkeypatch.setattr("kbpg.cli.building.init.parse", lambda text, path: None)
    assert run_command_line(["init", *HOSTS]) == 2
    assert "already exists" in capsys.readouterr().err
    assert [path.read_text() for path in Path().iterdir()] == ["mine"]


def test_file_system_without_hard_links_is_supported(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    def link(*paths: Path) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("os.link", link)
    assert run_command_line(["init", *HOSTS]) == 0
    assert [path.name for path in Path().iterdir()] == ["inventory.yaml"]


def test_write_error_is_reported(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    def full(*paths: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.link", full)
    assert run_command_line(["init", *HOSTS]) == 2
    assert capsys.readouterr().err == "error: could not write inventory.yaml: no space left on device\n"
    assert list(Path().iterdir()) == []


def test_missing_directory_is_not_created(capsys: Capture) -> None:
    assert run_command_line(["-i", "prodution/inventory.yaml", "init", *HOSTS]) == 2
    assert capsys.readouterr().err.startswith("error: prodution: no such directory\nhint: create it first")
    assert run_command_line(["-i", ".", "init", *HOSTS]) == 2
    assert capsys.readouterr().err.startswith("error: .: is a directory\n")
    assert list(Path().iterdir()) == []


def test_missing_inventory_suggests_init(capsys: Capture) -> None:
    assert run_command_line(["inventory", "check"]) == 2
    hint = "hint: create one with kbpg init, or specify another with -i PATH"
    assert capsys.readouterr().err == f"inventory.yaml: no such file\n{hint}\n"


@pytest.mark.external
def test_prompts_repeat_until_the_answers_are_valid() -> None:
    answers = [
        "Shop: #",
        "sh\udcffp",  # not UTF-8
        "shop",
        "db1=192.0.2.11 db2=192.0.2.12",
        "db1=192.0.2.11 db2=192.0.2.12 db3=192.0.2.12",
        "db1 192.0.2.11, db2 192.0.2.12, db3 192.0.2.13",
        "192.0.2.13",
        "192.0.2.21 192.0.2.22",
        "",
        "none",
    ]
    code, seen = at_a_terminal(answers)
    assert code == 0, seen
    for said in (
        "  cluster name: expected 1 to 40 lower-case letters, digits, _ and -",
        "  db hosts: expected one host or three, got 2",
        '  db3=192.0.2.12: "192.0.2.12" is also the address of db2=192.0.2.12',
        '  proxy-1=192.0.2.13: "192.0.2.13" is also the address of db3=192.0.2.13',
        "inventory.yaml: written, cluster shop: 3 db hosts, 2 proxies",
    ):
        assert f"\n{said}" in seen
    inventory = load("inventory.yaml")
    assert (inventory.cluster.load_balancer, inventory.ssh.user) == (None, None)
    assert list(addresses()) == ["db1", "db2", "db3", "proxy-1", "proxy-2"]


@pytest.mark.external
def test_without_proxies_the_db_hosts_get_both_roles() -> None:
    code, seen = at_a_terminal(["", "", "", ""], *DB)
    assert code == 0, seen
    inventory = load("inventory.yaml")
    assert [host.name for host in inventory.proxies] == [host.name for host in inventory.db]
    assert (inventory.ports.postgresql, inventory.ports.primary) == (5434, 5432)


@pytest.mark.external
def test_one_server_with_a_virtual_ip_address() -> None:
    code, seen = at_a_terminal([], "--db", "pg=192.0.2.11", "--combined", "--virtual-ip", "192.0.2.9")
    assert code == 0, seen
    inventory = load("inventory.yaml")
    assert (len(inventory.hosts), inventory.is_repository_host("pg")) == (1, True)
    assert (inventory.client_address, inventory.cluster.proxy_listen) == ("192.0.2.9", "any")


@pytest.mark.external
def test_only_missing_values_are_prompted_for() -> None:
    code, seen = at_a_terminal(["", "192.0.2.21 192.0.2.22"], *DB, "--user", "ops", "--load-balancer", "none")
    assert code == 0, seen
    assert "cluster name [keybuzz]: " in seen
    assert "db hosts: " not in seen
    assert "SSH user" not in seen
    assert load("inventory.yaml").ssh.user == "ops"


@pytest.mark.external
def test_no_prompts_if_options_give_all_hosts() -> None:
    code, seen = at_a_terminal([], *HOSTS)
    assert code == 0, seen
    assert seen.startswith("inventory.yaml: written, cluster keybuzz")


@pytest.mark.external
@pytest.mark.parametrize(("key", "code", "said"), [(b"\x04", 1, "aborted"), (b"\x03", 130, "interrupted")])
def test_aborted_prompt_writes_nothing(key: bytes, code: int, said: str) -> None:
    ended, seen = at_a_terminal([""], end=key)
    assert (ended, said in seen) == (code, True)
    assert list(Path().iterdir()) == []
