"""Running under a uid without a user name or home directory, as in containers."""

import os
import pwd
from pathlib import Path

import pytest

from kbpg.common.errors import Unreachable
from kbpg.common.local import current_username, expand_tilde, home_directory
from kbpg.engine.transport.settings import resolve_ssh_target
from kbpg.inventory.hosts import Ssh

SILENT = Ssh(None, None, None, None, None, None, 5.0, True)
NAMES = ("LOGNAME", "USER", "LNAME", "USERNAME")


@pytest.fixture
def nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(uid: int) -> None:
        raise KeyError(f"getpwuid(): uid not found: {uid}")

    for name in ("HOME", *NAMES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", unknown)


def test_home_and_user_name_come_from_the_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("LOGNAME", "somebody")
    assert (home_directory(), expand_tilde("~/key"), current_username()) == (
        tmp_path,
        tmp_path / "key",
        "somebody",
    )


@pytest.mark.usefixtures("nobody")
def test_unknown_uid_has_no_home_and_a_numeric_name() -> None:
    assert (home_directory(), expand_tilde("~/key"), current_username()) == (
        None,
        Path("~/key"),
        str(os.getuid()),
    )


@pytest.mark.usefixtures("nobody")
def test_ssh_files_in_the_home_directory_are_skipped_without_one() -> None:
    target = resolve_ssh_target("db-1", "127.0.0.5", SILENT)
    assert (target.host_and_port, target.user, target.more_keys) == ("127.0.0.5:22", "root", ())
    assert target.known_hosts == (Path("/etc/ssh/ssh_known_hosts"),)


@pytest.mark.usefixtures("nobody")
def test_ssh_config_needs_a_user_name(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert resolve_ssh_target("db-1", "127.0.0.5", SILENT).host == "127.0.0.5"
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").write_text("Host db-1\n HostName 127.0.0.9\n")
    with pytest.raises(
        Unreachable, match=f"needs OpenSSH's client, which cannot run as .* uid {os.getuid()}"
    ):
        resolve_ssh_target("db-1", "127.0.0.5", SILENT)
