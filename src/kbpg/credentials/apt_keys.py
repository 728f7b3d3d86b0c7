"""The public keys of `build.apt_sources` (RFC 9580)."""

import base64
import re

from kbpg.common.errors import CredentialsError
from kbpg.common.local import EncodingError, decode_text
from kbpg.inventory.apt_sources import AptSource
from kbpg.inventory.model import Inventory

_BEGIN = "-----BEGIN PGP PUBLIC KEY BLOCK-----"
_END = "-----END PGP PUBLIC KEY BLOCK-----"
_HEADER_OR_CHECKSUM = re.compile(r"^(.*:.*|\s*=\S{4}\s*)$", re.MULTILINE)
_PUBLIC_KEY_TAGS = (b"\x98", b"\x99", b"\x9a", b"\xc6")


def read_apt_key(inventory: Inventory, source: AptSource) -> bytes:
    """Return the binary form, so that the file's format does not affect an image. Raises `CredentialsError`."""
    path = inventory.resolve_path(source.key)
    hint = f"save the public key of the apt source {source.name} there, or correct build.apt_sources"
    try:
        content = path.read_bytes()
    except OSError as error:
        raise CredentialsError(f"{path}: {error.strerror}", hint=hint) from error
    key = content if content.startswith(_PUBLIC_KEY_TAGS) else _dearmor(content)
    if not key.startswith(_PUBLIC_KEY_TAGS):
        raise CredentialsError(f"{path}: no public OpenPGP key found", hint=hint)
    return key


def _dearmor(content: bytes) -> bytes:
    try:
        blocks = re.findall(f"{_BEGIN}(.*?){_END}", decode_text(content, errors="replace"), re.DOTALL)
        return b"".join(base64.b64decode(_HEADER_OR_CHECKSUM.sub("", block)) for block in blocks)
    except EncodingError, ValueError:
        return b""


def apt_key_file_name(source_name: str) -> str:
    return f"apt-{source_name}.asc"


def apt_key_copies(inventory: Inventory) -> dict[str, bytes]:
    """Return the text files that the db hosts keep for `kbpg recover`, by name."""
    files = {}
    for source in inventory.build.apt_sources:
        body = base64.encodebytes(read_apt_key(inventory, source)).decode()
        files[apt_key_file_name(source.name)] = f"{_BEGIN}\n\n{body}{_END}\n".encode()
    return files
