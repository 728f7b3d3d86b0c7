"""The `kbpg psql` commands that remedies print."""

import re
import shlex

lazy from psycopg.conninfo import make_conninfo


def kbpg_psql_command(*statements: str, database: str = "postgres", host: str = "") -> str:
    """Return a command that runs the statements on `host` or the primary, until one fails.

    The owner of any other `database` chooses its search path, so statements there must qualify every name.
    """
    words = [
        "{kbpg} psql",
        *([f"--host {host}"] if host else []),
        *(f"-c {quote_for_shell(s)}" for s in statements),
    ]
    # psql would read a name with "=" or "://" as a connection string
    target = database if re.fullmatch(r"\w+", database) else quote_for_shell(make_conninfo(dbname=database))
    words.append(f"-- -v ON_ERROR_STOP=1 -d {target}")
    return " ".join(words)


def quote_for_shell(text: str) -> str:
    """Quote text as one shell word, using double quotes unless it contains characters that are special in them."""
    return shlex.quote(text) if re.search(r'[$`"\\!\n]', text) else f'"{text}"'
