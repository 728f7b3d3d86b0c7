"""What a connection needs to be told: the inventory's SSH settings, and where commands are recorded."""

from __future__ import annotations

import getopt
import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from kbpg.errors import Unreachable
from kbpg.hosts import ssh_config
from kbpg.hosts.ssh_config import ConfigError, Said, Sources, file_name
from kbpg.local import home, user


class HostSshSettings(Protocol):
    """How the inventory wants one host reached; what is None is left to `~/.ssh/config`, then to a default."""

    @property
    def host(self) -> str | None: ...

    @property
    def port(self) -> int | None: ...

    @property
    def user(self) -> str | None: ...

    @property
    def key(self) -> Path | None: ...

    @property
    def jump(self) -> str | None:
        """Return the jump host as `[user@]host[:port]`."""
        ...

    @property
    def known_hosts(self) -> Path | None: ...

    @property
    def connect_timeout(self) -> float:
        """Return the seconds a host may take for each stage of the login."""
        ...

    @property
    def sudo(self) -> bool: ...

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """Return the only host keys that the host may show, as `SHA256:…`; none: known_hosts says which."""
        ...

    @property
    def jump_fingerprints(self) -> tuple[str, ...]:
        """Return the same of its jump host, of several: of each of them."""
        ...


class HeldLock(Protocol):
    """A lock that is held on a host, as its commands need to know it."""

    @property
    def path(self) -> str:
        """Return the lock file that commands keep locked, shared, while they run."""
        ...

    @property
    def alive(self) -> bool:
        """Return whether the lock is still held."""
        ...


class Recorder(Protocol):
    """Where every command run on a host is written down (the journal)."""

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        """Write down one command: exit status (or why there is none), seconds, bytes to and from it."""
        ...

    def mask(self, text: str) -> str:
        """Return `text` with every known secret masked."""
        ...


class Silence:
    """A recorder that records nothing and knows no secret."""

    def record(
        self,
        host: str,
        command: Sequence[str],
        *,
        status: int | str,
        seconds: float,
        sent: int = 0,
        received: int = 0,
    ) -> None:
        """Do nothing."""

    def mask(self, text: str) -> str:
        """Return `text` as it is."""
        return text


# --- Where a connection goes and with what: the inventory's settings, completed from OpenSSH's configuration ---
# `ssh -G` says what OpenSSH makes of that. Where it is not installed, kbpg reads the files itself (`ssh_config.py`).


SYSTEM_KNOWN_HOSTS = Path("/etc/ssh/ssh_known_hosts")
DEFAULT_KEYS = ("id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk")
"""The key files that ssh(1) tries by itself."""

_SILENT = "kbpg-default"
"""Stands last among the files that a configuration names. Where it stands alone, that names none."""
_KNOWN_HOSTS = ("userknownhostsfile", "globalknownhostsfile")
_SILENCE: Said = {option: [_SILENT] for option in ("identityfile", *_KNOWN_HOSTS)}
_DECISIVE = (
    *("port", "user", "hostkeyalias", "identitiesonly", "identityagent", "proxycommand", "proxyjump"),
    *("identityfile", "certificatefile", *_KNOWN_HOSTS),
)
"""Options that decide on a connection, besides its host's name."""
_IN_FULL = ("hostname", "identityagent", *_KNOWN_HOSTS)
"""Options whose values are known in full, so that a % in them is one."""
_NOBODY = "kbpg-nobody"
"""A host of which no configuration speaks, but together with all."""
_LONGEST = 8
"""Jump hosts on one way."""


