"""Evaluate OpenSSH's client configuration, with `ssh -G` or, on machines without OpenSSH, with kbpg's own parser.

The format is that of ssh_config(5). The parser rejects anything that it does not support, because a misinterpreted
condition could connect to the wrong machine.
"""

import functools
import glob
import os
import pwd
import re
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.common.local import current_username, expand_tilde

SshOptions = dict[str, list[str]]
"""Configuration values by lower-case option name. Only `MULTI_VALUE_OPTIONS` have more than one value."""

MULTI_VALUE_OPTIONS = frozenset(
    {"identityfile", "certificatefile", "userknownhostsfile", "globalknownhostsfile"}
)
_CUMULATIVE_OPTIONS = frozenset({"identityfile", "certificatefile"})
"""Options whose values accumulate over several lines. For all others, the first line wins."""
_SUPPORTED_OPTIONS = MULTI_VALUE_OPTIONS | {
    *("hostname", "port", "user", "hostkeyalias", "identitiesonly", "identityagent"),
    *("proxyjump", "proxycommand", "canonicalizehostname"),
}
_VERBATIM_OPTIONS = frozenset({"proxycommand", "localcommand", "remotecommand", "knownhostscommand"})
"""Options whose value is the rest of the line, verbatim."""
# The remaining options of ssh_config(5), and obsolete ones that ssh ignores. None of them affects the destination or
# the user of a connection.
_IGNORED_OPTIONS = frozenset(
    re.findall(
        r"\w+",
        """
        addkeystoagent addressfamily afstokenpassing batchmode bindaddress bindinterface canonicaldomains
        canonicalizefallbacklocal canonicalizemaxdots canonicalizepermittedcnames casignaturealgorithms
        challengeresponseauthentication channeltimeout checkhostip cipher ciphers clearallforwardings compression
        compressionlevel connectionattempts connecttimeout controlmaster controlpath controlpersist
        dsaauthentication dynamicforward enableescapecommandline enablesshkeysign escapechar exitonforwardfailure
        fallbacktorsh fingerprinthash forkafterauthentication forwardagent forwardx11 forwardx11timeout
        forwardx11trusted gatewayports globalknownhostsfile2 gssapiauthentication gssapidelegatecredentials
        hashknownhosts hostbasedacceptedalgorithms hostbasedauthentication hostbasedkeytypes hostkeyalgorithms
        ignoreunknown ipqos kbdinteractiveauthentication kbdinteractivedevices keepalive kerberosauthentication
        kerberostgtpassing kexalgorithms knownhostscommand localcommand localforward loglevel logverbose macs
        nohostauthenticationforlocalhost numberofpasswordprompts obscurekeystroketiming passwordauthentication
        permitlocalcommand permitremoteopen pkcs11provider preferredauthentications protocol proxyusefdpass
        pubkeyacceptedalgorithms pubkeyacceptedkeytypes pubkeyauthentication rekeylimit remotecommand remoteforward
        requesttty requiredrsasize revokedhostkeys rhostsauthentication rhostsrsaauthentication rsaauthentication
        securitykeyprovider sendenv serveralivecountmax serveraliveinterval sessiontype setenv skeyauthentication
        smartcarddevice stdinnull streamlocalbindmask streamlocalbindunlink stricthostkeychecking syslogfacility
        tcpkeepalive tisauthentication tunnel tunneldevice updatehostkeys useprivilegedport userknownhostsfile2
        useroaming usersh verifyhostkeydns visualhostkey warnweakcrypto xauthlocation
        """,
    )
)
_MAX_INCLUDE_DEPTH = 16
"""Maximum nesting depth of Include."""
_EXEC_TIMEOUT = 10
"""Seconds that a `Match exec` command may take."""


class ConfigError(Exception):
    """The SSH configuration cannot be used."""


class _LocatedConfigError(ConfigError):
    """A `ConfigError` whose message already has the file name and line number."""


@dataclass(frozen=True)
class ConfigFiles:
    """The configuration files: the user's, then the system's."""

    own: Path | None
    system: Path = Path("/etc/ssh/ssh_config")

    @property
    def passwd_home_directory(self) -> Path | None:
        """Return the home directory that ssh uses for `~`, regardless of $HOME."""
        try:
            return Path(pwd.getpwuid(os.getuid()).pw_dir)
        except KeyError:
            return None

    def read_user_config(self) -> str:
        """Return the content of the user's file, which may change while kbpg runs."""
        try:
            return self.own.read_text(encoding="utf-8", errors="replace") if self.own else ""
        except OSError:
            return ""

    def include_directives(self) -> Iterator[str]:
        for path in (self.own, self.system):
            if path:
                yield f"Include {quote_word(glob.escape(str(path)))}"


