"""Connection settings: the inventory's SSH settings merged with OpenSSH's, and the journal and lock interfaces."""

import getopt
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from kbpg.common.errors import Unreachable
from kbpg.common.local import current_username, home_directory
from kbpg.engine.transport import ssh_config
from kbpg.engine.transport.compat_known_hosts import former_key_name
from kbpg.engine.transport.ssh_config import ConfigError, ConfigFiles, SshOptions, expand_path
from kbpg.inventory.hosts import Ssh


class HeldLock(Protocol):
    """The lock on a host, as seen by the commands that run under it."""

    @property
    def path(self) -> str:
        """Return the file on which running commands hold a shared lock."""

    @property
    def alive(self) -> bool:
        """Return whether the lock is still held."""


class Recorder(Protocol):
    """Records every command that runs on a host. The journal implements it."""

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
        """Record one command: its exit status (or why it has none), duration and bytes transferred."""

    def mask(self, text: str) -> str:
        """Return `text` with every known secret masked."""


class NullRecorder:
    def record(self, host: str, command: Sequence[str], **details: object) -> None:
        pass

    def mask(self, text: str) -> str:
        return text


# --- Resolving connection targets ---


SYSTEM_KNOWN_HOSTS = Path("/etc/ssh/ssh_known_hosts")
DEFAULT_KEYS = ("id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk")
"""The key files that ssh(1) tries by default."""

_UNSET_MARKER = "kbpg-default"
"""A placeholder that is appended to each list of files. If it is the only entry, the configuration names no file."""
_KNOWN_HOSTS_OPTIONS = ("userknownhostsfile", "globalknownhostsfile")
_UNSET_DEFAULTS: SshOptions = {option: [_UNSET_MARKER] for option in ("identityfile", *_KNOWN_HOSTS_OPTIONS)}
_ROOT_LOGIN: SshOptions = {"user": ["root"]}
_CONNECTION_OPTIONS = (
    *("port", "user", "hostkeyalias", "identitiesonly", "identityagent", "proxycommand", "proxyjump"),
    *("identityfile", "certificatefile", *_KNOWN_HOSTS_OPTIONS),
)
"""The options that affect a connection, besides the host name."""
_EXPANDED_OPTIONS = ("hostname", "identityagent", *_KNOWN_HOSTS_OPTIONS)
"""Options whose values are already expanded, so that a % in them is literal."""
_UNLISTED_HOST = "kbpg-nobody"
"""A host name that only wildcard blocks of a configuration match."""
_MAX_JUMP_HOSTS = 8
"""Maximum length of a chain of jump hosts."""


@dataclass
class _SshUnavailable(Exception):
    """The user has a configuration, and there is no `ssh -G` to evaluate it."""

    reason: str
    remedy: str


@dataclass(frozen=True)
class Target:
    """One SSH server to log in to, with all settings resolved.

    New keys are saved in `known_hosts[0]`. `key_name` is the host's name in that file, and `old_key_name` is the name
    that earlier kbpg versions wrote. `pinned` are the fingerprints of the only acceptable host keys; if there are
    none, known_hosts is used. `agent` is the agent's socket, or None for no agent; with `identities_only`, only
    `more_keys` are requested from it. `certificates` are files that need not be next to their keys.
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
    def host_and_port(self) -> str:
        """Return `host:port`, as messages show it."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def resolve_ssh_target(name: str, address: str, settings: Ssh) -> Target:
    """Return the connection target for the host `name`.

    Settings that the inventory omits come from OpenSSH's configuration, looked up under `ssh.host` if that is set,
    else under `name` and then from the settings specific to `address`. The defaults are port 22, root and
    `~/.ssh/known_hosts`. Raises `Unreachable` if the configuration cannot be honoured.
    """
    return _resolve_ssh_alias(
        name, settings.host or name, None if settings.host else address, settings, as_root=True
    )


