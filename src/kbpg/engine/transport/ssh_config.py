"""Evaluate OpenSSH's client configuration with `ssh -G`. The format is that of ssh_config(5)."""

import glob
import os
import pwd
import re
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path

from kbpg.common.local import current_username, expand_tilde

SshOptions = dict[str, list[str]]
"""Configuration values by lower-case option name. Only `MULTI_VALUE_OPTIONS` have more than one value."""

MULTI_VALUE_OPTIONS = frozenset(
    {"identityfile", "certificatefile", "userknownhostsfile", "globalknownhostsfile"}
)
_CUMULATIVE_OPTIONS = frozenset({"identityfile", "certificatefile"})
"""Options whose values accumulate over several lines. For all others, the first line wins."""


class ConfigError(Exception):
    """The SSH configuration cannot be used."""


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
    if text and not re.search(r"""[\s"'\\#=]""", text):
        return text
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def format_config_lines(ssh_options: SshOptions) -> Iterator[str]:
    for option, values in ssh_options.items():
        if option in _CUMULATIVE_OPTIONS:
            yield from (f"{option} {quote_word(value)}" for value in values)
        elif option == "proxycommand":
            yield f"{option} {values[0]}"  # the rest of the line, verbatim
        else:
            yield f"{option} {' '.join(map(quote_word, values))}"


def with_local_tokens(values: Mapping[str, str]) -> dict[str, str]:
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
