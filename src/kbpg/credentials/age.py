"""Encrypt and decrypt in the age format (https://age-encryption.org/v1), and find the user's private key.

Imported only when a file is encrypted. No message quotes a key, because the user may have supplied a private one.
"""

import base64
import hashlib
import os
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

import pyrage
lazy from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives import serialization as formats

from kbpg.common.errors import EncryptionError
from kbpg.common.local import EncodingError, decode_text, expand_tilde
from kbpg.common.prompts import IDENTITY_VARIABLE, prompt_on_terminal, unlocked_keys
from kbpg.common.secret import Secret

_BINARY_START = b"age-encryption.org/"
_AGE_PRIVATE_KEY = re.compile(r"^[ \t]*(AGE-SECRET-KEY-\S+)", re.MULTILINE)
_PASSPHRASE_ATTEMPTS = 3
_prompting = threading.Lock()


class NoMatchingKey(EncryptionError):
    """None of the user's private keys decrypts a file. `detail` lists those that were tried."""


# --- Public keys ---


def is_private_key(text: str) -> bool:
    return "PRIVATE KEY" in text or "AGE-SECRET-KEY-" in text.upper()


def parse_recipient(key: str) -> object:
    """Raises ValueError."""
    try:
        return (pyrage.x25519 if key.startswith("age1") else pyrage.ssh).Recipient.from_str(key)
    except pyrage.RecipientError:
        raise ValueError(
            "not a supported public key: expected age1…, ssh-ed25519, or ssh-rsa with 2048 to 4096 bits"
        ) from None


def _ssh_tag(public_key: bytes) -> bytes:
    """Return the tag by which a file's header identifies an SSH key."""
    return base64.b64encode(hashlib.sha256(public_key).digest()[:4]).rstrip(b"=")


def _header_tags(data: bytes) -> list[bytes]:
    """Return a tag for each recipient of a valid file. Those of age keys are empty: the format hides them."""
    if not data.startswith(_BINARY_START):
        data = _decode_armor(decode_text(data))
    return sorted(re.findall(rb"\n-> (?:X25519|ssh-(?:rsa|ed25519) (\S+))", data.partition(b"\n--- ")[0]))


def _decode_armor(text: str) -> bytes:
    return base64.b64decode(re.sub("-----[A-Z ]+-----", "", text))


def has_recipients(data: bytes, keys: Iterable[str]) -> bool:
    """Return whether a file is encrypted to exactly these SSH keys, and to this number of age keys."""
    tags = (b"" if key.startswith("age1") else _ssh_tag(base64.b64decode(key.split()[1])) for key in keys)
    try:
        return _header_tags(data) == sorted(tags)
    except ValueError, EncodingError:
        return False


# --- Encrypting and decrypting ---


def encrypt(path: Path, content: bytes, keys: Iterable[str]) -> bytes:
    """Return `content` encrypted as text, which survives git's conversion of line endings.

    Raises `EncryptionError` unless the user can decrypt the result. `path` is only for messages.
    """
    data: bytes = pyrage.encrypt(content, [parse_recipient(key) for key in keys], armored=True)
    try:
        decrypt(path, data)
    except NoMatchingKey as error:
        raise EncryptionError(
            f"{path}: not changed, because it would lock you out: you have no member's private key",
            detail=error.detail,
            hint=f"include your own public key, or set {IDENTITY_VARIABLE} to a member's private key; "
            "only another member can remove you",
        ) from None
    return data


def decrypt(path: Path, data: bytes) -> bytes:
    """Decrypt `data`, the content of `path`. Raises `EncryptionError`."""
    tried: list[str] = []
    try:
        if not data.startswith(_BINARY_START):
            data = decode_text(data).strip().encode() + b"\n"
        _try_decrypt(data)  # a damaged header is reported as such, even without a key
        for identities in _find_identities(_header_tags(data), tried):
            if (content := _try_decrypt(data, *identities)) is not None:
                return content
    except pyrage.DecryptError, OSError, ValueError, EncodingError:
        raise EncryptionError(
            f"{path}: cannot be decrypted: it is damaged, or not an age file",
            hint="restore it from git or from a backup",
        ) from None
    raise NoMatchingKey(
        f"{path}: cannot be decrypted with any of your keys",
        detail=tried or ["no private key in ~/.config/age/keys.txt or ~/.ssh/id_*"],
        hint=f"set {IDENTITY_VARIABLE} to your private key's file, or ask a member to run kbpg credentials members "
        "add with your public key; if this key worked before, check the file's history in git",
    )


@cache  # a command reads each file several times, and RSA is slow
def _try_decrypt(data: bytes, *identities: object) -> bytes | None:
    try:
        return bytes(pyrage.decrypt(data, identities))
    except pyrage.DecryptError as error:
        if "no matching keys" in str(error).lower():
            return None
        raise


# --- Private keys ---


class _UnusableKey(Exception):
    """The message is the reason."""


