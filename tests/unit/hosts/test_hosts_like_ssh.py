"""kbpg resolves the same target as `ssh` for any ~/.ssh/config."""

import os
import pwd
import subprocess
from pathlib import Path

import pytest
from tests.unit.hosts.test_hosts_config import Settings

from kbpg.common.errors import Unreachable
from kbpg.engine.transport import ssh_config
from kbpg.engine.transport.settings import resolve_ssh_target

pytestmark = pytest.mark.external

OTHER = " HostName 127.0.0.99\n User other\n Port 99\n IdentityFile /other\n"
"""Settings that point at another machine."""

CONFIGURATIONS = {
    "Match Host": f"Match Host other\n{OTHER}Match Host db-*\n User ops\n",
    "Match tagged": f"Match tagged prod\n{OTHER}",
    "Match localnetwork": f"Match localnetwork 192.0.2.0/24\n{OTHER}",
    "Match originalhost": f"Host db-1\n HostName ::7\nMatch host db-1\n{OTHER}Match originalhost db-1\n Port 7\n",
    "Match user": f"Host *\n User ops\nMatch user root\n{OTHER}Match user ops,dba\n Port 7\n",
    "Match exec": f'Match exec "test %n = other"\n{OTHER}Match !exec "test %h = other" user *\n Port 7\n',
    "Match final": f"Host db-1\n HostName ::7\nMatch final host other\n{OTHER}Host ::7\n Port 7\n"
    "Match final\n User me\n",
    "Match canonical": f"Match canonical\n{OTHER}Match !final host db-1\n Port 7\n",
    "Include": "Include {home}/*.conf\nHost *\n Port 8\n",
    "Include for another host": "Host other\n Include {home}/*.conf\nHost *\n Port 8\n",
    "all but one": f"Host * !db-1\n{OTHER}Host db-? !db-2\n Port 7\n",
    "IdentitiesOnly": "Host *\n IdentitiesOnly yes\n IdentityFile ~/.ssh/one\n IdentityFile /two\n",
    "IdentityAgent": "Host db-1\n IdentityAgent /run/db-%p.sock\nHost *\n IdentityAgent none\n",
    "ProxyJump": "Host gate\n Port 99\nHost db-1\n ProxyJump ops@gate:23,inner\nHost *\n ProxyJump none\n",
    "no ProxyJump": "Host db-1\n ProxyJump none\nHost *\n ProxyJump gate\n",
    "HostKeyAlias": "Host *\n HostKeyAlias The-Db\n Port 2222\n",
    "tokens": "Host *\n HostName %h.lan\n User ops\n IdentityFile ~/.ssh/%h-%n-%r-%p-%%\n UserKnownHostsFile /k/%h\n",
    "quotes": 'Host "db-1"\n IdentityFile "/a key"\n IdentityFile /a\\ b\n UserKnownHostsFile "/a b" /c \'/d e\'\n',
    "comments": "Host db-1 # not other\n Port 7 # seven\n User ops#1\n # Port 8\n",
    "spellings": 'HOST=db-1\n  port = 7\n\tuSeR="ops"\n\n  IdentityFile=/a\n',
    "the first counts": f"User ops\nHost db-1\n Port 7\n User dba\nHost *\n{OTHER}",
    "variables": "Host *\n IdentityFile ${HOME}/one\n UserKnownHostsFile ${HOME}/known\n",
    "known hosts": "Host *\n UserKnownHostsFile ~/one /two\n GlobalKnownHostsFile /three\n",
    "unknown options": "IgnoreUnknown Use*,Other\nHost *\n UseKeychain yes\n Port 7\n",
    "an option of nobody's": "Host *\n Nonsense yes\n",
}


def of_ssh(config: Path) -> dict[str, object] | None:
    """Return the output of `ssh -G` for only this configuration, or None if ssh rejects it."""
    done = subprocess.run(
        ["ssh", "-G", "-F", str(config), "db-1"], capture_output=True, text=True, check=False
    )
    if done.returncode:
        return None
    said: dict[str, list[str]] = {}
    for line in done.stdout.splitlines():
        option, _, value = line.partition(" ")
        said.setdefault(option, []).append(value)
    host, port, login = (said[option][0] for option in ("hostname", "port", "user"))
    keys = [key for key in said["identityfile"] if not key.startswith("~/.ssh/id_")]
    for token, value in {"%h": host, "%n": "db-1", "%r": login, "%p": port, "%%": "%"}.items():
        keys = [key.replace(token, value) for key in keys]
    home = os.environ["HOME"]
    return {
        # The inventory's address is the fallback if the configuration has none
        "host": "127.0.0.5" if host == "db-1" else host,
        "port": int(port),
        "user": "root" if login == pwd.getpwuid(os.getuid()).pw_name else login,  # the inventory's default
        "keys": [key.replace("~", home, 1).replace("${HOME}", home) for key in keys],
        "identities only": said["identitiesonly"] == ["yes"],
        "agent": said.get("identityagent", [None])[0],
        "jumps": said.get("proxyjump", [""])[0],
        "alias": said.get("hostkeyalias", [""])[0].lower(),
        "known hosts": " ".join(said["userknownhostsfile"] + said["globalknownhostsfile"])
        .replace(f"{pwd.getpwuid(os.getuid()).pw_dir}/", f"{home}/")
        .replace(f" {home}/.ssh/known_hosts2", "")
        .replace(" /etc/ssh/ssh_known_hosts2", ""),
    }


def of_kbpg() -> dict[str, object]:
    target = resolve_ssh_target("db-1", "127.0.0.5", Settings())
    place = target.host if target.port == 22 else f"[{target.host}]:{target.port}"
    return {
        "host": target.host,
        "port": target.port,
        "user": target.user,
        "keys": [str(key) for key in target.more_keys],
        "identities only": target.identities_only,
        "agent": target.agent,
        "jumps": ",".join(target.jumps),
        "alias": target.key_name if target.key_name != place else "",
        "known hosts": " ".join(map(str, target.known_hosts)),
    }


@pytest.fixture(params=CONFIGURATIONS)
def config(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's configuration, in a home directory of its own."""
    if not ssh_config.find_ssh_executable():
        pytest.skip("needs an SSH client (openssh-client)")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / ".ssh").mkdir()
    (tmp_path / "a.conf").write_text(f"Host other\n{OTHER}Host db-1\n Port 7\n")
    path = tmp_path / ".ssh" / "config"
    path.write_text(CONFIGURATIONS[request.param].replace("{home}", str(tmp_path)))
    path.chmod(0o600)
    return path


def test_target_matches_openssh(config: Path) -> None:
    expected = of_ssh(config)
    if expected is None:
        with pytest.raises(Unreachable, match="could not use the SSH client configuration: "):
            of_kbpg()
    else:
        assert of_kbpg() == expected