def resolve_jump_hosts(target: Target, settings: Ssh) -> list[Target]:
    """Return the jump hosts for `target`, in order. They use the target's key, files and timeout.

    As in ssh, the first jump host may have jump hosts of its own. Raises `Unreachable`.
    """
    found = [resolve_jump_host(target, jump, settings) for jump in target.jumps]
    while found and (before := found[0].jumps):
        found[:0] = [resolve_jump_host(target, jump, settings) for jump in before]
        if len(found) > _MAX_JUMP_HOSTS:
            way = ", ".join(hop.host_and_port for hop in found[:3])
            raise Unreachable(
                target.name,
                f"its jump hosts form a loop: {way} …",
                hint="check ProxyJump in ~/.ssh/config: use `Host * !GATE` to exclude the jump host itself",
            )
    return found


def resolve_jump_host(target: Target, jump: str, settings: Ssh) -> Target:
    """Resolve the jump host `[user@]host[:port]` of `target`. It uses the target's key, files and timeout."""
    login, _, place = jump.rpartition("@")
    host, port = _split_host_and_port(target.name, place)
    own = replace(
        settings,
        host=host,
        port=port,
        user=login or None,
        jump=None,
        sudo=False,
        fingerprints=settings.jump_fingerprints,
    )
    # The default user is root for a jump host from the inventory, and the local user for one from ssh's configuration
    return _resolve_ssh_alias(
        f"{target.name}: jump host {host}", host, None, own, as_root=bool(settings.jump)
    )


def _split_host_and_port(name: str, place: str) -> tuple[str, int | None]:
    """Return the host and the port of `host`, `host:port`, `[v6]` or `[v6]:port`."""
    bracketed, _, rest = place.rpartition("]")
    if bracketed:
        return bracketed.lstrip("["), _parse_port(name, rest[1:]) if rest.startswith(":") else None
    host, colon, port = place.rpartition(":")
    return (host, _parse_port(name, port)) if colon and ":" not in host else (place, None)


def _parse_port(name: str, text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text) < 65536:
        raise Unreachable(
            name, f"invalid port number: {text}", hint="check Port and ProxyJump in ~/.ssh/config"
        )
    return int(text)


def _resolve_ssh_alias(name: str, alias: str, address: str | None, settings: Ssh, *, as_root: bool) -> Target:
    """Return the target that the configuration calls `alias`. `address` is the fallback if it sets no host name.

    If no user is configured, the user is root with `as_root`, else the user who runs kbpg.
    """
    given: SshOptions = {}  # the inventory's settings, so that Match conditions see them
    if settings.user:
        given["user"] = [settings.user]
    if settings.port:
        given["port"] = [str(settings.port)]
    if settings.jump:
        given["proxyjump"] = ["none"]
    try:
        defaults = _UNSET_DEFAULTS
        if address and address != alias:
            defaults = {**defaults, **_ssh_options_for_address(address, given, defaults)}
        ssh_options = _ssh_options_for_alias(alias, given, defaults)
        if as_root and ssh_options.get("user", [current_username()]) == [current_username()] != ["root"]:
            # ssh prints the local user if none is set
            ssh_options["user"] = _ssh_options_for_alias(alias, given, {**_ROOT_LOGIN, **defaults})["user"]
        return _build_target(name, alias, settings, ssh_options)
    except _SshUnavailable as exc:
        raise Unreachable(
            name,
            f"~/.ssh/config needs OpenSSH's client, {exc.reason}",
            hint=f"{exc.remedy}, or remove the file and put its settings under `ssh:` in the inventory",
        ) from exc
    except ConfigError as exc:
        raise Unreachable(
            name,
            f"could not use the SSH client configuration: {exc}",
            hint=f"run `ssh -G {alias}` to see how ssh interprets it",
        ) from exc


def _ssh_options_for_address(address: str, given: SshOptions, defaults: SshOptions) -> SshOptions:
    """Return the settings that are specific to `address`, for a host whose name may not be in the configuration.

    Wildcard settings are excluded, because a block such as `Host * !db-1` does not apply to every host.
    """
    defaults = {**_ROOT_LOGIN, **defaults}  # or the local user's name would look like a wildcard setting
    ssh_options = _ssh_options_for_alias(address, given, defaults)
    of_all = _ssh_options_for_alias(_UNLISTED_HOST, given, defaults)
    found: SshOptions = {"hostname": [address.replace("%", "%%")]}
    for option in ("hostname", *_CONNECTION_OPTIONS):
        general = [value.replace(_UNLISTED_HOST, address) for value in of_all.get(option, [])]
        own = [value for value in ssh_options.get(option, []) if value not in general]
        if own:
            files = [*own, _UNSET_MARKER] if option == "identityfile" else ssh_options[option]
            found[option] = (
                [value.replace("%", "%%") for value in files] if option in _EXPANDED_OPTIONS else files
            )
    return found


