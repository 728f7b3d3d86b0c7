"""Render templates: configuration files, Dockerfiles and SQL.

Each value is escaped by the filter for its target language. Using a `Secret` without `reveal` is an error rather than
`***` in a configuration file, and `reveal` works only in SECRET_TEMPLATES, whose files have mode 0600.
"""

import base64
import contextlib
import functools
import re
import sys
from pathlib import Path
from typing import Any

import yaml as pyyaml
lazy from jinja2 import (
    BytecodeCache,
    Environment,
    FileSystemBytecodeCache,
    FileSystemLoader,
    StrictUndefined,
    pass_context,
)
lazy from jinja2.runtime import Context

from kbpg.common.local import bundled_file_path
from kbpg.common.secret import Secret
from kbpg.engine.transport.trust import OLD_SUFFIX
from kbpg.inventory import access_rules
from kbpg.inventory.document import version_tuple
from kbpg.inventory.extensions import extension_packages, trusted_extensions
from kbpg.inventory.patches import needed_patches, omitted_patches
from kbpg.inventory.pooler_processes import (
    clients_per_process,
    pooler_processes,
    servers_per_process,
)
from kbpg.inventory.pools import pool_sizes
from kbpg.inventory.types import (
    DRILL_DATABASE,
    METRICS_ROLE,
    READ_SUFFIX,
    STREAM_ROLE,
    read_only_database_name,
)
from kbpg.services import postgres, proxy_limits

SECRET_TEMPLATES = frozenset(
    {"backup/pgbackrest.conf.j2", "patroni/secrets.yml.j2", "pgbouncer/userlist.txt.j2"}
)
"""Templates that may use the filter `reveal`. Their output is written with mode 0600 and never shown."""

_YAML_ESCAPED = re.compile(r"[^ !#-\[\]-~]")
_DOCKER_SPECIAL = re.compile(r'(["\\$])')


def templates_directory() -> Path:
    return bundled_file_path("templates")


def render(name: str, /, **context: Any) -> str:
    """Render template `name`, a path below templates/.

    Raises jinja2.UndefinedError for a name that is missing from `context`, TypeError for a secret without `reveal`,
    and ValueError for a value that the target language cannot represent (a line break in an ini file, a NUL in SQL).
    """
    return _jinja_environment().get_template(name).render(**context)


def yaml(value: str | int | float | bool | None) -> str:
    """Return one scalar as YAML on one line: strings double-quoted, all that is not printable ASCII escaped.

    It uses YAML's escapes: JSON writes a character beyond U+FFFF as a surrogate pair, which YAML reads as two.
    """
    value = _reject_secret(value)
    if value is None:
        return "null"
    if not isinstance(value, str):
        return str(value).lower() if isinstance(value, bool) else str(value)
    return '"' + _YAML_ESCAPED.sub(_yaml_escape, value) + '"'


def yaml_block(value: object) -> str:
    """Return a mapping or list as block YAML in its original order, without a trailing newline."""
    return pyyaml.safe_dump(value, sort_keys=False, default_flow_style=False, width=1000).rstrip("\n")


def sql_literal(value: str) -> str:
    """Return a string constant that is valid with any standard_conforming_strings. Raises ValueError for a NUL."""
    text = _reject_characters(_reject_secret(value), "SQL", "\0")
    quoted = text.replace("'", "''")
    return " E'" + quoted.replace("\\", "\\\\") + "'" if "\\" in text else f"'{quoted}'"


def sql_identifier(value: str) -> str:
    """Return a quoted SQL identifier; PgBouncer's ini file quotes names the same way."""
    return '"' + _reject_characters(_reject_secret(value), "SQL", "\0").replace('"', '""') + '"'


def pgbouncer_ini(value: object) -> str:
    """Quote a connection string value for pgbouncer.ini: single quotes, doubled inside."""
    return "'" + _single_line(value, "pgbouncer.ini").replace("'", "''") + "'"


def userlist(value: str) -> str:
    """Quote a field of PgBouncer's userlist.txt: double quotes, doubled inside."""
    return '"' + _reject_characters(_reject_secret(value), "userlist.txt", "\0\n\r").replace('"', '""') + '"'


def haproxy(value: object) -> str:
    """Quote a word for haproxy.cfg with strong quotes, in which only the quote itself is special."""
    return "'" + _single_line(value, "haproxy.cfg").replace("'", "'\\''") + "'"