@dataclass(frozen=True)
class Target:
    """One SSH server to log in to, everything decided.

    `known_hosts[0]` is the file that learns new keys; `key_name` the name the host has in it, and `old_key_name` one
    that kbpg has written before. `pinned` are the fingerprints of the only host keys that are taken; where there are
    none, known_hosts says which are. `agent` is the agent's socket, None where none is to be asked; with
    `identities_only` it is asked for `more_keys` alone. `certificates` are files that need not lie beside their keys.
    """

    name: str
    host: str
    port: int
    user: str
    key: Path | None
    more_keys: tuple[Path, ...]
    certificates: tuple[Path, ...]
    agent: str | None
    identities_only: bool
    jumps: tuple[str, ...]
    known_hosts: tuple[Path, ...]
    key_name: str
    old_key_name: str | None
    connect_timeout: float
    sudo: bool
    pinned: tuple[str, ...]

    @property
    def where(self) -> str:
        """Return `host:port`, as messages show it."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def resolve(name: str, address: str, settings: HostSshSettings) -> Target:
    """Return where and how to reach the host `name`.

    What the inventory leaves open comes from OpenSSH's configuration, looked up under `ssh.host` if that is stated,
    else under `name`, and where it says nothing of that, from what it says of `address` alone; then from defaults:
    port 22, root, `~/.ssh/known_hosts`. Raises `Unreachable` for a configuration that cannot be honoured.
    """
    return _resolve(name, settings.host or name, None if settings.host else address, settings, as_root=True)


def resolve_jumps(target: Target, settings: HostSshSettings) -> list[Target]:
    """Return the jump hosts on the way to `target`, in order; their key, files and timeout are the target's.

    As with ssh, the first of those that are named may have jump hosts of its own. Raises `Unreachable`.
    """
    found = [resolve_jump(target, jump, settings) for jump in target.jumps]
    while found and (before := found[0].jumps):
        found[:0] = [resolve_jump(target, jump, settings) for jump in before]
        if len(found) > _LONGEST:
            way = ", ".join(hop.where for hop in found[:3])
            raise Unreachable(
                target.name,
                f"its jump hosts lead through each other: {way} …",
                hint="check ProxyJump in ~/.ssh/config: `Host * !GATE` leaves out the jump host itself",
            )
    return found


def resolve_jump(target: Target, jump: str, settings: HostSshSettings) -> Target:
    """Return where `target`'s jump host `[user@]host[:port]` is; key, files and timeout are the target's."""
    login, _, place = jump.rpartition("@")
    host, port = _split(target.name, place)
    own = _JumpSettings(
        host=host,
        port=port,
        user=login or None,
        key=settings.key,
        known_hosts=settings.known_hosts,
        connect_timeout=settings.connect_timeout,
        fingerprints=settings.jump_fingerprints,
    )
    # One of the inventory is root's, as the hosts are; one of the configuration is that of whoever calls ssh
    return _resolve(f"{target.name}: jump host {host}", host, None, own, as_root=bool(settings.jump))


@dataclass(frozen=True)
class _JumpSettings:
    """The settings of a jump host: its own place and user, the target's key, files and timeout."""

    host: str
    port: int | None
    user: str | None
    key: Path | None
    known_hosts: Path | None
    connect_timeout: float
    fingerprints: tuple[str, ...]
    jump: str | None = None
    sudo: bool = False
    jump_fingerprints: tuple[str, ...] = ()


def _split(name: str, place: str) -> tuple[str, int | None]:
    """Return the host and the port of `host`, `host:port`, `[v6]` or `[v6]:port`."""
    bracketed, _, rest = place.rpartition("]")
    if bracketed:
        return bracketed.lstrip("["), _port(name, rest[1:]) if rest.startswith(":") else None
    host, colon, port = place.rpartition(":")
    return (host, _port(name, port)) if colon and ":" not in host else (place, None)


def _port(name: str, text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text) < 65536:
        raise Unreachable(name, f"not a port: {text}", hint="check Port and ProxyJump in ~/.ssh/config")
    return int(text)


def _resolve(
    name: str, alias: str, address: str | None, settings: HostSshSettings, *, as_root: bool
) -> Target:
    """Return the target that the configuration calls `alias`; `address` is where it is if that does not say.

    Where no user is stated it is root, or whoever runs kbpg.
    """
    given: Said = {}  # the inventory's own, so that conditions of the configuration see them
    if settings.user:
        given["user"] = [settings.user]
    if settings.port:
        given["port"] = [str(settings.port)]
    if settings.jump:
        given["proxyjump"] = ["none"]
    try:
        defaults = _SILENCE
        if address and address != alias:
            defaults = {**defaults, **_of_address(address, given, defaults)}
        said = _look_up(alias, given, defaults)
        if as_root and said.get("user", [user()]) == [user()] != ["root"]:
            said["user"] = _stated_user(alias, given, defaults)
        return _target(name, alias, settings, said)
    except ConfigError as exc:
        raise Unreachable(
            name,
            f"the configuration of ssh cannot be used: {exc}",
            hint=f"`ssh -G {alias}` shows what ssh makes of it",
        ) from exc


