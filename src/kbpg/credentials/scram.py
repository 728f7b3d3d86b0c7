"""SCRAM-SHA-256 verifiers as PostgreSQL stores them in `pg_authid.rolpassword`.

A verifier lets kbpg set a role's password without sending it, and check a role's password without logging in. The
format is `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`, with the keys defined in RFC 5802.
"""

import base64
import binascii
import hashlib
import hmac
import re
import secrets
import stringprep
import unicodedata
from functools import lru_cache

from kbpg.common.secret import Secret

ITERATIONS = 4096
"""PostgreSQL's default (`scram_iterations`), the minimum of RFC 7677."""
MAX_ITERATIONS = 10_000_000
"""Above this a comparison would take seconds; PostgreSQL's own limit is 2^31 - 1."""
SALT_BYTES = 16
"""SCRAM_DEFAULT_SALT_LEN in PostgreSQL's `scram-common.h`."""

_VERIFIER_PATTERN = re.compile(
    r"SCRAM-SHA-256\$([0-9]{1,10}):([A-Za-z0-9+/=]+)\$([A-Za-z0-9+/=]+):([A-Za-z0-9+/=]+)"
)
_KEY_CHARACTERS = 44
"""A SHA-256 digest in base64."""
_PROHIBITED = (
    stringprep.in_table_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
    stringprep.in_table_a1,
)


def is_verifier(value: Secret) -> bool:
    """Return whether a value of the credentials file stands for a password that only the applications know.

    kbpg then never changes the role's password, and uses the verifier only to create the role.
    """
    found = _VERIFIER_PATTERN.fullmatch(value.reveal())
    return found is not None and len(found[3]) == len(found[4]) == _KEY_CHARACTERS


def make_verifier(password: Secret) -> str:
    """Return what PostgreSQL would store for `password`, with a random salt."""
    if is_verifier(password):
        return password.reveal()
    salt = secrets.token_bytes(SALT_BYTES)
    stored_key, server_key = _derive_keys(password, salt, ITERATIONS)
    keys = f"{_encode_base64(stored_key)}:{_encode_base64(server_key)}"
    return f"SCRAM-SHA-256${ITERATIONS}:{_encode_base64(salt)}${keys}"


def verifier_matches(stored: str | None, password: Secret) -> bool:
    """Return whether `stored`, a `rolpassword`, is a SCRAM-SHA-256 verifier of `password`.

    False for anything else: no password (None), an MD5 hash (even of the same password), a broken verifier.
    The keys are compared in constant time. An unknown password (`is_verifier`) matches any verifier.
    """
    found = _VERIFIER_PATTERN.fullmatch(stored or "")
    if not found:
        return False
    if is_verifier(password):
        return True
    iterations = int(found[1])
    if not 1 <= iterations <= MAX_ITERATIONS:
        return False
    try:
        salt, stored_key, server_key = (base64.b64decode(part, validate=True) for part in found.groups()[1:])
    except binascii.Error:
        return False
    expected_stored, expected_server = _derive_keys(password, salt, iterations)
    same_stored = hmac.compare_digest(stored_key, expected_stored)
    same_server = hmac.compare_digest(server_key, expected_server)
    return same_stored and same_server


def saslprep(password: str) -> str | None:
    """Return `password` normalized by SASLprep (RFC 4013), or None if SASLprep prohibits it.

    Follows `pg_saslprep` in PostgreSQL's `src/common/saslprep.c`: ASCII is left as it is, control characters
    included, and characters that Unicode 3.2 did not have yet are not allowed.
    """
    if password.isascii():
        return password
    mapped = "".join(
        " " if stringprep.in_table_c12(char) else char
        for char in password
        if stringprep.in_table_c12(char) or not stringprep.in_table_b1(char)
    )
    # RFC 4013 checks for prohibited characters after normalization, PostgreSQL before it; follow PostgreSQL.
    if not mapped or any(table(char) for char in mapped for table in _PROHIBITED):
        return None
    return unicodedata.normalize("NFKC", mapped) if _bidirectional_rules_hold(mapped) else None


def _bidirectional_rules_hold(text: str) -> bool:
    """RFC 3454, section 6: right-to-left text must start and end as such, and have no left-to-right characters."""
    right_to_left = [stringprep.in_table_d1(char) for char in text]
    if not any(right_to_left):
        return True
    return right_to_left[0] and right_to_left[-1] and not any(map(stringprep.in_table_d2, text))


@lru_cache(maxsize=4096)  # 2 ms each, and a run compares every role more than once
def _derive_keys(password: Secret, salt: bytes, iterations: int) -> tuple[bytes, bytes]:
    """Return StoredKey and ServerKey (RFC 5802, section 3)."""
    given = password.reveal()
    prepared = saslprep(given)
    # PostgreSQL, libpq and PgBouncer all use the raw password if SASLprep prohibits it.
    raw = (given if prepared is None else prepared).encode("utf-8", "surrogateescape")
    salted = hashlib.pbkdf2_hmac("sha256", raw, salt, iterations)
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    return hashlib.sha256(client_key).digest(), hmac.digest(salted, b"Server Key", "sha256")


def _encode_base64(raw: bytes) -> str:
    return base64.b64encode(raw).decode("ascii")