def _ssh_config_files() -> ConfigFiles:
    own = home_directory()
    return ConfigFiles(own / ".ssh" / "config" if own else None)


def _evaluate_ssh_config(alias: str, given: SshOptions, defaults: SshOptions) -> SshOptions:
    """Evaluate the configuration with `ssh -G`. Only a user who has a configuration needs that program."""
    sources = _ssh_config_files()
    program = ssh_config.find_ssh_executable()
    # ssh requires a passwd entry for the user, which may be missing in a container
    if program and sources.passwd_home_directory:
        ssh_options = ssh_config.evaluate_with_openssh(program, alias, given, defaults, sources)
        if ssh_options is not None:
            for option in _KNOWN_HOSTS_OPTIONS:
                ssh_options[option] = _split_known_hosts_paths(ssh_options.get(option, [_UNSET_MARKER])[0])
            return ssh_options
    if not sources.read_user_config():
        hostname = ssh_config.expand_tokens(defaults["hostname"][0], {}) if "hostname" in defaults else alias
        return {**defaults, **given, "hostname": [hostname]}
    if not sources.passwd_home_directory:
        raise _SshUnavailable(
            f"which cannot run as the unknown uid {os.getuid()}", "add the uid to /etc/passwd"
        )
    raise _SshUnavailable("which is not installed", "install openssh-client")


def _ssh_options_for_alias(alias: str, given: SshOptions, defaults: SshOptions) -> SshOptions:
    """Return the configuration for `alias`. Raises `ConfigError`."""
    directly = {**given, "proxyjump": ["none"]}
    try:
        ssh_options = _evaluate_ssh_config(alias, given, defaults)
    except ConfigError as exc:
        if "jumphost loop" not in str(exc):
            raise
        return _evaluate_ssh_config(alias, directly, defaults)
    # A ProxyJump under `Host *` also matches the jump host itself, which must be reached directly
    last = ssh_options.get("proxyjump", [""])[0].rpartition(",")[2].rpartition("@")[2]
    return (
        _evaluate_ssh_config(alias, directly, defaults)
        if _split_host_and_port(alias, last)[0] in (alias, *ssh_options["hostname"])
        else ssh_options
    )


def _split_known_hosts_paths(text: str) -> list[str]:
    """Split a file list printed by `ssh -G`, which does not quote names that contain spaces.

    So only a space before an absolute path separates two names. ssh also expands `~` to the home directory in the
    password database, regardless of $HOME.
    """
    text = text.replace(f"{_ssh_config_files().passwd_home_directory}/", f"{home_directory()}/")
    return re.split(r" (?=[/~])", text)


def _build_target(name: str, alias: str, settings: Ssh, ssh_options: SshOptions) -> Target:
    host = _first_option_value(ssh_options, "hostname") or alias
    port = settings.port or _parse_port(name, _first_option_value(ssh_options, "port") or "22")
    login = settings.user or _first_option_value(ssh_options, "user") or current_username()
    key_alias = _first_option_value(ssh_options, "hostkeyalias")
    values = ssh_config.with_local_tokens(
        {"h": host, "n": alias, "p": str(port), "r": login, "k": key_alias or alias}
    )
    stated = [file for file in ssh_options.get("identityfile", []) if file != _UNSET_MARKER]
    keys = tuple(expand_path(file, values) for file in stated if file.lower() != "none")
    if not stated:
        keys = tuple(path for key in DEFAULT_KEYS for path in _path_in_user_ssh_dir(key) if path.is_file())
    # The notation of sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT". An alias is listed without a port
    by_place = host.lower() if port == 22 else f"[{host.lower()}]:{port}"
    return Target(
        name=name,
        host=host,
        port=port,
        user=login,
        key=settings.key,
        more_keys=() if settings.key else keys,
        certificates=tuple(expand_path(file, values) for file in ssh_options.get("certificatefile", [])),
        agent=_agent_socket_path(_first_option_value(ssh_options, "identityagent")),
        identities_only=settings.key is None
        and _first_option_value(ssh_options, "identitiesonly") in ("yes", "true"),
        jumps=_configured_jump_hosts(name, settings, ssh_options, values),
        known_hosts=_known_hosts_files(settings, ssh_options),
        key_name=key_alias.lower() if key_alias else by_place,
        old_key_name=former_key_name(key_alias, port),
        connect_timeout=settings.connect_timeout,
        sudo=settings.sudo,
        pinned=settings.fingerprints,
    )


