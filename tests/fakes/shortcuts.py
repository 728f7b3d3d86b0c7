"""Library calls that are slow on purpose, made cheap for unit tests. kbpg's own code runs unchanged."""

import hashlib
import os
from collections.abc import Iterator

import pytest

REAL_SCRYPT = hashlib.scrypt


def cheap_scrypt(password: bytes, **parameters: object) -> bytes:
    """Use the lowest cost. test_fingerprints.py checks the real one."""
    return REAL_SCRYPT(password, **{**parameters, "n": 2})


def fsync_without_waiting(descriptor: int) -> None:
    """Only a power failure would show the difference. A closed descriptor is still an error."""
    os.fstat(descriptor)


@pytest.fixture(scope="session", autouse=True)
def shortcuts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hashlib, "scrypt", cheap_scrypt)
        patch.setattr(os, "fsync", fsync_without_waiting)
        patch.setattr(os, "sync", lambda: None)
        yield