def _find_identities(tags: list[bytes], tried: list[str]) -> Iterator[list[object]]:
    """Yield the identities in each of the user's key files; those that need a passphrase come last."""
    locked = []
    for name, text in _read_private_keys(tried):
        try:
            if not _may_match(text, tags):
                tried.append(f"{name}: does not match")
            elif identities := _parse_identities(unlocked_keys.get(text, text)):
                yield identities
                tried.append(f"{name}: does not match")
            else:
                locked.append((name, text))
        except _UnusableKey as error:
            tried.append(f"{name}: {error}")
    for name, text in locked:
        try:
            yield _parse_identities(_unlock(name, text))
            tried.append(f"{name}: does not match")
        except _UnusableKey as error:
            tried.append(f"{name}: {error}")


def _read_private_keys(tried: list[str]) -> Iterator[tuple[str, Secret]]:
    given = os.environ.get(IDENTITY_VARIABLE, "")
    if is_private_key(given):
        yield IDENTITY_VARIABLE, Secret(decode_text(given.encode(errors="replace")))
        return
    for path in [expand_tilde(given)] if given else _default_key_files():
        name = str(path) if os.path.lexists(path) else IDENTITY_VARIABLE  # the value may be a mangled key
        try:
            yield name, _read_pipe(path) if path.is_fifo() else _read_key_file(path)
        except OSError as error:
            tried.append(f"{name}: {(error.strerror or 'cannot be read').lower()}")
        except EncodingError:
            tried.append(f"{name}: not a text file")


def _read_key_file(path: Path) -> Secret:
    return Secret(decode_text(path.read_bytes()))


_read_pipe = cache(_read_key_file)
"""A pipe, as from a password manager, can be read only once."""


def _default_key_files() -> list[Path]:
    found = [expand_tilde("~/.config/age/keys.txt")]
    with suppress(OSError):
        found += sorted(expand_tilde("~/.ssh").glob("id_*"))
    return [path for path in found if path.suffix != ".pub" and os.path.lexists(path)]


def _may_match(text: Secret, tags: list[bytes]) -> bool:
    """Return False for an OpenSSH key that is no recipient. Its public part is readable without the passphrase."""
    if "BEGIN OPENSSH PRIVATE KEY" not in text.reveal():
        return True
    try:
        blob = _decode_armor(text.reveal())
    except ValueError:
        return True
    at = len(b"openssh-key-v1\0")
    for _ in ("cipher", "key derivation", "its options"):
        at += 4 + int.from_bytes(blob[at : at + 4])
    at += 8  # the number of keys, and the length of the first
    return _ssh_tag(blob[at : at + int.from_bytes(blob[at - 4 : at])]) in tags


@cache
def _parse_identities(text: Secret) -> list[object]:
    """Return the identities in a key file; none if it needs a passphrase."""
    try:
        if keys := _AGE_PRIVATE_KEY.findall(text.reveal()):
            return [pyrage.x25519.Identity.from_str(key) for key in keys]
        with suppress(pyrage.IdentityError):
            return [pyrage.ssh.Identity.from_buffer(text.reveal().encode())]
        return [pyrage.ssh.Identity.from_buffer(_convert_to_openssh(text, None).reveal().encode())]
    except TypeError:  # the key has a passphrase
        return []
    except ValueError, pyrage.IdentityError:
        raise _UnusableKey("not a valid age, Ed25519 or RSA private key") from None


def _convert_to_openssh(text: Secret, passphrase: bytes | None) -> Secret:
    """Return a private key unencrypted, in OpenSSH's format. Raises TypeError if it needs a passphrase."""
    data = text.reveal().encode()
    load = formats.load_ssh_private_key if b"BEGIN OPENSSH" in data else formats.load_pem_private_key
    try:
        key = load(data, passphrase)
    except UnsupportedAlgorithm:
        raise _UnusableKey("its key type or cipher is not supported") from None
    except InvalidTag:
        raise ValueError("wrong passphrase") from None
    plain = key.private_bytes(formats.Encoding.PEM, formats.PrivateFormat.OpenSSH, formats.NoEncryption())
    # The age library reads only ssh-keygen's line length
    first, *body, last = plain.decode().splitlines()
    return Secret("\n".join([first, *re.findall(".{1,70}", "".join(body)), last, ""]))


def _unlock(name: str, text: Secret) -> Secret:
    """Prompt for the key's passphrase, once per run."""
    with _prompting:
        for _ in range(_PASSPHRASE_ATTEMPTS):
            if text in unlocked_keys:
                break
            passphrase = prompt_on_terminal(f"passphrase for {name}: ")
            if passphrase is None:
                raise _UnusableKey("needs its passphrase, entered on a terminal; an SSH agent cannot decrypt")
            with suppress(ValueError):
                unlocked_keys[text] = _convert_to_openssh(text, passphrase.reveal().encode())
    if text not in unlocked_keys:
        raise _UnusableKey("wrong passphrase")
    return unlocked_keys[text]
