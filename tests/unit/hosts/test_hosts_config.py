"""Resolving SSH targets from the inventory's settings and ~/.ssh/config."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kbpg.common.errors import Unreachable
from kbpg.common.local import current_username
from kbpg.engine.transport import ssh_config
from kbpg.engine.transport.settings import resolve_jump_host, resolve_jump_hosts, resolve_ssh_target


@dataclass(frozen=True)
class Settings:
    host: str | None = None
    port: int | None = None
    user: str | None = None
    key: Path | None = None
    jump: str | None = None
    known_hosts: Path | None = None
    connect_timeout: float = 10.0
    sudo: bool = True
    fingerprints: tuple[str, ...] = ()
    jump_fingerprints: tuple[str, ...] = ()


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / ".ssh").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def config(home: Path, text: str) -> None:
    if not ssh_config.find_ssh_executable():
        pytest.skip("needs an SSH client (openssh-client)")
    path = home / ".ssh" / "config"
    path.write_text(text)
    path.chmod(0o600)  # ssh reads no file that others may write


def test_a_jump_host_has_its_own_fingerprints(home: Path) -> None:
    settings = Settings(fingerprints=("SHA256:host",), jump="gate", jump_fingerprints=("SHA256:gate",))
    target = resolve_ssh_target("db-1", "127.0.0.5", settings)
    assert target.pinned == ("SHA256:host",)
    assert resolve_jump_host(target, "gate", settings).pinned == ("SHA256:gate",)
    assert resolve_jump_host(target, "gate", Settings(fingerprints=("SHA256:host",))).pinned == ()


@pytest.mark.external
@pytest.mark.parametrize("hides_ssh", [False, True])
def test_defaults_apply_without_ssh_config(
    home: Path, monkeypatch: pytest.MonkeyPatch, hides_ssh: bool
) -> None:
    if hides_ssh:
        monkeypatch.setenv("PATH", str(home))
    (home / ".ssh" / "id_rsa").touch()
    target = resolve_ssh_target("db-1", "127.0.0.5", Settings())
    assert (target.host_and_port, target.user, target.key, target.jumps) == ("127.0.0.5:22", "root", None, ())
    assert target.more_keys == (home / ".ssh" / "id_rsa",)
    assert target.known_hosts == (home / ".ssh" / "known_hosts", Path("/etc/ssh/ssh_known_hosts"))
    assert (target.key_name, target.agent, target.identities_only) == ("127.0.0.5", None, False)


@pytest.mark.external
@pytest.mark.parametrize(
    ("settings", "text", "expected"),
    [
        ({}, "Host db-1\n HostName 127.0.0.9\n", {"host": "127.0.0.9"}),
        ({}, "Host 127.0.0.5\n Port 2222\n", {"port": 2222, "key_name": "[127.0.0.5]:2222"}),
        ({}, "Host db-1\n Port 1\nHost 127.0.0.5\n Port 2\n User ops\n", {"port": 1, "user": "ops"}),
        ({}, "Host other\n Port 2222\n", {"port": 22}),
        (
            {"host": "gate"},
            "Host gate\n HostName 127.0.0.9\nHost db-1\n Port 1\n",
            {"host": "127.0.0.9", "port": 22},
        ),
        ({"port": 23, "user": "me"}, "Host *\n Port 2222\n User ops\n", {"port": 23, "user": "me"}),
        (
            {},
            "Host *\n IdentityFile /k\n IdentitiesOnly yes\n",
            {"more_keys": (Path("/k"),), "identities_only": True},
        ),
        ({"key": Path("/mine")}, "Host *\n IdentitiesOnly yes\n", {"identities_only": False}),
        ({}, "Host *\n IdentityAgent /a/socket\n", {"agent": "/a/socket"}),
        ({}, "Host *\n HostKeyAlias One\n Port 23\n", {"key_name": "one", "old_key_name": "[one]:23"}),
        ({}, "Host db-1\n Port 22\nHost *\n Port 2222\n", {"port": 22}),
        ({}, "Host 127.0.0.5\n Port 2\n IdentityFile /b\nHost db-1\n IdentityFile /a\n", {"port": 2}),
        ({"user": "ops"}, "Match user ops\n Port 99\n", {"port": 99}),
        ({"key": Path("/mine")}, "Host *\n IdentityFile /k\n", {"key": Path("/mine"), "more_keys": ()}),
        ({}, "Host *\n ProxyJump a,ops@b:24\n", {"jumps": ("a", "ops@b:24")}),
        ({}, "Host *\n ProxyJump none\n", {"jumps": ()}),
        ({}, "Host db-1\n ProxyCommand ssh -q -W %h:%p -p 23 ops@gate\n", {"jumps": ("ops@gate:23",)}),
        ({}, "Host db-1\n ProxyCommand exec ssh -l ops gate nc %h %p\n", {"jumps": ("ops@gate",)}),
        ({}, "Host *\n User ops\n ProxyJump %r@gate-of-%n\n", {"jumps": ("ops@gate-of-db-1",)}),
        ({"jump": "ops@c"}, "Host *\n ProxyJump a\n", {"jumps": ("ops@c",)}),
        ({"jump": "ops@c"}, "Host *\n ProxyCommand nc %h %p\n", {"jumps": ("ops@c",)}),
        ({}, "Host *\n HostKeyAlias Alias\n", {"key_name": "alias"}),
        ({"known_hosts": Path("/kh")}, "Host *\n UserKnownHostsFile /x\n", {"known_hosts": (Path("/kh"),)}),
        ({}, "Match host db-1 exec true\n Port 99\n", {"port": 99}),
        ({}, "Match exec false\n Port 99\n", {"port": 22}),
    ],
)
def test_ssh_config_supplies_settings_missing_from_the_inventory(
    home: Path, settings: dict[str, Any], text: str, expected: dict[str, Any]
) -> None:
    config(home, text)
    target = resolve_ssh_target("db-1", "127.0.0.5", Settings(**settings))
    assert {name: getattr(target, name) for name in expected} == expected


@pytest.mark.external
def test_negated_host_pattern_also_excludes_the_address(home: Path) -> None:
    config(home, "Host * !db-1\n HostName 127.0.0.99\n User other\n Port 99\n")
    assert resolve_ssh_target("db-1", "127.0.0.5", Settings()).host_and_port == "127.0.0.5:22"
    config(home, "Host 127.0.0.5\n Port 7\nHost * !db-1\n HostName 127.0.0.99\n User other\n Port 99\n")
    target = resolve_ssh_target("db-1", "127.0.0.5", Settings())
    assert (target.host_and_port, target.user) == ("127.0.0.5:7", "root")


def test_ssh_config_needs_the_openssh_client(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(home))
    (home / ".ssh" / "config").write_text("Host db-1\n HostName 127.0.0.9\n")
    with pytest.raises(Unreachable, match=r"~/\.ssh/config needs OpenSSH's client, which is not installed"):
        resolve_ssh_target("db-1", "127.0.0.5", Settings())


@pytest.mark.external
@pytest.mark.parametrize("pattern", ["db-1", "127.0.0.5"])
def test_user_defaults_to_root(home: Path, monkeypatch: pytest.MonkeyPatch, pattern: str) -> None:
    """`ssh -G` prints the local user both if it is configured and if no user is."""
    evaluate = ssh_config.evaluate_with_openssh

    def evaluate_as_ann(ssh: str, alias: str, given: Any, defaults: Any, sources: Any) -> Any:
        return evaluate(ssh, alias, given, {"user": ["ann"], **defaults}, sources)

    monkeypatch.setattr(ssh_config, "evaluate_with_openssh", evaluate_as_ann)
    monkeypatch.setattr("kbpg.engine.transport.settings.current_username", lambda: "ann")
    config(home, f"Host {pattern}\n User ann\nHost db-2\n ProxyJump gate\n")
    assert resolve_ssh_target("db-1", "127.0.0.5", Settings()).user == "ann"
    target = resolve_ssh_target("db-2", "127.0.0.6", Settings())
    assert (target.user, resolve_jump_host(target, "gate", Settings()).user) == ("root", "ann")


@pytest.mark.external
def test_match_exec_runs_once_for_each_name(home: Path) -> None:
    config(home, f'User ops\nMatch exec "echo %h >>{home}/ran; true"\n Port 7\n')
    assert resolve_ssh_target("db-1", "127.0.0.5", Settings()).port == 7
    assert resolve_ssh_target("db-2", "127.0.0.6", Settings()).port == 7
    names = sorted((home / "ran").read_text().split())
    assert names == ["127.0.0.5", "127.0.0.6", "db-1", "db-2", "kbpg-nobody"]


@pytest.mark.external
def test_user_known_hosts_files_precede_the_global_file(home: Path) -> None:
    config(home, "Host *\n UserKnownHostsFile ~/one /two\n")
    known = resolve_ssh_target("db-1", "127.0.0.5", Settings()).known_hosts
    assert known == (home / "one", Path("/two"), Path("/etc/ssh/ssh_known_hosts"))


@pytest.mark.external
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("Host *\n ProxyCommand nc %h %p\n", "ProxyCommand"),
        ("Host *\n ProxyCommand ssh -W other:22 gate\n", "ProxyCommand"),
        ("Host *\n ProxyCommand ssh -o Port=23 -W %h:%p gate\n", "ProxyCommand"),
        ("Host *\n Port many\n", "(?i)port.*many"),
        ("nonsense\n", "could not use the SSH client configuration"),
    ],
)
def test_unsupported_ssh_config_is_an_error(home: Path, text: str, said: str) -> None:
    config(home, text)
    with pytest.raises(Unreachable, match=said) as caught:
        resolve_ssh_target("db-1", "127.0.0.5", Settings())
    assert caught.value.host == "db-1"


@pytest.mark.parametrize(
    ("jump", "where", "user"),
    [
        ("gate", "gate:22", current_username()),
        ("ops@gate:2222", "gate:2222", "ops"),
        ("ops@[::1]:2222", "[::1]:2222", "ops"),
        ("[::1]", "[::1]:22", current_username()),
        ("::1", "[::1]:22", current_username()),
    ],
)
def test_jump_host_has_its_own_address_and_uses_the_target_key(
    home: Path, jump: str, where: str, user: str
) -> None:
    settings = Settings(key=Path("/key"), known_hosts=Path("/kh"), user="deploy", port=99)
    hop = resolve_jump_host(resolve_ssh_target("db-1", "127.0.0.5", settings), jump, settings)
    assert (hop.host_and_port, hop.user, hop.key, hop.known_hosts) == (
        where,
        user,
        Path("/key"),
        (Path("/kh"),),
    )
    assert hop.name.startswith("db-1: jump host ")


@pytest.mark.external
def test_jump_host_is_resolved_through_ssh_config(home: Path) -> None:
    config(home, "Host gate\n HostName 127.0.0.8\n User ops\n ProxyJump elsewhere\n")
    hop = resolve_jump_host(resolve_ssh_target("db-1", "127.0.0.5", Settings()), "gate", Settings())
    assert (hop.host_and_port, hop.user, hop.jumps) == ("127.0.0.8:22", "ops", ("elsewhere",))


@pytest.mark.external
def test_only_the_first_jump_host_can_have_its_own_jump_host(home: Path) -> None:
    config(home, "Host db-1\n ProxyJump one,two\nHost one\n ProxyJump zero\nHost two\n ProxyJump other\n")
    hops = resolve_jump_hosts(resolve_ssh_target("db-1", "127.0.0.5", Settings()), Settings())
    assert [hop.host for hop in hops] == ["zero", "one", "two"]


@pytest.mark.external
@pytest.mark.parametrize("more", ["", " Port 2222\n"])
def test_wildcard_jump_host_is_reached_directly(home: Path, more: str) -> None:
    config(home, f"Host *\n ProxyJump ops@gate\n{more}")
    hops = resolve_jump_hosts(resolve_ssh_target("db-1", "127.0.0.5", Settings()), Settings())
    assert [hop.host for hop in hops] == ["gate"]


@pytest.mark.external
def test_jump_host_loop_is_rejected(home: Path) -> None:
    config(home, "Host db-1 b\n ProxyJump a\nHost a\n ProxyJump b\n")
    with pytest.raises(Unreachable, match="its jump hosts form a loop"):
        resolve_jump_hosts(resolve_ssh_target("db-1", "127.0.0.5", Settings()), Settings())


@pytest.mark.external
def test_inventory_jump_host_user_defaults_to_root(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings(jump="gate")
    assert (
        resolve_jump_host(resolve_ssh_target("db-1", "127.0.0.5", settings), "gate", settings).user == "root"
    )
    config(home, "Host gate\n User ops\n")
    assert (
        resolve_jump_host(resolve_ssh_target("db-1", "127.0.0.5", settings), "gate", settings).user == "ops"
    )