def quote_word(text: str) -> str:
    """Quote `text` as a single word of a configuration line."""
    if text and not re.search(r"""[\s"'\\#=]""", text):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def format_config_lines(ssh_options: SshOptions) -> Iterator[str]:
    for option, values in ssh_options.items():
        if option in _CUMULATIVE_OPTIONS:
            yield from (f"{option} {quote_word(value)}" for value in values)
        elif option in _VERBATIM_OPTIONS:
            yield f"{option} {values[0]}"
        else:
            yield f"{option} {' '.join(map(quote_word, values))}"


def parse_config(
    alias: str, given: SshOptions, defaults: SshOptions, sources: ConfigFiles, *, instead: str = ""
) -> SshOptions:
    """Return the settings of `ssh alias`, with `given` on its command line and `defaults` after all files.

    If `instead` is set, `Match exec` commands run for that host. Raises `ConfigError`.
    """
    reader = _ConfigParser(
        alias, {option: list(values) for option, values in given.items()}, instead or alias
    )
    reader.parse_all_files(sources, defaults)
    if reader.wants_final:
        reader.final = reader.hostname
        reader.parse_all_files(sources, defaults)
    ssh_options = reader.ssh_options
    if ssh_options.get("canonicalizehostname", ["no"])[0].lower() not in ("no", "false", "none"):
        raise ConfigError("kbpg does not support CanonicalizeHostname")
    ssh_options["hostname"] = [reader.hostname]
    # Like `ssh -G`, expand these options but leave the names of key files unexpanded
    values = with_local_tokens(reader.token_values)
    for option in ("userknownhostsfile", "globalknownhostsfile", "identityagent"):
        if option in ssh_options:
            ssh_options[option] = [str(expand_path(name, values)) for name in ssh_options[option]]
    return ssh_options


