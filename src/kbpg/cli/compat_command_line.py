"""Translate the spellings of kbpg 0.1 to 0.4, such as `restore --undo`, before the command line is parsed.

kbpg 0.5 accepts them too. The commands themselves define only the current spellings, so the help and shell completion
show no others. `--limit` may precede the command's name, and is therefore a hidden global option (`cli/options.py`).
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class FormerVerb:
    """`command` with `flag` is now `current`. The options in `ignored` were accepted with it, but had no effect."""

    command: str
    flag: str
    current: str
    ignored: tuple[str, ...] = ()


FORMER_VERBS = (
    FormerVerb("credentials replace-ca", "--finish", "credentials replace-ca finish"),
    FormerVerb("credentials rotate", "--resume", "credentials resume-rotation"),
    FormerVerb("diagnose", "--repair", "diagnose repair"),
    FormerVerb("failover", "--demote-others", "failover demote-others", ignored=("--accept-loss",)),
    FormerVerb("failover", "--fence", "failover fence"),
    FormerVerb("import", "--abort", "import abort", ignored=("--jobs", "--skip-checksums")),
    FormerVerb("import", "--cutover", "import cutover", ignored=("--jobs",)),
    FormerVerb("queries", "--reset", "queries reset", ignored=("--all", "--last", "-n")),
    FormerVerb("restore", "--discard", "restore discard", ignored=("--allow-damaged",)),
    FormerVerb("restore", "--undo", "restore undo", ignored=("--allow-damaged",)),
    FormerVerb("upgrade", "--check", "upgrade check", ignored=("--prepare", "--skip-checksums")),
    FormerVerb("upgrade", "--finish", "upgrade finish", ignored=("--skip-checksums",)),
    FormerVerb("upgrade", "--prepare", "upgrade prepare"),
    FormerVerb("upgrade", "--resync", "upgrade resync"),
    FormerVerb("upgrade", "--undo", "upgrade undo"),
)

_OPTIONS_WITH_VALUE = frozenset(
    {
        *("--inventory", "-i", "--limit", "--host", "--to"),
        *("--cluster", "--database", "--from", "--from-replica", "--schema", "--show", "--table"),
        *("--by", "--jobs", "--last", "--lines", "-n", "--since", "--without"),
        *("--exclude", "--grep", "--level", "--until", "--baseline-since", "--baseline-until"),
    }
)
"""Those of the translated commands. Their value is never taken for a flag or an argument, whatever it looks like."""
_SHORT_OPTIONS = re.compile(r"-([fhvy]+)([in].*)", re.DOTALL)
"""Short flags that are combined with a short option that has a value, as in `-fn 20`."""


@dataclass(frozen=True)
class _Option:
    """`words` are the option and its value, as they were typed."""

    name: str
    words: tuple[str, ...]


@dataclass(frozen=True)
class _CommandLine:
    """`positional` holds the command's name, followed by its arguments."""

    positional: list[str]
    options: list[_Option]

    def has(self, name: str) -> bool:
        return any(option.name == name for option in self.options)

    def has_flag(self, name: str) -> bool:
        """`--undo=no` is not the flag, and remains a usage error."""
        given = {option.words for option in self.options if option.name == name}
        return given == {(name,)}

    def options_except(self, *names: str) -> list[str]:
        return [word for option in self.options if option.name not in names for word in option.words]


def to_current_spelling(words: Sequence[str]) -> list[str]:
    """Return the command line in its current spelling; unchanged if it is not a former one."""
    line = _split(words)
    if any(word.startswith("-") for word in line.positional):
        return list(words)  # it followed `--`, and must not become an option
    for verb in FORMER_VERBS:
        if line.positional == verb.command.split() and line.has_flag(verb.flag):
            return [*verb.current.split(), *line.options_except(verb.flag, *verb.ignored)]
    options = line.options_except()
    match line.positional:
        case ["raft", *arguments]:
            return ["consensus", *arguments, *options]
        case ["import", uri] if _is_connection_string(uri) and line.has_flag("--check"):
            return ["import", "check", uri, *line.options_except("--check", "--jobs", "--skip-checksums")]
        case ["import", uri, *extra] if _is_connection_string(uri):
            return ["import", "start", uri, *extra, *options]
        case ["reinit", host] if not line.has("--host"):
            return ["reinit", "--host", host, *options]
        case ["logs", host, component] if not line.has("--host"):
            return ["logs", "--host", host, component, *options]
        case ["drill", *_]:
            return [re.sub(r"^--i-mean-it(?==|$)", "--confirm", word) for word in words]
    return list(words)


def _is_connection_string(word: str) -> bool:
    """Any other word is a subcommand, or a misspelled one."""
    return any(character in word for character in ":=@")


def _split(words: Sequence[str]) -> _CommandLine:
    line = _CommandLine([], [])
    remaining = iter(words)
    for word in remaining:
        if word == "--" and line.positional:
            line.positional.extend(remaining)
        elif not word.startswith("-"):
            line.positional.append(word)
        elif combined := _SHORT_OPTIONS.fullmatch(word):
            line.options.extend(_read_option(f"-{part}", remaining) for part in combined.groups())
        elif word != "--":
            line.options.append(_read_option(word, remaining))
    return line


def _read_option(word: str, remaining: Iterator[str]) -> _Option:
    """Take the option's value from `remaining`, unless it is part of `word`, as in `--to=17` and `-n5`."""
    name = word.partition("=")[0] if word.startswith("--") else word[:2]
    value = next(remaining, None) if word in _OPTIONS_WITH_VALUE else None
    return _Option(name, (word,) if value is None else (word, value))