def _first_option_value(ssh_options: SshOptions, option: str) -> str | None:
    return ssh_options[option][0] if ssh_options.get(option) else None


def _path_in_user_ssh_dir(name: str) -> tuple[Path, ...]:
    """Return the path of this file in ~/.ssh, or an empty tuple if there is no home directory."""
    directory = home_directory()
    return (directory / ".ssh" / name,) if directory else ()


def _agent_socket_path(stated: str | None) -> str | None:
    """Return the path of the agent's socket, or None if no agent is to be used."""
    if stated is None or stated == "SSH_AUTH_SOCK":
        return os.environ.get("SSH_AUTH_SOCK") or None
    if stated.startswith("$"):
        return os.environ.get(stated[1:].strip("{}")) or None
    return None if stated.lower() == "none" else stated


def _configured_jump_hosts(
    name: str, settings: Ssh, ssh_options: SshOptions, values: Mapping[str, str]
) -> tuple[str, ...]:
    if settings.jump:
        return (settings.jump,)
    chain = _first_option_value(ssh_options, "proxyjump") or "none"
    if chain.lower() != "none":
        return tuple(
            hop.strip().removeprefix("ssh://") for hop in ssh_config.expand_tokens(chain, values).split(",")
        )
    command = _first_option_value(ssh_options, "proxycommand") or "none"
    if jump := _jump_host_from_proxy_command(command):
        return (jump,)
    if command != "none":
        raise Unreachable(
            name,
            "~/.ssh/config sets a ProxyCommand for this host, which kbpg does not support",
            hint="use ProxyJump instead, or set `ssh.jump` in the inventory",
        )
    return ()


def _jump_host_from_proxy_command(command: str) -> str | None:
    """Return the jump host of a ProxyCommand that is equivalent to ProxyJump: `ssh -W %h:%p [USER@]GATE`."""
    try:
        program, *words = shlex.split(command.removeprefix("exec "))
        found, rest = getopt.getopt(words, "qxaTW:p:l:")
    except ValueError, getopt.GetoptError:
        return None
    options = dict(found)
    by_nc = "-W" not in options and rest[1:] in (["nc", "%h", "%p"], ["netcat", "%h", "%p"])
    if Path(program).name != "ssh" or not (
        by_nc or (options.get("-W") in ("%h:%p", "[%h]:%p") and len(rest) == 1)
    ):
        return None
    login = f"{options['-l']}@" if "-l" in options else ""
    return f"{login}{rest[0]}" + (f":{options['-p']}" if "-p" in options else "")


def _known_hosts_files(settings: Ssh, ssh_options: SshOptions) -> tuple[Path, ...]:
    if settings.known_hosts:
        return (settings.known_hosts,)
    found = []
    for option, defaults in zip(
        _KNOWN_HOSTS_OPTIONS, (_path_in_user_ssh_dir("known_hosts"), (SYSTEM_KNOWN_HOSTS,)), strict=True
    ):
        stated = [Path(file) for file in ssh_options.get(option, []) if file not in (_UNSET_MARKER, "none")]
        # ssh also reads known_hosts2 and ssh_known_hosts2, if they exist
        more = [file for path in defaults if (file := path.with_name(f"{path.name}2")).is_file()]
        found += stated or [*defaults, *more]
    return tuple(found)
