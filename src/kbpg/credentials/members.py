"""The public keys to which a credentials directory is encrypted, in a file that `age -R` also reads."""

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from kbpg.common.errors import EncryptionError, describe_os_error
from kbpg.common.local import EncodingError, decode_text, expand_tilde
from kbpg.credentials import age

_HEADER = "# These keys can decrypt the files in this directory. Change them with: kbpg credentials members\n"


@dataclass(frozen=True)
class Member:
    key: str
    name: str = field(default="", compare=False)


def parse(text: str, source: str) -> list[Member]:
    """Parse one key per line. Its name follows it, or is the comment directly above. Raises `EncryptionError`."""
    if age.is_private_key(text):
        raise EncryptionError(
            f"{source}: contains a private key",
            hint="use the public key: the .pub file of an SSH key, or the output of age-keygen -y FILE",
        )
    found = []
    comment = ""
    for number, line in enumerate(text.split("\n"), 1):
        if line.startswith("<<<<<<< "):
            raise EncryptionError(
                f"{source}:{number}: unresolved merge conflict",
                hint="keep the keys of all current members, then run kbpg credentials encrypt --force",
            )
        words = line.split()
        if not words or words[0].startswith("#"):
            comment = line.strip().removeprefix("#")
            continue
        length = 1 if words[0].startswith("age1") else 2
        key = " ".join(words[:length])
        try:
            age.parse_recipient(key)
        except ValueError as error:
            raise EncryptionError(f"{source}:{number}: {error}") from None
        found.append(Member(key, clean_name(" ".join(words[length:]) or comment)))
        comment = ""
    if not found:
        raise EncryptionError(f"{source}: contains no public key")
    return list(dict.fromkeys(found))


def clean_name(name: str) -> str:
    return "".join(filter(str.isprintable, " ".join(name.split()))).strip()


def load(path: Path) -> list[Member]:
    try:
        return parse(decode_text(path.read_bytes()), str(path))
    except OSError as error:
        raise EncryptionError(f"{path}: cannot be read: {describe_os_error(error)}") from error
    except EncodingError as error:
        raise EncryptionError(f"{path}:{error.line}: {error}") from None


def from_argument(word: str) -> list[Member]:
    """Return the members for a command-line argument: a public key, or a file of public keys."""
    path = expand_tilde(word)
    return parse(word, "KEY") if _is_key(word) and not os.path.lexists(path) else load(path)


def select(team: list[Member], word: str) -> list[Member]:
    """Return the members with this name, this public key, or a key in this file."""
    found = [member for member in team if word and member.name == word]
    if not found and (_is_key(word) or os.path.lexists(expand_tilde(word))):
        found = [member for member in from_argument(word) if member in team]
    if not found:
        raise EncryptionError(f"{word}: not a member", hint="kbpg credentials members list")
    return found


def _is_key(word: str) -> bool:
    return age.is_private_key(word) or word.startswith(("age1", "ssh-", "ecdsa-", "sk-"))


def render(members: Iterable[Member]) -> str:
    return _HEADER + "".join(
        f"\n# {each.name}\n{each.key}\n" if each.name else f"\n{each.key}\n" for each in members
    )