def pgbackrest(value: object) -> str:
    """Check a value for pgbackrest.conf, which takes the rest of the line after the = and trims whitespace."""
    text = _single_line(value, "pgbackrest.conf")
    if text != text.strip():
        raise ValueError("a value begins or ends with whitespace, which is not allowed in pgbackrest.conf")
    return text


def fingerprint(value: str) -> str:
    """Convert a key fingerprint from OpenSSH's format SHA256:BASE64 to hexadecimal."""
    digest = value.partition(":")[2]
    return base64.b64decode(digest + "=" * (-len(digest) % 4)).hex()


def dockerfile(value: object) -> str:
    """Return a double-quoted word of a Dockerfile instruction, with variables taken literally."""
    return '"' + _DOCKER_SPECIAL.sub(r"\\\1", _single_line(value, "a Dockerfile")) + '"'


def reveal(context: Context, secret: Secret) -> str:
    """Return a secret's value. Raises TypeError in a template that is not in SECRET_TEMPLATES."""
    if context.name not in SECRET_TEMPLATES:
        raise TypeError(f"template {context.name} is not allowed to reveal secrets")
    return secret.reveal()


def _bytecode_cache() -> BytecodeCache | None:
    """Return the cache of compiled templates: a __pycache__ next to them, if it exists or can be created."""

    class BestEffortCache(FileSystemBytecodeCache):
        def dump_bytecode(self, bucket: Any) -> None:
            with contextlib.suppress(OSError):
                super().dump_bytecode(bucket)

    directory = templates_directory() / "__pycache__"
    if not sys.dont_write_bytecode:
        with contextlib.suppress(OSError):
            directory.mkdir(exist_ok=True)
    return BestEffortCache(str(directory)) if directory.is_dir() else None


@functools.cache
def _jinja_environment() -> Environment:
    environment = Environment(
        loader=FileSystemLoader(
            [templates_directory()]
        ),  # a bare path costs 40 ms for Jinja's iterable check
        undefined=StrictUndefined,
        bytecode_cache=_bytecode_cache(),
        autoescape=False,  # noqa: S701 - no HTML; each language has its own filter
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        finalize=_reject_secret,
    )
    filters = (
        yaml,
        yaml_block,
        sql_literal,
        sql_identifier,
        pgbouncer_ini,
        userlist,
        haproxy,
        pgbackrest,
        fingerprint,
        dockerfile,
        read_only_database_name,
        pass_context(reveal),
        version_tuple,
    )
    environment.filters.update({each.__name__: each for each in filters})
    environment.filters["share"] = servers_per_process
    environment.globals.update(
        access_rules=access_rules,
        auth_connections=postgres.AUTH_CONNECTIONS,
        check_connections=proxy_limits.CHECK_CONNECTIONS,
        clients_per_process=clients_per_process,
        changed_path_error=postgres.CHANGED_PATH_ERROR,
        database_connections=postgres.database_connections,
        drill_database=DRILL_DATABASE,
        extension_packages=extension_packages,
        trusted_extensions=trusted_extensions,
        needed_patches=needed_patches,
        omitted_patches=omitted_patches,
        login_wait=proxy_limits.login_wait,
        longest_timeout=proxy_limits.LONGEST_TIMEOUT,
        maintenance_connections=postgres.maintenance_connections,
        metrics_role=METRICS_ROLE,
        stream_role=STREAM_ROLE,
        old_suffix=OLD_SUFFIX,
        other_connections=postgres.OTHER_CONNECTIONS,
        pool_sizes=pool_sizes,
        pooler_processes=pooler_processes,
        read_suffix=READ_SUFFIX,
        superuser_connections=postgres.SUPERUSER_CONNECTIONS,
        unlisted_connections=postgres.UNLISTED_CONNECTIONS,
    )
    return environment


def _reject_secret(value: Any) -> Any:
    if isinstance(value, Secret):
        raise TypeError("a secret can be written to a file only with the reveal filter")
    return value


def _reject_characters(text: str, language: str, refused: str) -> str:
    if any(character in text for character in refused):
        raise ValueError(f"a value contains a character that is not allowed in {language}")
    return text


def _single_line(value: object, language: str) -> str:
    return _reject_characters(str(_reject_secret(value)), language, "\0\n\r")


def _yaml_escape(found: re.Match[str]) -> str:
    character = found[0]
    if character in '"\\':
        return "\\" + character
    code = ord(character)
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"