def _stated_user(alias: str, given: Said, defaults: Said) -> list[str]:
    """Return the user that the configuration states, else root: ssh prints its caller for one that is not stated."""
    defaults = {"user": ["root"], **defaults}
    try:
        return _read(alias, given, defaults)["user"]
    except ConfigError:
        return _ask(alias, given, defaults)["user"]


def _of_address(address: str, given: Said, defaults: Said) -> Said:
    """Return what the configuration says of `address` alone, for a host whose name it may not know.

    Not what it says of all hosts: blocks such as `Host * !db-1` are not for each of them.
    """
    try:
        # ssh is asked once for each host; what kbpg's own reader makes of a file is the same, or it refuses it
        said, of_all = (_read(alias, given, defaults, instead=address) for alias in (address, _NOBODY))
    except ConfigError:
        said, of_all = (_look_up(alias, given, defaults) for alias in (address, _NOBODY))
    found: Said = {"hostname": [address.replace("%", "%%")]}
    for option in ("hostname", *_DECISIVE):
        general = [value.replace(_NOBODY, address) for value in of_all.get(option, [])]
        own = [value for value in said.get(option, []) if value not in general]
        if own:
            files = [*own, _SILENT] if option == "identityfile" else said[option]
            found[option] = [value.replace("%", "%%") for value in files] if option in _IN_FULL else files
    return found


def _sources() -> Sources:
    own = home()
    return Sources(own / ".ssh" / "config" if own else None)


def _read(alias: str, given: Said, defaults: Said, *, instead: str = "") -> Said:
    """Return what kbpg's own reader makes of the configuration for `alias`. Raises `ConfigError`."""
    return ssh_config.read(alias, given, defaults, _sources(), instead=instead)


def _ask(alias: str, given: Said, defaults: Said) -> Said:
    """Return the same as ssh has it, where that is installed and the user has a configuration."""
    sources = _sources()
    if not sources.content():
        with suppress(ConfigError):
            return _read(alias, given, defaults)
    # ssh wants its user to have a name, which one of a container may not
    program = ssh_config.program() if sources.home_of_ssh else None
    said = ssh_config.ask(program, alias, given, defaults, sources) if program else None
    if said is None:
        return _read(alias, given, defaults)
    for option in _KNOWN_HOSTS:
        said[option] = _files(said.get(option, [_SILENT])[0], option, alias, given, defaults)
    return said


def _look_up(alias: str, given: Said, defaults: Said) -> Said:
    """Return what the configuration says of `alias`. Raises `ConfigError`."""
    directly = {**given, "proxyjump": ["none"]}
    try:
        said = _ask(alias, given, defaults)
    except ConfigError as exc:
        if "jumphost loop" not in str(exc):
            raise
        return _ask(alias, directly, defaults)
    # `Host *` with a ProxyJump counts for the jump host too, which is reached directly
    last = said.get("proxyjump", [""])[0].rpartition(",")[2].rpartition("@")[2]
    return _ask(alias, directly, defaults) if _split(alias, last)[0] in (alias, *said["hostname"]) else said


def _files(text: str, option: str, alias: str, given: Said, defaults: Said) -> list[str]:
    """Return the files of a line of `ssh -G`, which leaves out the quotes around a name with a space.

    It also takes `~` for the home directory of the password database, whatever $HOME is.
    """
    if text == _SILENT:
        return [text]
    home_of_ssh = _sources().home_of_ssh
    if home() == home_of_ssh and " " not in text:
        return [text]
    text = text.replace(f"{home_of_ssh}/", f"{home()}/")
    try:
        read = _read(alias, given, defaults).get(option, [])
    except ConfigError:
        return text.split()
    return read if " ".join(read) == text else text.split()


