"""Which of `build.args` are known to be no secret. Any other is treated as one."""

import re
from collections.abc import Mapping

_SERVER = r"(\w+://)?[\w.-]+(:\d+)?"
_PROXY = r"(?i)(http|https|ftp|all|no)_proxy"
_PUBLIC_VALUES = {
    _PROXY: rf"{_SERVER}/?",
    r"(?i)no_proxy|PIP_TRUSTED_HOST": r"[\w.*:/, -]*",
    r"PIP_(EXTRA_)?INDEX_URL": rf"{_SERVER}(/simple)?/?",
    r"PIP_CERT|SSL_CERT_FILE|REQUESTS_CA_BUNDLE": r"/[\w./-]+",
}
"""Patterns of values by pattern of names. Any other part of a URL may hold a token."""


def is_public(name: str, value: str) -> bool:
    return any(
        re.fullmatch(names, name) and re.fullmatch(values, value) for names, values in _PUBLIC_VALUES.items()
    )


def secret_args(args: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in args.items() if not is_public(name, value)}