@dataclass
class _ConfigParser:
    alias: str
    ssh_options: SshOptions
    for_commands: str
    """The host name that is passed to `Match exec` commands."""
    active: bool = True
    ignored: list[str] = field(default_factory=list)
    wants_final: bool = False
    """Whether there is a `Match final`, which causes a second pass as if ssh were called with the real host name."""
    final: str = ""
    """The real host name during that pass."""

    def parse_all_files(self, sources: ConfigFiles, defaults: SshOptions) -> None:
        for path in (sources.own, sources.system):
            if path:
                self.parse_file(path, path.parent)
        for line in format_config_lines(defaults):
            self.parse_line(line)

    @property
    def hostname(self) -> str:
        """Return the destination host name, based on the lines parsed so far."""
        stated = self.ssh_options.get("hostname")
        return expand_tokens(stated[0], {"h": self.alias}) if stated else self.alias

    @property
    def token_values(self) -> dict[str, str]:
        """Return the values of this host's %-tokens, based on the lines parsed so far."""
        alias = self.ssh_options.get("hostkeyalias", [self.alias])[0]
        port = self.ssh_options.get("port", ["22"])[0]
        login = self.ssh_options.get("user", [current_username()])[0]
        return {"h": self.hostname, "n": self.alias, "p": port, "r": login, "k": alias}

    def parse_file(self, path: Path, directory: Path, depth: int = 0) -> None:
        """Parse one file. Relative Include paths are resolved against `directory`."""
        if depth > _MAX_INCLUDE_DEPTH:
            raise ConfigError(f"{path}: Include directives are nested too deeply")
        try:
            text = path.read_text(encoding="utf-8-sig")
        except FileNotFoundError:
            return
        except (OSError, UnicodeDecodeError) as exc:
            reason = exc.strerror if isinstance(exc, OSError) else None
            raise ConfigError(f"{path}: {reason or exc}") from exc
        before = self.active
        for number, line in enumerate(text.splitlines(), 1):
            try:
                for other in self.parse_line(line, within=before):
                    self._parse_included_files(other, directory, depth)
            except _LocatedConfigError:
                raise
            except ConfigError as exc:
                raise _LocatedConfigError(f"{path}, line {number}: {exc}") from exc
        self.active = before

    def _parse_included_files(self, name: str, directory: Path, depth: int) -> None:
        if "%" in name or "$" in name:
            raise ConfigError(f"kbpg cannot expand {name} in Include")
        for found in sorted(glob.glob(str(directory / expand_tilde(name)))):  # noqa: PTH207 (absolute, or not)
            self.parse_file(Path(found), directory, depth + 1)

    def parse_line(self, line: str, *, within: bool = True) -> Sequence[str]:
        """Parse one line and return the files that it includes. If `within` is false, no block matches."""
        line = line.strip()
        if not line or line.startswith("#"):
            return ()
        found = re.match(r'"?([^\s="]+)"?(?:\s*=\s*|\s+|$)(.*)', line)
        if not found:
            raise ConfigError(f"could not parse line: {line}")
        option = found[1].lower()
        rest = found[2]
        if option in _VERBATIM_OPTIONS:
            if self.active and option == "proxycommand":
                self._set_option(option, [rest])
            return ()
        words = split_words(rest)
        if not words:
            raise ConfigError(f"{found[1]} has no value")
        if option == "host":
            self.active = within and matches_patterns(self.final or self.alias, words)
        elif option == "match":
            self.active = self._evaluate_match_line(words, within)
        elif option == "include":
            return words
        elif option == "ignoreunknown":
            self.ignored += words[0].lower().split(",") if self.active else []
        elif option in _SUPPORTED_OPTIONS:
            if self.active:
                self._set_option(option, words)
        elif (
            option not in _IGNORED_OPTIONS
            and not option.startswith("gssapi")
            and not matches_patterns(option, self.ignored)
        ):
            raise ConfigError(f"kbpg does not support the option {found[1]}")
        return ()

    def _set_option(self, option: str, words: list[str]) -> None:
        if option not in MULTI_VALUE_OPTIONS and len(words) > 1:
            raise ConfigError(f"expected a single value: {' '.join(words)}")
        if option in ("proxyjump", "proxycommand") and {"proxyjump", "proxycommand"} & set(self.ssh_options):
            return  # whichever of the two comes first wins
        if option in _CUMULATIVE_OPTIONS:
            known = self.ssh_options.setdefault(option, [])
            known += [word for word in words if word not in known]
        else:
            self.ssh_options.setdefault(option, words)

    def _evaluate_match_line(self, words: list[str], within: bool) -> bool:
        """Return whether all criteria of a Match line are satisfied."""
        holds = within
        rest = iter(words)
        for word in rest:
            name = word.lower().removeprefix("!")
            if name in ("all", "final", "canonical"):
                self.wants_final |= holds and name == "final"
                holds = holds and (name == "all" or bool(self.final)) != word.startswith("!")
                continue
            if name not in ("host", "originalhost", "user", "localuser", "exec"):
                raise ConfigError(f"kbpg does not support `Match {word}`")
            value = next(rest, None)
            if value is None:
                raise ConfigError(f"`Match {word}` has no value")
            if holds:
                holds = self._evaluate_match_criterion(name, value) != word.startswith("!")
        return holds

    def _evaluate_match_criterion(self, name: str, value: str) -> bool:
        values = self.token_values
        if name == "exec":
            return _shell_command_succeeds(
                expand_tokens(value, with_local_tokens(values)).replace(self.alias, self.for_commands)
            )
        known = {
            "host": values["h"],
            "originalhost": self.alias,
            "user": values["r"],
            "localuser": current_username(),
        }
        return matches_patterns(known[name], value.split(","))


def split_words(text: str) -> list[str]:
    """Split a line into words. Quotes group a word, and # at the start of a word begins a comment."""
    words = list[str]()
    word = None
    quote = ""
    at = 0
    while at < len(text):
        sign = text[at]
        following = text[at + 1 : at + 2]
        if sign == "\\" and following and (following in "\"'\\" or (not quote and following == " ")):
            word, at = (word or "") + following, at + 1
        elif quote:
            word, quote = ((word or ""), "") if sign == quote else ((word or "") + sign, quote)
        elif sign in "\"'":
            word = word or ""
            quote = sign
        elif sign in " \t\r":
            words, word = ([*words, word], None) if word is not None else (words, None)
        elif sign == "#" and word is None:
            break
        else:
            word = (word or "") + sign
        at += 1
    if quote:
        raise ConfigError(f"unterminated quoted string: {text}")
    return [*words, word] if word is not None else words