def _target(name: str, alias: str, settings: HostSshSettings, said: Said) -> Target:
    host = _one(said, "hostname") or alias
    port = settings.port or _port(name, _one(said, "port") or "22")
    login = settings.user or _one(said, "user") or user()
    key_alias = _one(said, "hostkeyalias")
    values = ssh_config.tokens({"h": host, "n": alias, "p": str(port), "r": login, "k": key_alias or alias})
    stated = [file for file in said.get("identityfile", []) if file != _SILENT]
    keys = tuple(file_name(file, values) for file in stated if file.lower() != "none")
    if not stated:
        keys = tuple(path for key in DEFAULT_KEYS for path in _own(key) if path.is_file())
    # The notation of sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT"; an alias stands there without a port
    by_place = host.lower() if port == 22 else f"[{host.lower()}]:{port}"
    return Target(
        name=name,
        host=host,
        port=port,
        user=login,
        key=settings.key,
        more_keys=() if settings.key else keys,
        certificates=tuple(file_name(file, values) for file in said.get("certificatefile", [])),
        agent=_agent(_one(said, "identityagent")),
        identities_only=settings.key is None and _one(said, "identitiesonly") in ("yes", "true"),
        jumps=_jumps(name, settings, said, values),
        known_hosts=_known_hosts(settings, said),
        key_name=key_alias.lower() if key_alias else by_place,
        old_key_name=f"[{key_alias.lower()}]:{port}" if key_alias and port != 22 else None,
        connect_timeout=settings.connect_timeout,
        sudo=settings.sudo,
        pinned=settings.fingerprints,
    )


def _one(said: Said, option: str) -> str | None:
    return said[option][0] if said.get(option) else None


def _own(name: str) -> tuple[Path, ...]:
    """Return the file of that name in ~/.ssh, nothing where there is no home directory."""
    directory = home()
    return (directory / ".ssh" / name,) if directory else ()


def _agent(stated: str | None) -> str | None:
    """Return the socket of the agent that is to be asked, None for none."""
    if stated is None or stated == "SSH_AUTH_SOCK":
        return os.environ.get("SSH_AUTH_SOCK") or None
    if stated.startswith("$"):
        return os.environ.get(stated[1:].strip("{}")) or None
    return None if stated.lower() == "none" else stated


def _jumps(name: str, settings: HostSshSettings, said: Said, values: Mapping[str, str]) -> tuple[str, ...]:
    if settings.jump:
        return (settings.jump,)
    chain = _one(said, "proxyjump") or "none"
    if chain.lower() != "none":
        return tuple(
            hop.strip().removeprefix("ssh://") for hop in ssh_config.expand(chain, values).split(",")
        )
    command = _one(said, "proxycommand") or "none"
    if jump := _jump_by(command):
        return (jump,)
    if command != "none":
        raise Unreachable(
            name,
            "~/.ssh/config has a ProxyCommand for it, which kbpg does not run",
            hint="use ProxyJump there, or `ssh.jump` in the inventory",
        )
    return ()


def _jump_by(command: str) -> str | None:
    """Return the jump host of a ProxyCommand that does what ProxyJump does: `ssh -W %h:%p [USER@]GATE`."""
    try:
        program, *words = shlex.split(command.removeprefix("exec "))
        found, rest = getopt.getopt(words, "qxaTW:p:l:")
    except (ValueError, getopt.GetoptError):
        return None
    options = dict(found)
    by_nc = "-W" not in options and rest[1:] in (["nc", "%h", "%p"], ["netcat", "%h", "%p"])
    if Path(program).name != "ssh" or not (
        by_nc or (options.get("-W") in ("%h:%p", "[%h]:%p") and len(rest) == 1)
    ):
        return None
    login = f"{options['-l']}@" if "-l" in options else ""
    return f"{login}{rest[0]}" + (f":{options['-p']}" if "-p" in options else "")


def _known_hosts(settings: HostSshSettings, said: Said) -> tuple[Path, ...]:
    if settings.known_hosts:
        return (settings.known_hosts,)
    found = []
    for option, defaults in zip(_KNOWN_HOSTS, (_own("known_hosts"), (SYSTEM_KNOWN_HOSTS,)), strict=True):
        stated = [Path(file) for file in said.get(option, []) if file not in (_SILENT, "none")]
        # ssh also reads a second file of each, if there is one
        more = [file for path in defaults if (file := path.with_name(f"{path.name}2")).is_file()]
        found += stated or [*defaults, *more]
    return tuple(found)