def matches_patterns(text: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern matches `text` and no negated (!) pattern does: ssh_config(5), PATTERNS."""
    found = False
    for pattern in patterns:
        parts = (
            re.escape(sign) if sign not in "*?" else {"*": ".*", "?": "."}[sign]
            for sign in pattern.lstrip("!")
        )
        if re.fullmatch("".join(parts), text, re.DOTALL):
            if pattern.startswith("!"):
                return False
            found = True
    return found


def with_local_tokens(values: Mapping[str, str]) -> dict[str, str]:
    """Return `values` plus the %-tokens for the local machine and user."""
    name = socket.gethostname()
    local = {
        "u": current_username(),
        "i": str(os.getuid()),
        "d": str(expand_tilde("~")),
        "l": name,
        "L": name.split(".")[0],
    }
    return {**local, **values}


def expand_tokens(text: str, values: Mapping[str, str]) -> str:
    """Replace the %-tokens in `text`. Raises `ConfigError` for a token that is not in `values`."""

    def replace_token(found: re.Match[str]) -> str:
        if found[1] == "%":
            return "%"
        if found[1] not in values:
            raise ConfigError(f"kbpg does not support the token %{found[1]} in {text}")
        return values[found[1]]

    return re.sub(r"%(.?)", replace_token, text, flags=re.DOTALL)


def expand_path(text: str, values: Mapping[str, str]) -> Path:
    """Expand `~`, ${VARIABLES} and %-tokens in a path. Raises `ConfigError`."""

    def replace_variable(found: re.Match[str]) -> str:
        if found[1] not in os.environ:
            raise ConfigError(f"{text}: {found[1]} is not set in the environment")
        return os.environ[found[1]].replace("%", "%%")

    return expand_tilde(expand_tokens(re.sub(r"\$\{(\w+)\}", replace_variable, text), values))


@functools.cache
def _shell_command_succeeds(command: str) -> bool:
    shell = os.environ.get("SHELL") or "/bin/sh"
    try:
        done = subprocess.run(
            [shell, "-c", command], stdin=subprocess.DEVNULL, capture_output=True, timeout=_EXEC_TIMEOUT
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return done.returncode == 0


# --- Evaluation with `ssh -G`, which makes no connection ---
# Each distinct call runs once per kbpg run. Threads that need the same result wait for it.


_SSH_TIMEOUT = 30
"""Seconds to wait for `ssh -G`, which runs the commands of any `Match exec`."""


_cached_results: dict[tuple[str, ...], Future[SshOptions | None]] = {}
_cache_lock = threading.Lock()


def find_ssh_executable() -> str | None:
    return shutil.which("ssh")


def evaluate_with_openssh(
    ssh: str, alias: str, given: SshOptions, defaults: SshOptions, sources: ConfigFiles
) -> SshOptions | None:
    """Return the settings that `ssh alias` would use with `given` on its command line, or None if it is not OpenSSH.

    `defaults` apply to options that the configuration does not set. Raises `ConfigError` with ssh's error message.
    """
    files = "".join(
        f"{line}\n" for line in (*sources.include_directives(), "Match all", *format_config_lines(defaults))
    )
    options = [word for line in format_config_lines(given) for word in ("-o", line)]
    question = (ssh, alias, *options, files, sources.read_user_config())
    with _cache_lock:
        asked = question in _cached_results
        answer = _cached_results.setdefault(question, Future())
    if not asked:
        try:
            answer.set_result(_run_ssh_config_dump([ssh, "-G", *options], alias, files))
        except BaseException as exc:  # noqa: BLE001 (raised by `result`)
            answer.set_exception(exc)
    ssh_options = answer.result()
    return ssh_options and {option: list(values) for option, values in ssh_options.items()}


def _run_ssh_config_dump(command: list[str], alias: str, files: str) -> SshOptions | None:
    try:
        with tempfile.NamedTemporaryFile("w", prefix="kbpg-ssh-", encoding="utf-8") as file:
            file.write(files)
            file.flush()
            words = [*command, "-F", file.name, "--", alias]
            done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=_SSH_TIMEOUT)
    except subprocess.TimeoutExpired as exc:
        raise ConfigError(f"`ssh -G` timed out after {_SSH_TIMEOUT} s") from exc
    except OSError as exc:
        raise ConfigError(f"could not run `ssh -G`: {exc.strerror or exc}") from exc
    if done.returncode:
        messages = [
            line.strip() for line in done.stderr.decode(errors="replace").splitlines() if line.strip()
        ]
        if any(line.lower().startswith("usage:") for line in messages):
            return None
        reasons = [line for line in messages if not line.startswith("Pseudo-terminal")]
        raise ConfigError(reasons[0] if reasons else f"`ssh -G` failed with exit code {done.returncode}")
    return _parse_ssh_config_dump(done.stdout.decode(errors="replace"))


def _parse_ssh_config_dump(text: str) -> SshOptions | None:
    ssh_options: SshOptions = {}
    for line in text.splitlines():
        option, _, value = line.partition(" ")
        if option in MULTI_VALUE_OPTIONS or option not in ssh_options:
            ssh_options.setdefault(option, []).append(value)
    return ssh_options if "hostname" in ssh_options else None
